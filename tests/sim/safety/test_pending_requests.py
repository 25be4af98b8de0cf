"""Every request to a leader gets an outcome, wherever it waits and however the wait ends.

Each function in ``WAITS`` leaves requests at one step on n1, and returns their futures.
"""

from dataclasses import replace
from io import BytesIO

import pytest

from pyraft import Configuration
from pyraft.errors import (
    AbortedByRestoreError,
    ConfigError,
    EnqueueTimeoutError,
    NotLeaderError,
    QuorumLossError,
    RaftShutdownError,
)
from pyraft.snapshots import SnapshotMeta
from tests.support.write_scripts import MOMENT, WriteScript, appends, entries_from, votes

TIMEOUT = 20.0  # of a WriteScript's timers
BACKUP = SnapshotMeta("outside", 0, 1, Configuration(), 0, len(b"backup"))


def hold(script, thread):
    script.scheduler.hold("thread", lambda task: task.name.endswith(thread))


def restore(server):
    return server.raft.restore(BACKUP, BytesIO(b"backup"))


def for_a_commit(script, n1, n2):
    script.intercept("hold request", entries_from(3), src=n1)
    return [n1.raft.apply(b"a"), n1.raft.barrier(), n1.raft.demote_voter("n3", force=True)]


def for_a_quorum_probe(script, n1, n2):
    script.intercept("hold response", appends, src=n1)
    return [n1.raft.demote_voter("n3"), n1.raft.verify_leader()]


def for_an_address_check(script, n1, n2):
    hold(script, "look-n3")
    return [n1.raft.add_voter("n3", n2.address + "0")]


def for_a_catch_up(script, n1, n2):
    n4 = script.add_server()
    script.intercept("hold request", appends, dst=n4)
    return [n1.raft.add_voter(n4.id, n4.address)]


def for_a_restore(script, n1, n2):
    hold(script, "n1-fsm")
    restored = restore(n1)
    script.run(MOMENT)
    return [restored, n1.raft.apply(b"a"), n2.raft.apply(b"b", forward=True), n1.raft.read_index()]


def for_a_forwarded_command(script, n1, n2):
    script.intercept("hold request", entries_from(3), src=n1)
    forwarded = n2.raft.apply(b"a", forward=True)
    script.run(MOMENT)
    return [forwarded, restore(n1)]


WAITS = (
    for_a_commit,
    for_a_quorum_probe,
    for_an_address_check,
    for_a_catch_up,
    for_a_restore,
    for_a_forwarded_command,
)


@pytest.mark.parametrize("end", ["progress", "step-down", "shutdown", "failed write"])
@pytest.mark.parametrize("wait", WAITS)
def test_a_waiting_request_and_the_change_behind_it_get_an_outcome(wait, end):
    with WriteScript() as (script, n1, n2, _):
        futures = wait(script, n1, n2)
        script.run(MOMENT)
        futures.append(n1.raft.add_voter(n2.id, n2.address))
        script.run(MOMENT)
        assert not any(future.done() for future in futures)

        if end == "step-down":
            script.elect(n2)
        elif end == "shutdown":
            n1.raft.shutdown()
        elif end == "failed write":
            n1.disk.is_full = True
        script.run(MOMENT)
        script.scheduler.unhold("thread")
        script.release_all()
        script.run(5 * MOMENT)
        if not script.current_leader() and not all(future.done() for future in futures):
            script.elect(n2)

        script.until(lambda: all(future.done() for future in futures), TIMEOUT / 4)
        if end == "progress":
            assert [future.exception() for future in futures] == [None] * len(futures)


@pytest.mark.parametrize(
    ("obstacle", "error"),
    [
        ("lost quorum", QuorumLossError),
        ("another server at a member's address", ConfigError),
        ("another server at a new address", EnqueueTimeoutError),
        ("silent server", EnqueueTimeoutError),
    ],
)
def test_a_rejected_change_fails_and_lets_the_next_one_proceed(obstacle, error):
    with WriteScript() as (script, n1, n2, n3):
        n4 = script.add_server()
        if obstacle == "lost quorum":
            script.crash(n3)
            rejected = n1.raft.remove_server(n2.id)
        elif obstacle == "silent server":
            script.crash(n4)
            rejected = n1.raft.add_voter(n4.id, n4.address, timeout=1)
        else:
            rejected = n1.raft.add_nonvoter(n3.id if "member" in obstacle else "n5", n4.address)
        following = n1.raft.demote_voter(n3.id)

        assert isinstance(rejected.exception(2 * TIMEOUT), error)
        following.result(1)
        assert [voter.id for voter in n1.raft.status().configuration.voters] == ["n1", "n2"]


def test_each_new_address_of_a_member_is_checked():
    with WriteScript() as (script, n1, _, n3):
        n1.raft.add_voter(n3.id, n3.address + "0").result(TIMEOUT)
        assert isinstance(n1.raft.add_voter(n3.id, script.add_server().address).exception(1), ConfigError)


def test_a_late_address_check_does_not_revive_a_failed_change():
    with WriteScript() as (script, n1, n2, n3):
        [moved] = for_an_address_check(script, n1, n2)
        script.run(MOMENT)
        script.elect(n2)
        script.elect(n1)
        assert isinstance(moved.exception(0), NotLeaderError)
        script.scheduler.unhold("thread")
        script.run(TIMEOUT)
        assert n1.raft.status().configuration.find(n3.id).address == n3.address


