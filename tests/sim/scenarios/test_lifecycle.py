"""Stories of a cluster's life, each a few virtual seconds long."""

from __future__ import annotations

from dataclasses import replace

import pytest

from pyraft.config import Config
from pyraft.errors import ConfigError, ReadTimeoutError
from pyraft.messages import InstallSnapshotRequest
from pyraft.testing import KvFsm, SimCluster
from pyraft.testing.sim_kv import encode_command
from pyraft.transport._snapshot_stream import DEAD_SECONDS


@pytest.fixture
def start():
    clusters = []

    def start_cluster(*args, **kwargs):
        clusters.append(SimCluster(*args, **kwargs))
        return clusters[-1]

    yield start_cluster
    for cluster in clusters:
        cluster.close()


def put(cluster, key, value):
    return cluster.apply(encode_command(key, ("put", value)))


def get(cluster, key):
    return cluster.apply(encode_command(key, ("get",)))


@pytest.mark.parametrize("servers", [1, 2, 3, 5])
def test_a_cluster_elects_a_leader_and_applies_commands(start, servers):
    cluster = start(servers=servers, seed=servers)

    put(cluster, "x", "1")

    assert get(cluster, "x") == "1"
    cluster.check()


def test_what_was_acknowledged_survives_a_power_cut_of_every_server(start):
    cluster = start(servers=3, seed=1)
    put(cluster, "x", "1")

    for server in cluster.servers:
        cluster.crash(server, power_loss=True)
    for server in cluster.servers:
        cluster.restart(server)

    assert get(cluster, "x") == "1"
    cluster.check()


def test_a_leader_that_is_cut_off_steps_down_and_what_it_appended_alone_is_replaced(start):
    cluster = start(servers=5, seed=2)
    put(cluster, "x", "old")
    old = cluster.leader()

    cluster.partition([old])
    lonely = old.raft.apply(encode_command("x", ("put", "lost")))
    cluster.run(5)
    new = cluster.leader()
    put(cluster, "x", "new")

    assert new is not old
    assert old.raft.state.value != "Leader"
    assert "LeadershipLost" in type(lonely.exception(1)).__name__
    cluster.heal()
    cluster.run(2)
    assert cluster.judge.coverage["uncommitted suffix replaced"] == 1
    cluster.check()


def test_a_frozen_leader_is_replaced_and_follows_when_it_wakes(start):
    cluster = start(servers=3, seed=3)
    old = cluster.leader()

    cluster.freeze(old)
    cluster.run_until(
        lambda: any(s is not old and s.raft.state.value == "Leader" for s in cluster.servers.values())
    )
    put_through = cluster.current_leader()
    cluster.thaw(old)
    cluster.run_until(lambda: old.raft.leader_id == put_through.id)

    cluster.check()


def test_a_server_with_a_new_disk_comes_back_and_catches_up(start):
    cluster = start(servers=3, seed=4)
    put(cluster, "x", "1")
    victim = next(s for s in cluster.servers.values() if s is not cluster.leader())

    cluster.wipe(victim)
    cluster.restart(victim)
    cluster.run_until(lambda: victim.raft and victim.raft.applied_index >= 3)

    assert victim.fsm.data == {"x": "1"}
    cluster.check()


def test_a_server_with_a_new_disk_asks_again_when_it_crashed_before_it_had_heard_all(start):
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
    cluster.run(5)  # what it promised in its former life is not known as long as the leader says nothing

    assert other.raft.state.value == "Candidate"
    cluster.thaw(leader)
    cluster.check()


def test_a_disk_that_stalls_causes_a_failover(start):
    cluster = start(servers=3, seed=5)
    old = cluster.leader()

    cluster.slow_disk(old, 10.0)
    old.raft.apply(encode_command("x", ("put", "1")))
    cluster.run_until(lambda: cluster.leader() is not old, timeout=8)

    cluster.slow_disk(old, 0.0)
    cluster.check()


