"""Which configuration is in force, and how a server without a past joins.  Pure.

Source: dissertation §4.1 (a configuration is used as soon as it is in the log).

What a change of membership makes of a configuration.  Pure.

One server at a time: any majority of the old configuration then shares a server with any
majority of the new one, so no two leaders can be elected side by side.

Source: dissertation §4.1 (single-server changes; §4.3 describes the others, which are not here).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from ..._addresses import shown
from ...configuration import Configuration, Server, Suffrage, check_configuration
from ...errors import ConfigError, QuorumLossError
from .election import START_OF_LOG, Ballot, LogPosition, Newborn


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


@dataclass(frozen=True, slots=True)
class Standing:
    """What a peer has on disk, as it said itself.

    ``last_log`` is None for a peer that cannot say it (a Go server); its term it can.
    """

    term: int
    last_log: int | None
    configuration: Configuration = Configuration()
    """The latest in its log; empty if it cannot say."""
    first_members: Configuration = Configuration()
    """The list that it would begin with, if its disk is empty as well; empty if it has none, or does not say."""


UNKNOWN_TARGET = 2**62
"""The target of a newborn that does not know how long the others' logs are."""


def voters_to_hear(own_id: str, listed: Configuration, heard: Collection[Standing]) -> dict[str, set[str]]:
    """Which servers one with an empty disk must hear before it acts, and where: *all* other voters.

    Hearing one member of each majority is not enough.  A promise made in a former life (a
    vote, an acknowledgement) may be part of a majority that becomes complete only later, and
    then only the server that the promise was made to knows of it: a candidate that still
    waits for one more vote, a leader that still counts a copy that is gone.  So that server
    must be among those heard, and it can be any voter: of the list that this server was
    started with, and of every configuration that those heard so far have in their logs.

    Returns addresses by id.
    """
    where: dict[str, set[str]] = {}
    for configuration in (listed, *(standing.configuration for standing in heard)):
        for voter in configuration.voters:
            if voter.id != own_id:
                where.setdefault(voter.id, set()).add(voter.address)
    return where


def ballot_on_arrival(own: Ballot, own_id: str, heard: Mapping[str, Standing]) -> tuple[Ballot, bool]:
    """Decide how a server with an empty disk begins: (ballot to save, whether to bootstrap).

    The disk may have been wiped.  Whoever a promise was made to in a former life is among
    those heard, and had the term and the entries before it asked for the promise: so no
    promise was made in a term above the highest one heard, and no entry was acknowledged
    above the highest index heard.

    * If somebody is past the bootstrap entry (index 1), the cluster exists: the server begins
      as a newborn, which accepts entries but neither votes nor stands.
    * Otherwise it bootstraps, with its vote of the highest term spent, because it may have
      given that vote before.
    """
    term = max([own.term, 1, *(s.term for s in heard.values())])
    last = max([0, *(_last_log(s) for s in heard.values())])
    if last > 1:
        # Its vote of that term counts as spent too: once grown up it could give it twice.
        return Ballot(term, own_id, Newborn(term, last)), False
    return Ballot(term, own_id), True


def _last_log(standing: Standing) -> int:
    if standing.last_log is not None:
        return standing.last_log
    return UNKNOWN_TARGET if standing.term > 1 else 0  # beyond term 1 there were elections


def ballot_on_refusal(
    ballot: Ballot, is_empty: bool, leader_term: int, leader_commit: int, prev: LogPosition
) -> Ballot:
    """The ballot of a server that lacks the entry before those that a leader has for it.

    Args:
        is_empty: its log is, and it knows no members: it has just come, perhaps not for the first time.
        leader_term, leader_commit, prev: of the request.

    An empty server may have been a member before, under the same id, and was removed then.  As
    its log grows it comes by the configurations of that time, in which it is a voter, perhaps the
    only one, and could elect itself, or somebody else, without entries that it once acknowledged.
    A leader brings it up to date only after the removal is committed, so that is at most at
    ``leader_commit``, or before the first entry of ``leader_term`` if the leader did not know of it
    yet: the server is a newborn until it holds both.  It is also at most at ``prev``, where the
    leader begins with every peer: at what it knows to be committed.  Whoever has a log that reaches
    there may lead (§5.4.1), even if that leader is lost with all that it had begun.
    """
    newborn = ballot.newborn or Newborn(0, 0, START_OF_LOG if is_empty else None)
    begins = not leader_commit and prev.index <= 1  # nobody was removed yet: there would be two changes
    if newborn.votes_for is None or begins:
        return ballot
    reach = max(newborn.votes_for, min(prev, LogPosition(leader_term, leader_commit)))
    term, target = max(newborn.term, leader_term), max(newborn.target, leader_commit)
    return replace(ballot, newborn=Newborn(term, target, reach))


def is_grown_up(newborn: Newborn, committed: LogPosition, last: LogPosition) -> bool:
    """Tell whether a newborn holds everything that it has to hold before it may stand.

    Args:
        committed: up to where a leader has proved the log to be committed, as far as it is durable here.
        last: where the log ends.

    One that came to be added has to hold its removal, which is committed, so every log that reaches as
    far as the one it votes for holds it (§5.4.3), and no leader takes it back.  To ask for more than of
    those it votes for, an entry of its leader's term or the news that something is committed, would leave
    a cluster without a leader where this server alone has what the last one acknowledged or began.

    One that was wiped has to hold everything that it may have acknowledged in a former life.
    Either an entry of a term that began after it came is committed here: that term's leader
    was elected without this server's vote and therefore holds every entry committed before
    (§5.4.3), and so does this log up to that entry (§5.3, log matching).  Or one of the term in
    which it came is, and the commit index has reached its target: that term's leader
    may count what was acknowledged to it in the former life, beyond entries of older terms whose
    end the others may have at the same index.  Such an entry always comes: no leader of an older
    term is listened to.
    """
    if newborn.votes_for is not None:
        return last >= newborn.votes_for
    if committed.term == newborn.term:
        return committed.index >= newborn.target
    return committed.term > newborn.term


def waits_for_an_index(ballot: Ballot, committed: LogPosition) -> bool:
    """Tell whether a wiped server lacks nothing but an index that it heard of, and that may be in no log by now."""
    newborn = ballot.newborn
    if newborn is None or newborn.has_joined or newborn.target == UNKNOWN_TARGET:
        return False
    return ballot.term == committed.term == newborn.term


def bounded_by_leader(newborn: Newborn, committed: LogPosition, leader: Standing) -> Newborn:
    """A wiped server once it has heard ``leader``, who leads the term in which it came, or led it.

    What earlier terms committed lies before that term's first entry.  So only this leader may count on more of the
    former life.  It commits nothing that its own disk lacks, and within its term its log never ends before what that
    disk has flushed.  An answer below what is ``committed`` here is old, or the leader has lost its disk as well.
    """
    if leader.term != newborn.term or _last_log(leader) < committed.index:
        return newborn
    return replace(newborn, target=min(newborn.target, _last_log(leader)))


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
