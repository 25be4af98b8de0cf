"""A snapshot is requested, received or replaced right after another one."""

from tests.support.simulated_restores import hold
from tests.support.write_scripts import WriteScript, entries_from


def test_request_that_arrives_during_a_snapshot_is_served_next():
    with WriteScript() as (script, n1, *_):
        script.write(n1, b"a")
        hold(script, n1, "-fsm")
        first = n1.raft.snapshot()
        script.write(n1, b"b")
        second = n1.raft.snapshot()
        script.run(0.1)

        script.scheduler.unhold("-fsm")

        assert first.result(1).index <= second.result(1).index == 4


def test_new_leader_replaces_the_snapshot_that_it_has_just_installed():
    """It cannot commit an entry before a peer has the replacement, so the position is the installed one."""
    with WriteScript(5, trailing_logs=0) as (script, n1, n2, n3, _, n5):
        script.crash(n2)
        script.crash(n3)
        script.restart(n1)
        script.elect(n1)
        script.write(n1, b"a")
        index = n1.raft.snapshot().result(1).index
        script.restart(n2)
        script.until(lambda: n2.raft.applied_index == index)
        assert n2.disk.corrupt_snapshot()
        script.crash(n1)
        script.crash(n5)
        script.restart(n3)

        script.elect(n2)

        script.until(lambda: n3.fsm.commands == [b"a"])
        assert n3.disk.snapshots[0].meta.term == 3


def test_server_that_crashes_between_storing_and_installing_a_snapshot_discards_its_diverged_log():
    with WriteScript() as (script, n1, n2, _):
        script.isolate(n1)
        script.write(n1, b"stale 1", b"stale 2", b"stale 3")
        script.elect(n2)
        script.write(n2, b"a")
        lost = script.intercept("lose request", entries_from(3), dst=n1)
        script.isolate()
        script.until(lambda: n1.raft.term == 3)
        script.crash(n1)
        script.release(lost)
        n2.raft.snapshot().result(1)
        n1.disk.keep_snapshot(n2.disk.snapshots[0])

        script.restart(n1)

        assert n1.raft.last_index == 4 and not n1.raft._state.log._store.last_index()
        script.write(n2, b"b")
        assert script.finish() == [b"a", b"b"]


def test_restart_compacts_the_log_if_the_server_crashed_right_after_a_snapshot():
    with WriteScript(trailing_logs=0) as (script, n1, n2, _):
        script.write(n1, b"a")
        script.until(lambda: n2.fsm.commands)
        n1.raft.snapshot().result(1)
        script.crash(n2)
        n2.disk.keep_snapshot(n1.disk.snapshots[0])

        script.restart(n2)

        script.until(lambda: n2.raft._state.log.first_index not in (1, 2, 3), 1)