def test_clients_see_a_linearizable_store(start):
    cluster = start(servers=3, seed=6)
    for _ in range(4):
        cluster.client(rate=20)

    cluster.run(3)
    cluster.crash(cluster.leader())
    cluster.run(5)

    cluster.check()
    assert len(cluster.history) > 50


def test_the_judge_finds_a_state_machine_that_is_not_deterministic(start):
    made = []

    class Sloppy(KvFsm):
        def __init__(self):
            super().__init__()
            made.append(self)

        def apply(self, log):
            result = super().apply(log)
            if made.index(self) == 2:
                self.data["x"] = "mine"
            return result

    cluster = start(servers=3, seed=7, fsm=Sloppy)
    put(cluster, "x", "1")

    with pytest.raises(AssertionError, match=r"I5: the states of n\d and n\d differ"):
        cluster.check()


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
def test_bad_arguments_are_refused_at_once(arguments, text):
    with pytest.raises(ConfigError, match=text):
        SimCluster(**arguments)


class LosesSnapshots:
    """Loses the first ``count`` InstallSnapshots, and nothing else: no heartbeat is missed.

    Attributes:
        lost_at: the instant of each.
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
            cluster.scheduler.call_at(cluster.now, self.relent)

    def relent(self):
        self.cluster.network.conditions.loss = 0.0

    def response_sent(self, src, dst, request, response):
        pass


def test_a_snapshot_that_nobody_knows_to_be_lost_is_sent_again_while_heartbeats_go_on(start):
    """A path that swallows the packets of one connection, while those of another arrive."""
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
        cluster.crash(server)  # so that nobody has the entries in memory any more
    for server in others:
        cluster.restart(server)
    cluster.run_until(lambda: any(server.raft.state.value == "Leader" for server in others))

    # The first is known to be lost: its receiver was away before.
    loser = LosesSnapshots(cluster, count=2)
    cluster.network.watchers.append(loser)
    cluster.network.snapshot_chunk_bytes = (
        1 << 20
    )  # all at once: a later piece that arrives would tell of the loss
    cluster.network.conditions.knows_of_breaks = 0.0
    cluster.heal()

    cluster.run_until(lambda: len(late.fsm.data) == 30, timeout=DEAD_SECONDS + 10)
    first, second = loser.lost_at
    assert second - first < DEAD_SECONDS <= cluster.now - second
    cluster.check()


@pytest.fixture
def far_follower(start):
    """A cluster whose servers are 20 ms apart, and a server that does not lead."""
    cluster = start(servers=3, seed=7)
    leader = cluster.leader()
    cluster.network.conditions = replace(cluster.network.conditions, delay=0.02)
    return cluster, next(server.raft for server in cluster.servers.values() if server is not leader)


def test_reads_with_less_time_than_the_leader_is_away_do_not_starve_the_others(far_follower):
    cluster, follower = far_follower

    def ask_again(ended):
        if isinstance(ended.exception(), ReadTimeoutError):
            follower.read_index(timeout=0.03).add_done_callback(ask_again)

    for _ in range(3):
        follower.read_index(timeout=0.03).add_done_callback(ask_again)
        cluster.run(0.01)

    cluster.run_until(follower.read_index().done, timeout=1)
    cluster.check()


def test_a_read_ends_at_its_own_deadline_whatever_the_question_it_shares_waits_for(far_follower):
    cluster, follower = far_follower
    cluster.freeze(cluster.leader())
    began, ended = cluster.now, []
    patient = follower.read_index()
    for timeout in (0.03, 0.05, 0.1):
        follower.read_index(timeout).add_done_callback(lambda _: ended.append(cluster.now - began))

    cluster.run(0.2)

    assert ended == pytest.approx([0.03, 0.05, 0.1], abs=0.01)
    assert not patient.done()


def test_a_read_that_comes_during_a_round_is_asked_about_right_after_it(far_follower):
    cluster, _ = far_follower
    ended = []

    for _ in range(2):
        cluster.leader().raft.read_index().add_done_callback(lambda _: ended.append(cluster.now))
        cluster.run(0.01)
    cluster.run(0.2)

    assert ended[1] - ended[0] == pytest.approx(0.04, abs=0.01)
