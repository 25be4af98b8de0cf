"""A backup has every acknowledged write, or fails."""

import io

import pytest

from pyraft import NothingNewToSnapshotError, RaftShutdownError, ReadTimeoutError, SnapshotFailedError
from pyraft.messages import ReadIndexRequest
from tests.support.write_scripts import WriteScript, entries_from

COMMANDS = [b"a", b"b", b"c", b"d"]


@pytest.fixture
def new_leader():
    """A leader that has acknowledged ``COMMANDS`` before a restart, and the rule that keeps it from committing."""
    with WriteScript(restore_committed_logs=False, max_append_entries=1) as (script, n1, _, _):
        n1.raft.snapshot().result(1)
        script.write(n1, *COMMANDS).result(0)
        rule = script.intercept("hold request", entries_from(n1.raft.last_index + 1))
        script.restart(n1)
        script.elect(n1)
        assert not n1.fsm.commands
        yield script, n1, rule


def commands_in(backup):
    backup.result(40)
    with backup.open() as state:
        return state.read().splitlines()


@pytest.mark.parametrize("delay", [0.0, 6.0], ids=["quick", "slow but progressing"])
def test_the_backup_waits_without_an_entry_and_without_blocking_snapshots(new_leader, delay):
    script, n1, rule = new_leader
    n1.fsm_delay, last = delay, n1.raft.last_index
    backup = n1.raft.backup(io.BytesIO())
    assert n1.raft.snapshot().result(0.5).index == 2
    script.run(0.5)
    assert not backup.done()
    script.release(rule)

    assert commands_in(backup) == COMMANDS
    assert delay or n1.raft.last_index == last  # A leader that is this slow gives way to another.
    script.until(lambda: not n1.raft._node.backups._in_progress)


def test_a_backup_without_a_read_index_fails_and_names_the_way_out(new_leader):
    script, n1, _ = new_leader
    backup = n1.raft.backup(file := io.BytesIO())
    script.run(14.5)
    assert not backup.done()
    with pytest.raises(ReadTimeoutError, match="allow_stale=True"):
        backup.result(1)
    assert not file.getvalue()
    assert n1.raft.backup(file, allow_stale=True).result(1).index == 2


def test_a_backup_does_not_wait_forever_for_a_state_machine_that_hangs():
    with WriteScript() as (script, n1, n2, _):
        n2.fsm_delay = 100.0
        script.write(n1, b"a")
        script.run(0.5)
        backup = n2.raft.backup(io.BytesIO())
        script.run(31)
        assert isinstance(backup.exception(0), ReadTimeoutError)


def test_a_follower_that_only_receives_entries_does_not_wait_forever():
    with WriteScript() as (script, n1, n2, _):
        script.intercept("lose request", lambda request: isinstance(request, ReadIndexRequest))
        backup = n2.raft.backup(io.BytesIO())
        for _ in range(4):
            script.write(n1, b"a")
            script.run(4)
        assert isinstance(backup.exception(0), ReadTimeoutError)


def test_a_shutdown_fails_a_waiting_backup(new_leader):
    script, n1, _ = new_leader
    backup = n1.raft.backup(file := io.BytesIO())
    script.stop(n1)
    assert isinstance(backup.exception(0), RaftShutdownError)
    assert "allow_stale" not in str(backup.exception(0))
    assert not file.getvalue()


def test_a_backup_fails_if_its_thread_cannot_start(new_leader, monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    script, n1, rule = new_leader
    script.release(rule)
    monkeypatch.setattr(n1.raft._runtime, "spawn", refuse)
    with pytest.raises(SnapshotFailedError, match="can't start new thread"):
        n1.raft.backup(io.BytesIO()).result(1)


def test_having_nothing_to_snapshot_is_not_a_problem():
    with WriteScript() as (script, *_):
        empty = script.add_server().raft
        assert isinstance(empty.snapshot().exception(1), NothingNewToSnapshotError)
        assert "snapshot" not in " ".join(empty.status().problems)
