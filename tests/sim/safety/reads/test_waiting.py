"""No leadership starts on a stale state, and a waiting read misses no wake-up and sees only committed states."""

from io import BytesIO
from random import Random

import pytest

from pyraft import ConditionTimeoutError, RaftShutdownError, ReadTimeoutError
from pyraft.configuration import Configuration
from pyraft.core.state.leadership import Leadership
from pyraft.runtime.limits import Limits
from pyraft.snapshots import SnapshotMeta
from tests.support.read_scripts import KEY, TIMEOUT
from tests.support.simulated_restores import BACKUP, restore


def lead(cluster, id):
    """Return a list that receives each leadership of a server, with the value that its task starts on."""
    server, started = cluster.servers[id], []

    def run():
        for leadership in server.raft.leaderships():
            started.append((leadership, server.fsm.data.get(KEY)))

    cluster.scheduler.spawn(f"{id}-task", run, server.group)
    cluster.settle()
    return started


def wait_for(cluster, id, value, seconds=0.0):
    def look(fsm):
        if seconds:
            cluster.scheduler.sleep(seconds)
        return fsm.data.get(KEY)

    read = cluster[id].read(look, until=lambda found: found == value)
    cluster.settle()
    return read


def test_leadership_waits_for_the_earlier_terms_and_has_a_higher_token(script):
    cluster = script()
    [(old, _)], started = lead(cluster, "n1"), lead(cluster, "n2")
    cluster.hold("n2-fsm")
    cluster.write("n1")
    assert not old.lost.done()
    cluster.elect("n2", "n3")
    assert old.lost.done()
    assert not started
    cluster.release("n2-fsm")
    [(new, value)] = started
    assert value == "v1"
    assert new.token > old.token


def test_term_that_ends_during_the_check_is_skipped(script, monkeypatch):
    cluster = script()
    leaderships, taken = cluster["n1"].leaderships(), []
    cluster.pause_after_loading(monkeypatch, Leadership, "tenure", "n1-task")
    cluster.scheduler.spawn("n1-task", lambda: taken.append(leaderships._take()))
    cluster.settle()
    cluster.elect("n2", "n3")
    cluster.release("n1-task")
    assert taken == [None]


def test_term_that_ends_before_it_is_applied_leaves_nothing(script):
    cluster = script()
    started = lead(cluster, "n2")
    cluster.hold("n2-fsm")
    cluster.elect("n2", "n3")
    cluster.elect("n3", "n1")
    assert not cluster["n2"]._node.context.fsm.waits.awaited
    cluster.release("n2-fsm")
    assert not started


def test_polling_an_idle_leader_accumulates_nothing(script):
    raft = script()["n1"]
    next(raft.leaderships())
    assert not raft._node.context.fsm.waits.awaited


def test_read_waits_across_an_election(script):
    cluster = script()
    reads = [wait_for(cluster, id, "v1") for id in cluster.servers]
    cluster.elect("n2", "n3")
    cluster.write("n2")
    assert [read.result(0) for read in reads] == ["v1"] * 3


@pytest.mark.parametrize("id", ["n1", "n2"])
@pytest.mark.parametrize("obstacle", ["no quorum", "blocked state machine", "late first read"])
def test_timeout_includes_the_first_read(script, id, obstacle):
    cluster = script()
    if obstacle == "no quorum":
        cluster.partition([id])
    else:
        cluster.hold(f"{id}-fsm")
    read = cluster[id].read(lambda: False, 0.2, until=bool)
    cluster.run(0.15)
    if obstacle == "late first read":
        cluster.release(f"{id}-fsm")
    assert not read.done()
    assert isinstance(read.exception(0.1), ReadTimeoutError)


def test_each_of_many_waits_ends_at_its_timeout_or_at_the_shutdown(script):
    cluster = script(1)
    raft, endless, timed = cluster["n1"], [], {}
    for hundredths in Random(1).sample(range(20, 80), 60):  # The deadlines are pruned several times.
        timeout = hundredths / 100
        endless += raft.read(lambda: False, until=bool), raft.when_applied(1000)
        timed[cluster.now + timeout] = raft.when_applied(1000, timeout)
        raft.when_applied(raft.last_index + 1, timeout / 2)  # The write ends this wait, so it is pruned.
        cluster.write("n1")
    for deadline, wait in sorted(timed.items()):
        assert isinstance(wait.exception(deadline + 0.005 - cluster.now), TimeoutError)
    raft.shutdown().result(TIMEOUT)
    assert all(isinstance(wait.exception(0), RaftShutdownError) for wait in endless)


def send_a_snapshot_to_n3(cluster, leader):
    """Make two writes that reach n3 only as a snapshot."""
    cluster[leader]._state.log.limits = Limits(recent_entries=1, chunk_entries=0)
    cluster.hold(f"{leader}-repl-n3")
    cluster.network.reset(f"{leader}:7000", "n3:7000")
    cluster.settle()
    cluster.write(leader)
    cluster.write(leader)
    cluster[leader].snapshot().result(TIMEOUT)
    cluster.settle()
    cluster.finish()
    cluster.run_until(
        lambda: cluster["n3"].status().snapshot_index == cluster[leader].last_index, 5 * TIMEOUT
    )


