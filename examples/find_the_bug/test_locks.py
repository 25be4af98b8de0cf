"""Tests that find the bugs in buggy_locks.py.

Run: python -m pytest examples/find_the_bug/test_locks.py
"""

import pytest
from buggy_locks import ExpiresOncePerBatch, OmitsTokenCounter, UsesLocalClock
from locks import Locks, acquire, release

from pyraft.testing import SimCluster, SimulationError, Violation, check_fsm


def run_partitioned_follower(fsm):
    """Let a lease expire while a follower is partitioned, then heal the partition."""
    with SimCluster(servers=3, seed=7, fsm=fsm) as cluster:
        leader = cluster.leader()
        follower = next(server for server in cluster.servers.values() if server is not leader)

        cluster.partition([follower])
        assert cluster.apply(acquire("door", "alice", lease=1)) == 1
        assert cluster.apply(acquire("door", "bob", lease=1)) is None
        cluster.run(2)
        assert cluster.apply(acquire("door", "bob", lease=60)) == 2

        cluster.heal()
        cluster.check()
        return follower.fsm.held["door"][0]


def run_faults_under_load(fsm, seed):
    """Run random commands from three clients through a leader crash and a power loss."""
    with SimCluster(servers=3, seed=seed, fsm=fsm) as cluster:
        for _ in range(3):
            cluster.client(rate=20, draw_command=fsm.draw_command)
        cluster.run(2)
        cluster.crash(cluster.leader())
        cluster.run(2)
        cluster.crash(cluster.leader(), power_loss=True)
        cluster.run(2)
        cluster.check()


COMMANDS = [
    acquire("door", "alice", lease=60),
    acquire("gate", "bob", lease=2),
    acquire("door", "bob", lease=60),
    release("gate", "bob"),
    release("gate", "alice"),
    acquire("gate", "carol", lease=60),
    b"not a command",
]


# 1. The simulator rejects a state machine that reads the system clock, on the first command.


def test_local_clock_is_rejected():
    with pytest.raises(
        SimulationError, match=r"time\.time\(\) was called inside a simulation, at .*buggy_locks"
    ):
        run_partitioned_follower(UsesLocalClock)


# 2. Expiring leases once per batch makes the states diverge, even with the leader's timestamps.


def test_expiry_per_batch_diverges_after_partition():
    with pytest.raises(Violation, match=r"I5: .* differ"):
        run_partitioned_follower(ExpiresOncePerBatch)


# 3. State that is missing from a snapshot shows only on a server that restores the snapshot.


def test_restored_server_issues_token_twice():
    with pytest.raises(AssertionError, match=r"restore_matches_replay.* returned 2, .* returned 3"):
        check_fsm(OmitsTokenCounter, COMMANDS)


# The correct version passes the same checks.


def test_all_servers_agree_on_lock_owner():
    assert run_partitioned_follower(Locks) == "bob"


@pytest.mark.parametrize("seed", range(3))
def test_locks_survive_faults_under_load(seed):
    run_faults_under_load(Locks, seed)


def test_locks_satisfy_fsm_contract():
    check_fsm(Locks, COMMANDS)
