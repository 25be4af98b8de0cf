"""Tests for lease reads: each fault that attacks the read lease detects the bug that it targets."""

from math import inf

import pytest

from pyraft import Config, raft
from pyraft.core.leader.transfer import LeadershipTransfer
from pyraft.core.reads import lease as read_lease
from pyraft.core.reads.lease import has_lease
from pyraft.core.roles import candidate
from pyraft.core.rules import read_lease as lease_rules
from pyraft.core.state.lease_grant import LeaseGrant
from pyraft.testing import SimCluster, Violation
from pyraft.testing.faults.lease import (
    DriftingLease,
    HeldReaders,
    LateTransfer,
    RestartedVoters,
    SleepingLeader,
    StandsByItself,
)
from pyraft.testing.sim.runtime import SimRuntime

CONFIG = Config(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3, lease_reads=True)


def forget_at_a_restart(monkeypatch):
    """Make servers forget their lease grant at a restart, as if it were kept only in memory."""
    begin = LeaseGrant.__init__

    def forgetful(promise, runtime, state):
        begin(promise, runtime, state)
        promise.until = -inf

    monkeypatch.setattr(LeaseGrant, "__init__", forgetful)


def vote_for_itself(monkeypatch):
    monkeypatch.setattr(candidate, "begin_vote", lambda node, id: True)


def use_clock_that_stops_in_suspend(monkeypatch):
    monkeypatch.setattr(SimRuntime, "through_sleep", SimRuntime.now)


def accept_any_transfer_candidate(monkeypatch):
    """Ignore lease grants in elections, and keep the lease valid during a leadership transfer."""
    monkeypatch.setattr(LeadershipTransfer, "_release_lease", lambda transfers, target: True)
    monkeypatch.setattr(read_lease, "is_free_to_elect", lambda node, id: True)
    monkeypatch.setattr(LeaseGrant, "begin_vote", lambda promise, id: True)


def allow_for_one_drifting_clock(monkeypatch):
    monkeypatch.setattr(lease_rules, "CLOCK_DRIFT_FACTOR", 0.9)


def validate_read_index_too_late(monkeypatch):
    def index_by_lease(node):
        leadership = node.leadership
        if leadership is None:
            return None
        commit = leadership.commit_index
        is_there = node.fsm.applied.index >= commit and has_lease(node, leadership)
        return commit if is_there and leadership.is_readable else None

    monkeypatch.setattr(raft, "lease_read_index", index_by_lease)


@pytest.mark.parametrize(
    ("trap", "bug"),
    [
        (RestartedVoters, forget_at_a_restart),
        (StandsByItself, vote_for_itself),
        (SleepingLeader, use_clock_that_stops_in_suspend),
        (LateTransfer, accept_any_transfer_candidate),
        (HeldReaders, validate_read_index_too_late),
        (DriftingLease, allow_for_one_drifting_clock),
    ],
    ids=lambda one: getattr(one, "name", ""),
)
def test_each_lease_fault_detects_its_bug(trap, bug, monkeypatch):
    bug(monkeypatch)
    with (
        SimCluster(3, 1, config=CONFIG, faults=[trap(0.5, 8.0)]) as cluster,
        pytest.raises(Violation, match="I13"),
    ):
        cluster.client(rate=20.0)
        cluster.run(4.0)


def test_lease_read_sends_no_requests():
    with SimCluster(3, 1, config=CONFIG) as cluster:
        leader = cluster.leader()
        cluster.run(0.5)
        sent = cluster.scheduler.steps

        reads = [leader.raft.read_index() for _ in range(10)]

        assert all(read.done() for read in reads)
        assert cluster.scheduler.steps - sent < 200
        cluster.partition([leader])
        cluster.run(0.3)
        assert not leader.raft.read_index(0.1).done()


def test_reads_continue_after_a_leadership_transfer_among_five_servers():
    """The voters are released from their lease grants first, and the next leader requests new grants."""
    with SimCluster(5, 1, config=CONFIG) as cluster:
        leader = cluster.leader()
        cluster.run(0.5)

        future = leader.raft.leadership_transfer()
        cluster.run_until(future.done, timeout=0.3)

        assert future.exception(0) is None
        cluster.run(0.5)
        assert cluster.leader().raft.read_index().done()


def test_clock_of_a_suspended_leader_is_monotonic():
    """This holds even if other faults briefly resume the leader and speed up its clock."""
    with SimCluster(3, 1, config=CONFIG, faults=[SleepingLeader(0.5, 8.0)]) as cluster:
        servers = cluster.servers.values()
        cluster.run_until(lambda: any([server.is_frozen for server in servers]), timeout=4.0)
        (old,) = [server for server in servers if server.is_frozen]
        cluster.run(0.1)
        cluster.thaw(old)
        cluster.run(0.001)
        before = old.clock.read()
        cluster.freeze(old)
        cluster.run(0.1)
        old.clock.drift(1.5)

        cluster.run_until(lambda: not old.is_frozen, timeout=4.0)

        assert old.clock.read() >= before
