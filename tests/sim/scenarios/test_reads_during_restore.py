"""Who looks at the state machine right after ``read_index`` finds no backup that was on its way by then."""

from __future__ import annotations

import io

import pytest

from pyraft import Config, LeadershipLostError, RaftShutdownError, ReadTimeoutError
from pyraft.configuration import Configuration
from pyraft.core.apply.fsm_runner import FsmRunner
from pyraft.snapshots import SnapshotMeta
from pyraft.testing import SimCluster, Violation
from pyraft.testing.faults.membership import Reads
from pyraft.testing.faults.restore import restore as restore_judged
from pyraft.testing.faults.targeted import _others
from pyraft.testing.sim_kv import encode_command
from tests.support.compiled_core import replaces_a_part

QUICK = Config(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3)
BACKUP = b'{"k0": "backup"}'


@pytest.fixture
def cluster():
    with SimCluster(5, 1, config=QUICK) as cluster:
        cluster.apply(encode_command("k0", ("put", "written")))
        cluster.run(0.2)
        yield cluster


def hold(cluster, server, thread):
    cluster.scheduler.hold(thread, lambda task: task.group is server.group and task.name.endswith(thread))


def confirmed_read(cluster, server):
    """One that waits for nothing but the state machine's thread, which is held."""
    hold(cluster, server, "-fsm")
    read = server.raft.read_index(5.0)
    cluster.run(0.05)
    return read


def restore(leader):
    return leader.raft.restore(
        SnapshotMeta("outside", 0, 1, Configuration(), 0, len(BACKUP)), io.BytesIO(BACKUP)
    )


def test_a_leader_answers_once_a_backup_that_waited_behind_the_read_is_taken_back(cluster):
    leader = cluster.leader()
    read = confirmed_read(cluster, leader)
    restored = restore(leader)
    cluster.run(0.05)
    hold(cluster, leader, "-snap")
    cluster.partition([leader])
    cluster.run_until(restored.done)
    assert restored.exception(0) is not None

    cluster.scheduler.unhold("-fsm")
    cluster.run(0.05)
    assert leader.fsm.data["k0"] == "backup"
    assert not read.done()

    cluster.scheduler.unhold("-snap")
    read.result(1.0)
    assert leader.fsm.data["k0"] == "written"


def test_a_leader_answers_once_a_backup_that_waited_behind_the_read_is_committed(cluster):
    leader = cluster.leader()
    read = confirmed_read(cluster, leader)
    restored = restore(leader)
    cluster.run(0.05)

    cluster.scheduler.unhold("-fsm")

    assert read.result(2.0) > leader.raft.status().snapshot_index > 0
    restored.result(1.0)


def test_a_follower_does_not_answer_when_a_backup_that_nobody_commits_waits_behind_the_read(cluster):
    leader = cluster.leader()
    follower = _others(cluster, leader)[0]
    read = confirmed_read(cluster, follower)
    cluster.partition([leader, follower])
    restored = restore(leader)
    cluster.run_until(lambda: follower.raft.status().snapshot_index)

    cluster.scheduler.unhold("-fsm")

    assert isinstance(restored.exception(2.0), LeadershipLostError)
    assert follower.fsm.data["k0"] == "backup"
    assert isinstance(read.exception(6.0), ReadTimeoutError)


def test_a_read_is_not_answered_by_a_server_that_stops_with_a_backup_on_trial(cluster):
    leader = cluster.leader()
    read = confirmed_read(cluster, leader)
    restore(leader)
    cluster.run(0.05)
    hold(cluster, leader, "-main")
    cluster.scheduler.unhold("-fsm")
    cluster.run(0.05)

    cluster.scheduler.spawn("user", lambda: leader.raft.shutdown(), leader.group)
    cluster.run(0.05)
    cluster.scheduler.unhold("-main")

    assert isinstance(read.exception(2.0), RaftShutdownError)


def answer_whatever_waits(runner):
    for read in runner._reads:
        if read.target <= runner.applied_index:
            for future in read.futures:
                future.try_set_result(read.target)


@replaces_a_part
@pytest.mark.parametrize("leads", [True, False], ids=["a backup", "a snapshot"])
def test_the_judge_sees_an_answer_with_another_state_right_behind_it(cluster, monkeypatch, leads):
    monkeypatch.setattr(FsmRunner, "_finish_reads", answer_whatever_waits)
    leader = cluster.leader()
    server = leader if leads else _others(cluster, leader)[0]
    server.fsm_delay = 0.5
    leader.raft.apply(encode_command("k0", ("put", "slowly")))
    cluster.run(0.1)
    cluster.scheduler.spawn("reader", lambda: read_once(cluster, server))
    cluster.run(0.1)
    cluster.scheduler.spawn("operator", lambda: restore_judged(cluster, leader, BACKUP))

    with pytest.raises(Violation, match=r"I13.*due to restore another state"):
        cluster.run(1.0)


class Chosen:
    """Makes a reader ask ``server`` for a read index, and look at k0."""

    def __init__(self, server):
        self._wanted = (server, 3.0, "k0")

    def random(self):
        return 1.0

    def choice(self, among):
        return next(one for one in among if one in self._wanted)


def read_once(cluster, server):
    Reads().ask_once(cluster, "reader", Chosen(server))


@pytest.mark.parametrize("restores", [False, True])
def test_a_look_is_not_judged_if_a_restore_came_after_the_answer(cluster, restores):
    leader, before = cluster.leader(), len(cluster.history)
    read = leader.raft.read_index

    def answered_while_the_caller_is_held(seconds):
        future = read(seconds)
        future.add_done_callback(lambda _: hold(cluster, leader, f"user-{leader.id}-read"))
        return future

    leader.raft.read_index = answered_while_the_caller_is_held
    cluster.scheduler.spawn("reader", lambda: read_once(cluster, leader))
    cluster.run(0.1)
    if restores:
        restore_judged(cluster, leader, BACKUP)
    cluster.scheduler.unhold(f"user-{leader.id}-read")
    cluster.run(0.1)

    assert len(cluster.history) == before + (not restores)
