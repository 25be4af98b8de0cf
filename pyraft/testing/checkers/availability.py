"""Decides from the contents of their disks whether a set of servers can elect a leader.

Episodes call ``can_elect`` to decide whether the servers that a fault has spared must have a leader. ``seen`` is what
the checkers have observed of one server.

A majority of the committed configuration is neither necessary nor sufficient, because each candidate uses the
latest configuration in its own log (dissertation §4.1).
"""

from collections.abc import Mapping

from ...core.rules.election import LogPosition
from ...core.rules.generations import is_superseded
from .state import ObservedServer


def can_elect(servers: Mapping[str, ObservedServer]) -> bool:
    """Return whether one of the mutually reachable ``servers`` must campaign and would win."""
    return any(_must_campaign(id, seen) and _would_win(id, servers) for id, seen in servers.items())


def _must_campaign(id: str, seen: ObservedServer) -> bool:
    # A demoted voter must campaign too, until it knows that its demotion is committed (§4.2.2).
    disk = seen.disk
    was_voter = disk.members_index > seen.commit and disk.previous_members.is_voter(id)
    return seen.hard_state.catch_up is None and (disk.members.is_voter(id) or was_voter)


def _would_win(candidate: str, servers: Mapping[str, ObservedServer]) -> bool:
    seen = servers[candidate]
    last = _last_position(seen)
    voters, is_voter = seen.disk.members.voters, seen.disk.members.is_voter(candidate)
    votes = sum(
        _would_vote(servers[voter.id], last, is_voter)
        for voter in voters
        if voter.id in servers and (len(voters) == 2 or not _vote_guard_applies(voter.id, candidate, servers))
    )
    return 2 * votes > len(voters)


def _vote_guard_applies(id: str, candidate: str, servers: Mapping[str, ObservedServer]) -> bool:
    """Return whether the empty or superseded voter ``id`` votes for ``candidate`` only if there is no third voter."""
    voter, last = servers[id], _last_position(servers[candidate])
    return is_superseded(id, voter.generations, servers[candidate].generations) or voter.screens(
        id, candidate, last.term, last.index
    )


def _would_vote(voter: ObservedServer, candidate_last: LogPosition, is_candidate_voter: bool) -> bool:
    """Return whether ``voter`` would grant its vote to a candidate whose log ends at ``candidate_last``.

    If the two logs are equal, so are the configurations, and the voter rejects a candidate that is not a
    voter. A voter with an older log cannot know the candidate's configuration, so it grants the vote.
    """
    catch_up = voter.hard_state.catch_up
    if voter.is_discovering:
        return False
    if catch_up is not None and not catch_up.may_vote_for(candidate_last):
        return False
    return _last_position(voter) < candidate_last or (
        _last_position(voter) == candidate_last and is_candidate_voter
    )


def _last_position(seen: ObservedServer) -> LogPosition:
    return LogPosition(seen.logs[-1].term, len(seen.logs) - 1)
