"""Targeted faults around elections: delayed votes, and reads sent to a new or a former leader.

A *targeted* fault waits for a situation and then acts: its ``act`` runs repeatedly until the fault is healed, and
``repair`` cleans up. ``script`` has the actions (targeted.py). Times are in virtual seconds.
"""

import random

from ...core.state.node_state import RaftState
from ..checkers.futures import ApiCallKind
from ..harness.calls import spawn_call
from .membership import _campaign, _read, _verify
from .targeted import (
    FaultScript,
    TargetedFault,
    _has_taken_over,
    _leader_after,
    _others,
    _term,
    _wait_for_leader,
    leads,
)
lazy from ..cluster import SimCluster, SimServer

_ELECTION_SECONDS = 6.0  # virtual seconds; several of the longest election timeouts
_VOTE_SECONDS = 0.02  # virtual seconds in which all healthy voters store their votes


class LateVotes(TargetedFault):
    """Votes reach a candidate only after it has started another election, or has rejected a later rival."""

    name = "late votes"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, former = script.cluster, _wait_for_leader(script)
        if rng.random() < 0.5:
            _hold_votes_across_rival(script, former)
            script.sleep(rng.choice([0.05, 0.5]))
            return
        term = _term(former)
        others = _others(cluster, former)
        script.cut_off(former)
        campaigner = script.wait(
            lambda: next((server for server in others if _is_campaigning(server, term)), None), 6.0
        )
        if campaigner is None:
            return
        candidate, group, campaign_term = campaigner, campaigner.group, _term(campaigner)
        held = [task for task in cluster.scheduler.tasks(group) if "-vote-" in task.name]
        script.record("delays the votes for", candidate.id, campaign_term, len(held))
        script.hold(lambda task: task in held)
        script.let_win(candidate, others)  # Only the candidate's links remain.
        if script.wait(lambda: _is_campaigning(candidate, campaign_term), 4.0, min_wait=1e-4):
            script.cut_off(candidate)
        script.release()
        script.sleep(rng.choice([0.05, 0.5]))
        script.reconnect()
        script.sleep(rng.choice([0.0, 0.5]))


def _hold_votes_across_rival(script: FaultScript, leader: SimServer) -> None:
    """Make ``leader`` campaign again, and hold its votes until it has rejected a rival of a later term.

    The rival must win a pre-vote although the candidate's log is ahead of its own. The candidate is therefore
    a former leader, with an entry that no other server has.
    """
    cluster = script.cluster
    others, led_term = _others(cluster, leader), _term(leader)
    script.let_win(leader, voters=[])  # Cut all links, so that the barrier stays on the leader alone.
    spawn_call(cluster, "fault-barrier", leader, ApiCallKind.BARRIER, lambda raft: raft.barrier())
    script.wait(lambda: not leads(leader), _ELECTION_SECONDS)
    candidate = leader
    script.let_win(candidate, others)
    spawn_call(cluster, "fault-campaign", candidate, ApiCallKind.CAMPAIGN, _campaign)
    rival = script.wait(lambda: _first_supporter(candidate, others, led_term), _ELECTION_SECONDS)
    script.reconnect()
    if rival is None:
        return
    group, term = candidate.group, _term(candidate)
    script.record("holds the votes across a rival's term", candidate.id, term, rival.id)
    script.hold(lambda task: task.group is group and "-vote-" in task.name)
    script.sleep(_VOTE_SECONDS)
    spawn_call(cluster, "fault-campaign", rival, ApiCallKind.CAMPAIGN, _campaign)
    script.wait(lambda: _term(candidate) > term, _ELECTION_SECONDS, min_wait=1e-4)
    script.release()


def _first_supporter(candidate: SimServer, voters: list[SimServer], after_term: int) -> SimServer | None:
    """Return a server that has voted for ``candidate``, if ``candidate`` is campaigning above ``after_term``."""
    if not _is_campaigning(candidate, after_term):
        return None
    for voter in voters:
        if voter.is_up and voter.raft is not None:
            hard_state = voter.raft._state.hard_state
            if hard_state.term == _term(candidate) and hard_state.voted_for == candidate.id:
                return voter
    return None


