"""Whether servers that begin a cluster together mean the same one.  Pure.

Every server writes the first configuration by itself, from its own settings.  With two lists that
differ there would be two clusters, each with a majority of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from ..._addresses import shown
from ...configuration import Configuration, Server
from .election import START_OF_LOG, Ballot, LogPosition, Newborn

_LOOPBACK = ("localhost", "127.0.0.1", "[::1]")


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


def in_order(members: Configuration) -> Configuration:
    """``members`` by id: the first entry of the log is then the same on all, in whatever order each has them."""
    return Configuration(sorted(members.servers, key=lambda server: server.id))


def cluster_exists(heard: Collection[Standing]) -> bool:
    """Whether one of them is past the first entry; what others would begin with matters no more then."""
    return any(_is_past_first_entry(standing) for standing in heard)


def is_outsider(own_id: str, heard: Collection[Standing]) -> bool:
    """Whether a cluster exists, as far as ``heard``, and all who say who its members are leave this server out."""
    known = [s.configuration for s in heard if _is_past_first_entry(s) and s.configuration.servers]
    return bool(known) and all(configuration.find(own_id) is None for configuration in known)


def disagreement(ours: Configuration, peer: str, standing: Standing) -> str | None:
    """How the first members of ``peer`` differ from ``ours``; None if they do not, or it cannot say."""
    if _is_past_first_entry(standing):
        return None
    return difference(ours, peer, standing.configuration if standing.last_log else standing.first_members)


def difference(ours: Configuration, peer: str, theirs: Configuration) -> str | None:
    """Both lists, and where they differ; None if they do not, or ``theirs`` is empty: not known."""
    if not theirs.servers or in_order(ours) == in_order(theirs):
        return None
    differences = []
    for server in in_order(Configuration({*ours.servers, *theirs.servers})).servers:
        here, there = ours.find(server.id), theirs.find(server.id)
        text = _difference(server.id, peer, here, there)
        if text not in differences and here != there:
            differences.append(text)
    return (
        f"{peer!r} was started with other first members: it has {_listed(theirs)}, and this server has "
        f"{_listed(ours)}. They differ: {'; '.join(differences)}"
    )


def text_for_outsider(
    own_id: str, own_address: str, ours: Configuration, heard: Mapping[str, Standing]
) -> str:
    """What to tell a server with an empty disk whose list names servers of a cluster without it."""
    peer, standing = next((peer, s) for peer, s in sorted(heard.items()) if is_outsider(own_id, [s]))
    there = standing.configuration
    names = ", ".join(shown(member.id) for member in there.servers)
    return (
        f"{shown(peer)} has a cluster of {names}, and {shown(own_id)} is no member of it: call "
        f"add_voter({own_id!r}, {own_address!r}) on its leader. If it began by mistake, with {_listed(there)}, stop "
        f"it, move its directories away, and start it with the list that this server has: {_listed(ours)}"
    )


def _difference(id: str, peer: str, here: Server | None, there: Server | None) -> str:
    if there is None:
        return f"{id!r} is missing there"
    if here is None:
        return f"{id!r} is missing here"
    if here.address == there.address:
        return f"{id!r} is a {there.suffrage.name.lower()} there and a {here.suffrage.name.lower()} here"
    text = f"{id!r} is at {there.address!r} there and at {here.address!r} here"
    if all(server.address.rpartition(":")[0] in _LOOPBACK for server in (here, there)):
        text += " (one machine perhaps, but one server needs one address everywhere)"
    return text


def _listed(members: Configuration) -> str:
    return "{" + ", ".join(f"{s.id!r}: {s.address!r}" for s in in_order(members).servers) + "}"


def _is_past_first_entry(standing: Standing) -> bool:
    if standing.last_log is None:
        return standing.term > 1
    return standing.last_log > 1
