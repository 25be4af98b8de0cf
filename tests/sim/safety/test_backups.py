"""A new leader's backup waits for the entries of earlier terms."""

import io

import pytest

from pyraft import NothingNewToSnapshotError, RaftShutdownError, SnapshotFailedError
from tests.support.write_scripts import WriteScript, entries_from, votes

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
    backup.result(30)
    with backup.open() as state:
        return state.read().splitlines()


@pytest.mark.parametrize("delay", [0.0, 3.0], ids=["quick", "slow but progressing"])
def test_the_backup_waits_without_an_entry_and_without_blocking_snapshots(new_leader, caplog, delay):
    script, n1, rule = new_leader
    n1.fsm_delay, last = delay, n1.raft.last_index
    backup = n1.raft.backup(io.BytesIO())
    assert n1.raft.snapshot().result(0.5).index == 2
    script.run(0.5)
    assert not backup.done()
    script.release(rule)

    assert commands_in(backup) == COMMANDS
    assert n1.raft.last_index == last
    assert "may lack" not in caplog.text
    script.until(lambda: not n1.raft._node.backups._in_progress)


def test_the_backup_proceeds_with_a_warning_if_nothing_is_applied(new_leader, caplog):
    script, n1, _ = new_leader
    backup = n1.raft.backup(io.BytesIO())
    script.run(4.8)
    assert not backup.done()
    assert backup.result(0.5).index == 2
    assert "may lack acknowledged writes: progress stopped" in caplog.text


def test_the_backup_proceeds_with_a_warning_if_the_leadership_ends(new_leader, caplog):
    script, n1, _ = new_leader
    backup = n1.raft.backup(io.BytesIO())
    script.intercept("lose request", votes)
    script.campaign(script.servers["n2"])
    backup.result(4)
    assert "may lack acknowledged writes: the leadership ended" in caplog.text


def test_a_shutdown_fails_a_waiting_backup(new_leader, caplog):
    script, n1, _ = new_leader
    backup = n1.raft.backup(file := io.BytesIO())
    script.stop(n1)
    assert isinstance(backup.exception(0), RaftShutdownError)
    assert not file.getvalue()
    assert "may lack" not in caplog.text


@pytest.mark.parametrize("is_waiting", [True, False])
def test_a_backup_fails_if_its_thread_cannot_start(new_leader, monkeypatch, is_waiting):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    script, n1, rule = new_leader
    if not is_waiting:
        script.release(rule)
    monkeypatch.setattr(n1.raft._runtime, "spawn", refuse)
    with pytest.raises(SnapshotFailedError, match="can't start new thread"):
        n1.raft.backup(io.BytesIO()).result(1)


def test_having_nothing_to_snapshot_is_not_a_problem():
    with WriteScript() as (script, *_):
        empty = script.add_server().raft
        assert isinstance(empty.snapshot().exception(1), NothingNewToSnapshotError)
        assert "snapshot" not in " ".join(empty.status().problems)