def test_a_step_down_fails_a_restore_whose_snapshot_is_still_loading():
    with WriteScript() as (script, n1, n2, _):
        restored, *_ = for_a_restore(script, n1, n2)
        script.elect(n2)
        assert isinstance(restored.exception(1), NotLeaderError)


def test_a_restore_that_times_out_releases_the_commands_behind_it():
    with WriteScript() as (script, n1, _, _):
        stalled = BytesIO()
        stalled.read = lambda size: script.scheduler.sleep(TIMEOUT)
        restored = n1.raft.restore(BACKUP, stalled, timeout=1)
        script.run(MOMENT)
        written = script.write(n1, b"a")
        assert not written.done() and isinstance(restored.exception(2), EnqueueTimeoutError)
        assert written.result(1) == 1


def test_a_former_leader_with_lease_reads_votes_again():
    with WriteScript(2, timeout=0.5, lease_reads=True) as (script, n1, n2):
        script.isolate(n1)
        script.until(lambda: not script.current_leader())
        script.intercept("lose request", votes, src=n1)
        script.isolate()
        assert script.submit(n2, b"a", forward=True).result(10) == 1


def test_a_change_whose_probe_ends_during_a_restore_is_appended_after_it():
    with WriteScript() as (script, n1, n2, _):
        changed, _ = for_a_quorum_probe(script, n1, n2)
        restored, *_ = for_a_restore(script, n1, n2)
        script.release_all()
        assert not changed.done()

        script.scheduler.unhold("thread")
        restored.result(5)
        changed.result(5)
        assert not n1.raft.status().configuration.is_voter("n3")


@pytest.mark.parametrize("timeout", [1, 100, None])
@pytest.mark.parametrize("call", ["add_nonvoter", "add_voter"])
@pytest.mark.parametrize("backup_index", [0, 50])
def test_no_change_takes_the_index_of_a_restore_or_is_undone_by_it(backup_index, call, timeout):
    with WriteScript(timeout=2, catch_up_rounds=0) as (script, n1, n2, n3):
        script.crash(n4 := script.add_server())
        added = getattr(n1.raft, call)(n4.id, n4.address, timeout=timeout)
        script.run(MOMENT)
        hold(script, "n1-fsm")
        restored = n1.raft.restore(replace(BACKUP, index=backup_index), BytesIO(b"backup"))
        script.run(3)
        assert script.scheduler.steps < 10_000, "the leader's loop spins"
        script.scheduler.unhold("thread")

        restored.result(5)
        is_added = added.exception(5) is None
        script.run(1)
        for server in n1, n2, n3:
            assert server.fsm.commands == [b"backup"]
            assert (server.raft.status().configuration.find(n4.id) is not None) == is_added
        assert is_added == (timeout != 1)


def test_a_silent_non_voter_is_added_when_its_timeout_ends():
    with WriteScript() as (script, n1, _, _):
        script.crash(n4 := script.add_server())
        n1.raft.add_nonvoter(n4.id, n4.address, timeout=1).result(2)


def test_a_restore_fails_the_commands_in_flight_and_a_transfer_and_keeps_later_commands():
    with WriteScript() as (script, n1, n2, _):
        script.intercept("hold request", entries_from(3))
        earlier = script.write(n1, b"earlier")
        later = for_a_restore(script, n1, n2)
        assert isinstance(n1.raft.leadership_transfer().exception(1), ConfigError)

        script.scheduler.unhold("thread")
        assert isinstance(earlier.exception(1), AbortedByRestoreError)
        script.release_all()
        assert [future.exception(5) for future in later] == [None] * len(later)
        assert sorted(n1.fsm.commands) == [b"a", b"b", b"backup"]


@pytest.mark.parametrize("is_stuck", [False, True])
def test_a_shutdown_ends_every_wait_for_the_state_machine(is_stuck):
    def wait_on_a_thread():
        with pytest.raises(RaftShutdownError):
            n1.raft.wait_applied(100)

    with WriteScript(1) as (script, n1):
        hold(script, "n1-fsm")
        futures = [script.write(n1, b"a"), n1.raft.when_applied(100), n1.raft.read_index()]
        futures += [n1.raft.snapshot(), n1.raft.accept_replay()]
        waiter = script.scheduler.spawn("waiter", wait_on_a_thread, n1.group)
        script.run(MOMENT)

        n1.raft.shutdown(1)
        script.run(MOMENT)
        if not is_stuck:
            script.scheduler.unhold("thread")
        script.until(lambda: waiter.ended and all(future.done() for future in futures))
        assert all(isinstance(future.exception(), RaftShutdownError) for future in futures)


@pytest.mark.parametrize("limit", [{"max_uncommitted_entries": 2}, {"max_append_entries": 1}])
@pytest.mark.parametrize("origin", ["leader", "followers"])
def test_commands_that_a_limit_holds_back_need_no_further_request(origin, limit):
    with WriteScript(**limit) as (script, n1, *followers):
        script.slow_disk(n1, MOMENT)
        senders = [n1] if origin == "leader" else followers
        futures = [script.submit(n1, b"first")]
        script.run(MOMENT / 2)
        futures += [script.submit(each, b"a", forward=each is not n1) for each in senders * 3]

        assert sorted(future.result(2) for future in futures) == list(range(1, len(futures) + 1))