def test_each_snapshot_without_a_later_entry_wakes_the_read(script):
    cluster = script(trailing_logs=0)
    first, second = wait_for(cluster, "n3", "v2"), wait_for(cluster, "n3", "v4")
    send_a_snapshot_to_n3(cluster, "n1")
    assert first.result(TIMEOUT) == "v2"
    cluster.elect("n2", "n3")  # n1 would now keep its log for n3.
    send_a_snapshot_to_n3(cluster, "n2")
    assert second.result(TIMEOUT) == "v4"


@pytest.mark.parametrize("id", ["n1", "n2"])
def test_restore_wakes_the_read_only_once_it_is_committed(script, id):
    cluster = script(5)
    for _ in range(2):  # The confirmation of one restore says nothing about the next.
        cluster.write("n1")
        read = wait_for(cluster, id, "backup")
        cluster.hold("n1-repl-n[345]")
        restore(cluster.servers["n1"])
        cluster.run_until(lambda: cluster.servers[id].fsm.data[KEY] == "backup", TIMEOUT / 2)
        cluster.settle()
        assert not read.done()
        cluster.finish()
        assert read.result(TIMEOUT) == "backup"


def defer_a_pass(cluster, value):
    """Return a slow read on n1 that has not seen the latest write, "v2", yet."""
    read = wait_for(cluster, "n1", value, seconds=0.01)
    cluster.scheduler.sleep(0.011)
    cluster.write("n1")
    cluster.scheduler.sleep(0.011)
    cluster.write("n1")
    assert not read.done()
    return read


def stage_a_restore(cluster, timeout):
    cluster.hold("n1-fsm")
    cluster["n1"].read(bool)  # The FSM thread handles this event while the restore is queued.
    cluster.settle()
    meta = SnapshotMeta("outside", 0, 1, Configuration(), 0, len(BACKUP))
    cluster["n1"].restore(meta, BytesIO(BACKUP), timeout=timeout)
    cluster.settle()
    cluster.hold("n1-snap")
    cluster.release("n1-fsm")
    cluster.scheduler.sleep(0.1)
    assert cluster.servers["n1"].fsm.data[KEY] == "backup"


def test_deferred_pass_needs_no_further_event(script):
    assert defer_a_pass(script(), "v2").result(0.1) == "v2"


def test_new_read_does_not_cancel_a_deferred_pass(script):
    cluster = script()
    read = defer_a_pass(cluster, "v2")
    wait_for(cluster, "n1", "never")
    assert read.result(0.1) == "v2"


def test_deferred_pass_runs_after_a_restore_is_rolled_back(script):
    cluster = script()
    exposed, read = wait_for(cluster, "n1", "backup"), defer_a_pass(cluster, "v2")
    stage_a_restore(cluster, 0.01)
    assert not read.done()
    cluster.finish()
    assert read.result(0.1) == "v2"
    assert not exposed.done()


def test_deferred_pass_does_not_see_a_restore_that_a_shutdown_leaves_staged(script):
    cluster = script()
    read = defer_a_pass(cluster, "backup")
    stage_a_restore(cluster, None)
    cluster.hold("n1-read")
    cluster["n1"].shutdown()
    cluster.settle()
    cluster.release("n1-snap")
    cluster.scheduler.sleep(0.1)
    cluster.release("n1-read")
    assert isinstance(read.exception(TIMEOUT), RaftShutdownError)


def watch(cluster, id, seconds):
    read = cluster[id].read(lambda fsm: fsm.data.get(KEY), seconds, until=lambda value: value != "v0")
    cluster.settle()
    return read


@pytest.mark.parametrize("id", ["n1", "n2"])
@pytest.mark.parametrize("seconds", [TIMEOUT / 2, 5 * TIMEOUT])
def test_timeout_on_a_healthy_member_confirms_that_the_condition_is_false(script, id, seconds):
    cluster = script()
    read = watch(cluster, id, seconds)
    cluster.run(seconds - 0.01)
    assert not read.done()
    assert type(read.exception(0.02)) is ConditionTimeoutError


@pytest.mark.parametrize("id", ["n1", "n2"])
@pytest.mark.parametrize("obstacle", ["partition", "stuck state machine"])
def test_timeout_on_a_member_that_may_have_missed_a_change_says_so(script, id, obstacle):
    cluster = script()
    read = watch(cluster, id, 5 * TIMEOUT)
    cluster.run(3.9 * TIMEOUT)
    cluster.partition([id]) if obstacle == "partition" else cluster.hold(f"{id}-fsm")
    cluster.run(1.09 * TIMEOUT)
    assert not read.done()
    error = read.exception(0.02)
    assert type(error) is ReadTimeoutError and "may have missed a change" in str(error)


def test_change_after_the_confirmation_still_ends_the_wait(script):
    cluster = script()
    read = watch(cluster, "n2", 5 * TIMEOUT)
    cluster.run(4.5 * TIMEOUT)
    cluster.write("n1")
    assert read.result(TIMEOUT) == "v1"
