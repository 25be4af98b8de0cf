"""Rules that decide which members have diverged in a disputed range of the log, and when a dispute ends.

The leader opens a dispute when a peer's commands have had other outcomes than its own (replication/comparison.py).
Every member then reports its checksum for that range. The leader may itself be wrong, so a quorum decides.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from ...configuration import Configuration
from .election import majority


class Dispute(NamedTuple):
    """A range of entries for which members have computed different *digests*, here checksums of the outcomes.

    Attributes:
        digests: The digest of each member whose state reflects these entries. Never modified.
        agreed: The digest that a quorum of the voters computed, if any. It is kept when those members later
            install a snapshot and no longer have a digest.
        is_due: Whether the time to respond has passed, so the dispute is reported even without a majority.
    """

    first: int
    last: int
    digests: Mapping[str, int]
    agreed: int | None = None
    is_due: bool = False

    @property
    def members(self) -> tuple[str, ...]:
        """The members that differ from ``agreed``, or all if no quorum agrees. Empty once the dispute is over."""
        if self.agreed is None and len(set(self.digests.values())) < 2:
            return ()
        return tuple(sorted(id for id, digest in self.digests.items() if digest != self.agreed))

    def with_digest(self, member: str, digest: int | None) -> Dispute:
        """Return a copy in which ``member`` has this digest, or has none."""
        digests = {id: known for id, known in self.digests.items() if id != member}
        return self._replace(digests=digests if digest is None else {**digests, member: digest})


def assign_majorities(disputes: Iterable[Dispute], configuration: Configuration) -> Iterator[Dispute]:
    """Yield the disputes that are not over, in log order, without former members and with their majorities."""
    voters = {voter.id for voter in configuration.voters}
    diverged: set[str] = set()
    for dispute in sorted(disputes, key=lambda dispute: dispute.first):
        digests = {id: digest for id, digest in dispute.digests.items() if configuration.find(id) is not None}
        # Do not count a member that has lost an earlier dispute. Otherwise successive disputes could blame different
        # members, until the members without blame were fewer than a quorum.
        counts = Counter(digest for id, digest in digests.items() if id in voters and id not in diverged)
        agreed = next((d for d, count in counts.items() if count >= majority(len(voters))), dispute.agreed)
        is_due = dispute.is_due or len(digests) == len(configuration.servers)
        updated = Dispute(dispute.first, dispute.last, digests, agreed, is_due)
        if updated.members:
            diverged.update(updated.members if agreed is not None else ())
            yield updated


def involves(disputes: Iterable[Dispute], members: Collection[str]) -> bool:
    """Return whether one of the disputes names one of ``members``."""
    return any(id in members for dispute in disputes for id in dispute.members)