def _is_campaigning(server: SimServer, after_term: int) -> bool:
    """Return whether the server is a candidate with a durable vote for itself in a term above ``after_term``."""
    raft = server.raft
    if raft is None or not server.is_up or raft.state is not RaftState.CANDIDATE:
        return False
    hard_state = raft._state.hard_state
    return hard_state.term > after_term and hard_state.voted_for == server.id


class AskNewLeader(TargetedFault):
    """The leader crashes before its followers learn the commit index, and its successor receives reads."""

    name = "ask new leader"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        others, term = _others(cluster, old_leader), _term(old_leader)
        if not script.wait(
            lambda: leads(old_leader) and _has_highest_commit_index(old_leader, others), 1.0, min_wait=1e-4
        ):
            return
        script.crash(old_leader, power_loss=rng.random() < 0.3)
        for server in others:  # A slow disk delays entries but not heartbeats.
            cluster.slow_disk(server, rng.choice([0.0, 0.005, 0.02]))
        new_leader = script.wait(lambda: _leader_after(others, term), 8.0, min_wait=1e-4)
        if new_leader is not None:
            cluster.slow_disk(new_leader, 0.0)
            self.wait_before_reading(script, new_leader)
            script.record("sends reads to the new leader", new_leader.id)
            _spawn_reads(cluster, new_leader, self.name, rng.choice([1, 3]))
            script.sleep(0.05)
        self.repair(cluster)
        script.revive(old_leader)
        script.sleep(rng.choice([0.1, 0.5]))

    def wait_before_reading(self, script: FaultScript, new_leader: SimServer) -> None:
        """Wait for the right time to send reads to the new leader. By default, return immediately."""

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            cluster.slow_disk(server, 0.0)


def _has_highest_commit_index(leader: SimServer, others: list[SimServer]) -> bool:
    """Return whether the leader's commit index is higher than that of every other server."""
    commit = leader.raft.commit_index if leader.raft is not None else 0
    return all(server.raft is None or server.raft.commit_index < commit for server in others)


class AskFormerLeader(TargetedFault):
    """A leader is partitioned during a leadership transfer, and receives reads after its successor has
    committed an entry.
    """

    name = "ask former leader"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        term, target = _term(old_leader), rng.choice(_others(cluster, old_leader))
        others = _others(cluster, old_leader)
        _spawn_transfer(cluster, old_leader, target.id, f"{self.name}-hands-over")
        if not script.wait(lambda: _is_candidate(target, term), 1.0, min_wait=1e-5):
            script.sleep(0.5)
            return
        script.cut_off(old_leader)
        script.wait(lambda: any([_has_taken_over(server, term) for server in others]), 2.0)
        if leads(old_leader):
            script.record("sends reads to the former leader", old_leader.id)
            _spawn_reads(cluster, old_leader, self.name, rng.choice([1, 3]))
        script.sleep(rng.choice([0.05, 0.5]))
        script.reconnect()
        script.sleep(rng.choice([0.1, 0.5]))


def _spawn_transfer(cluster: SimCluster, leader: SimServer, target: str, name: str) -> None:
    spawn_call(
        cluster, name, leader, ApiCallKind.TRANSFER, lambda raft: raft.leadership_transfer(target), target
    )


def _is_candidate(server: SimServer, term: int) -> bool:
    raft = server.raft
    if raft is None or not server.is_up:
        return False
    return raft.state is RaftState.CANDIDATE or leads(server, term)


def _spawn_reads(cluster: SimCluster, server: SimServer, name: str, times: int) -> None:
    """Send ``times`` read index and leader verification requests to ``server``, each from its own thread."""
    for kind, call in [(ApiCallKind.READ, _read), (ApiCallKind.VERIFY, _verify)] * times:
        spawn_call(cluster, name, server, kind, call)


ELECTION_FAULTS: tuple[type[TargetedFault], ...] = (LateVotes, AskNewLeader, AskFormerLeader)
