"""Which configuration is in force, and how a server without a past joins.  Pure.

Source: dissertation §4.1 (a configuration is used as soon as it is in the log).

What a change of membership makes of a configuration.  Pure.

One server at a time: any majority of the old configuration then shares a server with any
majority of the new one, so no two leaders can be elected side by side.

Source: dissertation §4.1 (single-server changes; §4.3 describes the others, which are not here).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from ..._addresses import shown
from ...configuration import Configuration, Server, Suffrage, check_configuration
from ...errors import ConfigError, QuorumLossError


@dataclass(frozen=True, slots=True)
class Configurations:
    """The latest configuration in the log, and the latest one known to be committed."""

    latest: Configuration = Configuration()
    latest_index: int = 0
    committed: Configuration = Configuration()
    committed_index: int = 0

    def with_appended(self, configuration: Configuration, index: int) -> Configurations:
        """After a configuration entry was appended at ``index``: in force at once.

        The one before it is committed then: a leader appends no second one earlier (§4.1).
        """
        return Configurations(configuration, index, self.latest, self.latest_index)

    def with_commit(self, commit_index: int) -> Configurations:
        """After everything up to ``commit_index`` was committed."""
        if self.committed_index < self.latest_index <= commit_index:
            return Configurations(self.latest, self.latest_index, self.latest, self.latest_index)
        return self

    @classmethod
    def of_snapshot(cls, configuration: Configuration, index: int) -> Configurations:
        """What a snapshot says: its configuration is committed."""
        return cls(configuration, index, configuration, index)

    def with_snapshot(self, configuration: Configuration, index: int) -> Configurations:
        """After a snapshot took the place of the log's beginning; entries behind it stay."""
        if self.latest_index <= index:
            return Configurations.of_snapshot(configuration, index)
        if self.committed_index <= index:
            return Configurations(self.latest, self.latest_index, configuration, index)
        return self

    def with_truncation(self, first_dropped: int) -> Configurations:
        """After the entries from ``first_dropped`` on were dropped: roll back (§4.1)."""
        if self.latest_index >= first_dropped:
            return Configurations(self.committed, self.committed_index, self.committed, self.committed_index)
        return self


class Change(Enum):
    """The kinds of change; the values are the names of the calls."""

    ADD_VOTER = "add_voter"
    ADD_NONVOTER = "add_nonvoter"
    DEMOTE_VOTER = "demote_voter"
    REMOVE_SERVER = "remove_server"


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """One change.  ``prev_index`` ≠ 0: only if the configuration in force has that log index."""

    kind: Change
    id: str
    address: str = ""
    prev_index: int = 0
    force: bool = False
    """Append the change even if the remaining voters that are reachable are not a quorum."""
    fail_fast: bool = False
    """Do not wait for a response from a voter that has already been silent for an election timeout."""

    def __str__(self) -> str:
        where = f", {self.address!r}" if self.address else ""
        # demote_voter() takes no address; the server offers that combination as adding a non-voter.
        kind = Change.ADD_NONVOTER if where and self.kind is Change.DEMOTE_VOTER else self.kind
        return f"{kind.value}({self.id!r}{where})"


def next_configuration(current: Configuration, index: int, change: MembershipChange) -> Configuration:
    """The configuration after ``change``.

    Args:
        current: the one in force.
        index: its log index.

    Raises:
        ConfigError: the change is illegal; the text says why.
    """
    if change.prev_index and change.prev_index != index:
        raise ConfigError(
            f"{change}: configuration changed since {change.prev_index} (latest is {index}): read it with "
            f"get_configuration(), decide anew, and pass its index"
        )
    servers = _changed(current, change)
    try:
        after = Configuration(servers)
        check_configuration(after)
    except ConfigError as error:
        raise ConfigError(f"{change} would make a cluster that cannot work: {error}") from None
    return after


def needs_quorum_probe(current: Configuration, after: Configuration, change: MembershipChange) -> bool:
    """Return whether the leader must reach a quorum of ``after`` before it appends ``change``."""
    return not change.force and len(after.voters) < len(current.voters)


def quorum_loss(
    change: MembershipChange, after: Configuration, unreachable: Sequence[str]
) -> QuorumLossError:
    """Return the error for a change that needs the ``unreachable`` voters for a quorum of ``after``."""
    verb = "remove" if change.kind is Change.REMOVE_SERVER else "demote"
    remaining = ", ".join([shown(voter.id) for voter in after.voters])
    missing = ", ".join([shown(id) for id in unreachable])
    return QuorumLossError(
        f"cannot {verb} voter {shown(change.id)}: the cluster would lose quorum (remaining voters: {remaining}; "
        f"unreachable: {missing}). Nothing was changed. Restart {missing}, or call "
        f"remove_server({unreachable[0]!r}) first"
    )


def _changed(current: Configuration, change: MembershipChange) -> tuple[Server, ...]:
    known = current.find(change.id)
    if change.kind is Change.ADD_VOTER:
        return _with(current, Server(change.id, change.address))
    if change.kind is Change.ADD_NONVOTER:
        # A voter keeps its vote: this call then only moves it to another address.
        suffrage = known.suffrage if known is not None else Suffrage.NONVOTER
        return _with(current, Server(change.id, change.address, suffrage))
    if known is None:
        members = ", ".join(server.id for server in current.servers)
        raise ConfigError(f"{change}: there is no server {change.id!r}; the members are {members}")
    if change.kind is Change.DEMOTE_VOTER:
        return _with(current, Server(change.id, change.address or known.address, Suffrage.NONVOTER))
    return tuple(server for server in current.servers if server.id != change.id)


def _with(current: Configuration, changed: Server) -> tuple[Server, ...]:
    """The members with ``changed`` in the place of its namesake, or at the end."""
    if current.find(changed.id) is None:
        return (*current.servers, changed)
    return tuple(changed if server.id == changed.id else server for server in current.servers)
