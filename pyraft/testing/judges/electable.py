"""Whether some servers can elect a leader by themselves, by what their disks hold.

A majority of the committed configuration is neither needed nor enough: each candidate goes by the latest one in its
own log (dissertation §4.1).
"""

from __future__ import annotations

from collections.abc import Mapping

from ...core.rules.election import LogPosition
from .seen import Seen


def can_elect(servers: Mapping[str, Seen]) -> bool:
    """Whether one of ``servers``, which reach each other, has to stand and would get enough of their votes."""
    return any(_has_to_stand(id, seen) and _would_win(id, servers) for id, seen in servers.items())


def _has_to_stand(id: str, seen: Seen) -> bool:
    """Also who gave its vote back, as long as it does not know that to be committed (§4.2.2)."""
    disk = seen.disk
    was_voter = disk.members_index > seen.commit and disk.former_members.is_voter(id)
    return seen.ballot.newborn is None and (disk.members.is_voter(id) or was_voter)


def _would_win(candidate: str, servers: Mapping[str, Seen]) -> bool:
    seen = servers[candidate]
    voters, is_voter = seen.disk.members.voters, seen.disk.members.is_voter(candidate)
    votes = sum(_would_vote(servers[one.id], _end(seen), is_voter) for one in voters if one.id in servers)
    return 2 * votes > len(voters)


def _would_vote(voter: Seen, candidates_end: LogPosition, is_voter: bool) -> bool:
    """With an equal log it knows whether the candidate has a vote; with a shorter one it cannot."""
    newborn = voter.ballot.newborn
    if newborn is not None and not newborn.may_vote_for(candidates_end):
        return False
    return _end(voter) < candidates_end or (_end(voter) == candidates_end and is_voter)


def _end(seen: Seen) -> LogPosition:
    return LogPosition(seen.logs[-1].term, len(seen.logs) - 1)
