"""Basic scenarios of elections, crashes, snapshots and reads, each a few virtual seconds long."""

from dataclasses import replace

import pytest

from pyraft.config import Config
from pyraft.errors import ConfigError, ReadTimeoutError
from pyraft.messages import InstallSnapshotRequest
from pyraft.testing import KvFsm, SimCluster
from pyraft.testing.sim_kv import encode_command
from pyraft.transport._snapshot_stream import DEAD_SECONDS
from tests.support.simulated import check_outcome, get, put


@pytest.mark.nightly
@pytest.mark.parametrize("servers", [1, 2, 3, 5])
def test_cluster_elects_a_leader_and_applies_commands(start, servers):
    cluster = start(servers=servers, seed=servers)

    put(cluster, "x", "1")

    assert get(cluster, "x") == "1"
    cluster.check()


def test_acknowledged_write_survives_power_loss_on_every_server(start):
    cluster = start(servers=3, seed=1)
    put(cluster, "x", "1")

    for server in cluster.servers:
        cluster.crash(server, power_loss=True)
    for server in cluster.servers:
        cluster.restart(server)

    assert get(cluster, "x") == "1"
    check_outcome(cluster)


def test_partitioned_leader_steps_down_and_its_uncommitted_entries_are_replaced(start):
    cluster = start(servers=5, seed=2)
    put(cluster, "x", "old")
    old = cluster.leader()

    cluster.partition([old])
    unreplicated = old.raft.apply(encode_command("x", ("put", "lost")))
    cluster.run(5)
    new = cluster.leader()
    put(cluster, "x", "new")

    assert new is not old
    assert old.raft.state.value != "Leader"
    assert "LeadershipLost" in type(unreplicated.exception(1)).__name__
    cluster.heal()
    cluster.run(2)
    assert cluster.checker.coverage["uncommitted suffix replaced"] == 1
    check_outcome(cluster)


def test_paused_leader_is_replaced_and_becomes_a_follower_when_it_resumes(start):
    cluster = start(servers=3, seed=3)
    old = cluster.leader()

    cluster.freeze(old)
    cluster.run_until(
        lambda: any(s is not old and s.raft.state.value == "Leader" for s in cluster.servers.values())
    )
    put_through = cluster.current_leader()
    cluster.thaw(old)
    cluster.run_until(lambda: old.raft.leader_id == put_through.id)

    check_outcome(cluster)


def test_wiped_server_rejoins_and_catches_up(start):
    cluster = start(servers=3, seed=4)
    put(cluster, "x", "1")
    victim = next(s for s in cluster.servers.values() if s is not cluster.leader())

    cluster.wipe(victim)
    cluster.restart(victim)
    cluster.run_until(lambda: victim.raft and victim.raft.applied_index >= 3)

    assert victim.fsm.data == {"x": "1"}
    check_outcome(cluster)


def test_wiped_server_repeats_discovery_after_crashing_during_it(start):
    cluster = start(servers=3, seed=4)
    leader = cluster.leader()
    victim, other = (s for s in cluster.servers.values() if s is not leader)

    cluster.wipe(victim)
    cluster.partition([victim.id], [leader.id, other.id])
    cluster.restart(victim)
    cluster.run(1)
    cluster.crash(victim, power_loss=True)
    cluster.restart(victim)
    cluster.freeze(leader)
    cluster.heal()
    cluster.run(5)  # the wiped server cannot learn what it acknowledged earlier while the leader is paused

    assert other.raft.state.value == "Candidate"
    cluster.thaw(leader)
    check_outcome(cluster)


def test_stalled_disk_causes_a_failover(start):
    cluster = start(servers=3, seed=5)
    old = cluster.leader()

    cluster.slow_disk(old, 10.0)
    old.raft.apply(encode_command("x", ("put", "1")))
    cluster.run_until(lambda: cluster.leader() is not old, timeout=8)

    cluster.slow_disk(old, 0.0)
    check_outcome(cluster)


@pytest.mark.nightly
def test_clients_see_a_linearizable_store(start):
    cluster = start(servers=3, seed=6)
    for _ in range(4):
        cluster.client(rate=20)

    cluster.run(3)
    cluster.crash(cluster.leader())
    cluster.run(5)

    check_outcome(cluster)
    assert len(cluster.history) > 50


def test_checker_detects_a_nondeterministic_state_machine(start):
    made = []

    class NondeterministicFsm(KvFsm):
        def __init__(self):
            super().__init__()
            made.append(self)

        def apply(self, log):
            result = super().apply(log)
            if made.index(self) == 2:
                self.data["x"] = "mine"
            return result

    cluster = start(servers=3, seed=7, fsm=NondeterministicFsm)
    put(cluster, "x", "1")

    with pytest.raises(AssertionError, match=r"I5: the states of n\d and n\d differ"):
        check_outcome(cluster)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"servers": 0}, "servers must be .*, got 0"),
        ({"seed": "seven"}, "seed must be .*, got 'seven'"),
        ({"fsm": int}, "must return an instance of pyraft.FSM"),
        ({"fsm": lambda: 1 / 0}, "calling .* raised ZeroDivisionError"),
        ({"faults": ["crash"]}, "must be an instance of a Fault class .*, got 'crash'"),
    ],
)
def test_invalid_arguments_are_rejected_immediately(arguments, text):
    with pytest.raises(ConfigError, match=text):
        SimCluster(**arguments)


class SnapshotDropper:
    """A network observer that drops the first ``count`` InstallSnapshot requests but no heartbeats.

    Attributes:
        lost_at: The virtual time of each drop.
    """

    def __init__(self, cluster, count):
        self.cluster = cluster
        self.count = count
        self.lost_at = []

    def request_sent(self, src, dst, request):
        cluster = self.cluster
        if len(self.lost_at) < self.count and isinstance(request, InstallSnapshotRequest):
            self.lost_at.append(cluster.now)
            cluster.network.conditions.loss = 1.0
            cluster.scheduler.call_at(cluster.now, self.stop_dropping)

    def stop_dropping(self):
        self.cluster.network.conditions.loss = 0.0

    def response_sent(self, src, dst, request, response):
        pass


def test_silently_dropped_snapshot_is_resent_while_heartbeats_succeed(start):
    """The network drops the packets of one connection while it delivers those of another."""
    config = Config(snapshot_interval=0.1, snapshot_threshold=1, trailing_logs=0)
    cluster = start(servers=3, seed=41, config=config)
    leader = cluster.leader()
    late = next(server for server in cluster.servers.values() if server is not leader)
    cluster.partition([late])
    for number in range(30):
        put(cluster, f"k{number}", "1")
    cluster.run(1)
    others = [server for server in cluster.servers.values() if server is not late]
    for server in others:
        cluster.crash(server)  # clears the in-memory log cache, which forces a snapshot transfer
    for server in others:
        cluster.restart(server)
    cluster.run_until(lambda: any(server.raft.state.value == "Leader" for server in others))

    # The leader detects the first loss quickly because the receiver was unreachable before.
    dropper = SnapshotDropper(cluster, count=2)
    cluster.network.watchers.append(dropper)
    cluster.network.snapshot_chunk_bytes = (
        1 << 20
    )  # a single chunk, because the arrival of a later chunk would reveal the loss
    cluster.network.conditions.reset_probability = 0.0
    cluster.heal()

    cluster.run_until(lambda: len(late.fsm.data) == 30, timeout=DEAD_SECONDS + 10)
    first, second = dropper.lost_at
    assert second - first < DEAD_SECONDS <= cluster.now - second
    check_outcome(cluster)


@pytest.fixture
def far_follower(start):
    """Return a cluster with a network delay of 20 ms, and one of its followers."""
    cluster = start(servers=3, seed=7)
    leader = cluster.leader()
    cluster.network.conditions = replace(cluster.network.conditions, delay=0.02)
    return cluster, next(server.raft for server in cluster.servers.values() if server is not leader)


def test_reads_with_a_timeout_below_the_round_trip_time_do_not_starve_other_reads(far_follower):
    cluster, follower = far_follower

    def retry(ended):
        if isinstance(ended.exception(), ReadTimeoutError):
            follower.read_index(timeout=0.03).add_done_callback(retry)

    for _ in range(3):
        follower.read_index(timeout=0.03).add_done_callback(retry)
        cluster.run(0.01)

    cluster.run_until(follower.read_index().done, timeout=1)
    check_outcome(cluster)


def test_reads_that_share_a_request_time_out_at_their_own_deadlines(far_follower):
    cluster, follower = far_follower
    cluster.freeze(cluster.leader())
    began, ended = cluster.now, []
    patient = follower.read_index()
    for timeout in (0.03, 0.05, 0.1):
        follower.read_index(timeout).add_done_callback(lambda _: ended.append(cluster.now - began))

    cluster.run(0.2)

    assert ended == pytest.approx([0.03, 0.05, 0.1], abs=0.01)
    assert not patient.done()


def test_read_that_arrives_during_a_round_starts_the_next_round_without_delay(far_follower):
    cluster, _ = far_follower
    ended = []

    for _ in range(2):
        cluster.leader().raft.read_index().add_done_callback(lambda _: ended.append(cluster.now))
        cluster.run(0.01)
    cluster.run(0.2)

    assert ended[1] - ended[0] == pytest.approx(0.04, abs=0.01)
