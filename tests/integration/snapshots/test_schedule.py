"""Tests for when snapshots are taken: by entry count, by bytes, after startup and on repeated requests."""

import logging
from dataclasses import replace

import pytest

from pyraft import FSM, NothingNewToSnapshotError, Raft
from pyraft.runtime.threads import ThreadRuntime
from pyraft.snapshots import FileSnapshotStore, InmemSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Cluster, Recorder, config, eventually


class Document(FSM):
    """An FSM that keeps only the last command."""

    def __init__(self):
        self.text = b""

    def apply(self, log):
        self.text = log.data

    def snapshot(self):
        return self.text or b"-"

    def restore(self, source):
        self.text = source.read()


def open_alone(directory, fsm=Document, **settings):
    return Raft.open(
        directory,
        id="n1",
        fsm=fsm(),
        bootstrap={"n1": "n1.test:1"},
        transport=InmemTransport(InmemNetwork(), "n1.test:1"),
        config=config(SINGLE_SERVER_TIMEOUT, **settings),
    )


def write(raft, count, size=10):
    raft.wait_for_leader(WAIT_TIMEOUT)
    for _ in range(count):
        last = raft.apply(bytes(size))
    last.result(WAIT_TIMEOUT)


# -- requests when nothing has changed --


def back_up(raft):
    """Take a snapshot and return its metadata and contents, as a nightly backup job would."""
    taken = raft.snapshot()
    meta = taken.result(WAIT_TIMEOUT)
    with taken.open() as state:
        return meta, state.read()


def test_snapshot_without_new_commands_returns_previous_snapshot(tmp_path):
    with open_alone(tmp_path, Recorder) as raft:
        write(raft, 3)
        first = back_up(raft)
        assert back_up(raft) == back_up(raft) == first
    with open_alone(tmp_path, Recorder) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.barrier().result(WAIT_TIMEOUT)  # each term starts with a no-op entry
        meta, state = back_up(raft)
        assert (state, meta.index > first[0].index) == (first[1], True)
        assert back_up(raft) == (meta, state)


def test_follower_and_nonvoter_return_snapshot_on_repeated_request():
    with Cluster(settings=config(), make_snapshots=InmemSnapshotStore) as cluster:
        cluster.start().write(3)
        leader = cluster.leader()
        nonvoter = cluster.join("n9")
        leader.raft.add_nonvoter("n9", nonvoter.address).result(WAIT_TIMEOUT)
        last = leader.raft.barrier().result(WAIT_TIMEOUT)
        for member in (*cluster.followers(leader), nonvoter):
            member.raft.wait_applied(last, WAIT_TIMEOUT)
            found = back_up(member.raft)
            assert found[1].count(b"\n") == 2
            assert back_up(member.raft) == found


def test_unreadable_newest_snapshot_is_taken_again(tmp_path):
    with open_alone(tmp_path, Recorder) as raft:
        write(raft, 3)
        meta, state = back_up(raft)
        file = tmp_path / "snapshots" / meta.id / "state.bin"
        file.write_bytes(state[:-1])

        again, same = back_up(raft)

        assert (again.index, same) == (meta.index, state)


def test_server_without_state_has_nothing_to_snapshot():
    with Cluster(["n1"], settings=config(), make_snapshots=InmemSnapshotStore) as cluster:
        raft = cluster.join("n2").raft

        assert isinstance(raft.snapshot().exception(WAIT_TIMEOUT), NothingNewToSnapshotError)


# -- automatic snapshots --


def test_few_large_commands_trigger_snapshot_and_compaction(tmp_path):
    with open_alone(tmp_path, snapshot_bytes=1_000_000, trailing_bytes=500_000) as raft:
        write(raft, 40, 100_000)

        eventually(lambda: raft.status().first_index > 25, "the log is compacted")
        status = raft.status()
        assert status.last_index - status.first_index < 20


def test_small_commands_are_retained_up_to_trailing_logs(tmp_path):
    with open_alone(tmp_path, trailing_logs=100) as raft:
        write(raft, 300)
        raft.snapshot().result(WAIT_TIMEOUT)

        eventually(lambda: raft.status().first_index > 1, "the log is compacted")
        assert raft.status().last_index - raft.status().first_index == 99


def test_trailing_bytes_applies_after_restart(tmp_path):
    with open_alone(tmp_path) as raft:
        write(raft, 20, 100_000)
    with open_alone(tmp_path, trailing_bytes=500_000) as raft:
        write(raft, 1)
        raft.snapshot().result(WAIT_TIMEOUT)

        eventually(lambda: raft.status().first_index > 14, "the log is compacted")
        assert raft.status().last_index - raft.status().first_index >= 4


@pytest.mark.parametrize(("count", "size"), [(60, 10), (5, 100_000)], ids=["many", "large"])
def test_short_lived_process_still_takes_snapshots(tmp_path, count, size):
    """With cron jobs or crash loops, every run ends long before ``snapshot_interval`` elapses."""
    settings = {"snapshot_threshold": 100, "snapshot_bytes": 900_000, "trailing_logs": 0}
    for is_second in (False, True):
        with open_alone(tmp_path, **settings) as raft:
            write(raft, count, size)
            assert is_second or raft.status().snapshot_index == 0  # the second run may already take one

    with open_alone(tmp_path, **settings) as raft:
        eventually(lambda: raft.status().snapshot_index > count, "a snapshot is taken at startup")


def test_compaction_missed_by_killed_process_happens_on_restart(tmp_path):
    with open_alone(tmp_path, trailing_logs=10_000) as raft:
        write(raft, 50)
        raft.snapshot().result(WAIT_TIMEOUT)
        assert raft.status().first_index == 1

    with open_alone(tmp_path, trailing_logs=10) as raft:
        eventually(lambda: raft.status().first_index > 30, "the log is compacted")


def test_large_state_is_not_rewritten_for_small_changes(tmp_path):
    class Large(Document):
        def snapshot(self):
            return bytes(5_000_000)

    with open_alone(tmp_path, Large, snapshot_bytes=100_000) as raft:
        write(raft, 20, 50_000)
        first = eventually(lambda: raft.status().snapshot_index, "the first snapshot is taken")
        write(raft, 20, 50_000)

        assert raft.status().snapshot_index == first
        assert raft.metrics()["snapshot_seconds_count"] == 1


# -- low disk space --


class SmallDisk(ThreadRuntime):
    """A runtime that reports a 100 MB disk."""

    free = 50_000_000

    def disk_room(self, directory):
        return self.free, 100_000_000


def test_nearly_full_disk_warns_once_until_space_is_freed(tmp_path, caplog):
    caplog.set_level(logging.INFO, "pyraft")
    runtime, snapshots = SmallDisk(), FileSnapshotStore(tmp_path)

    def logged_levels(text):
        return [record.levelname for record in caplog.records if text in record.getMessage()]

    with Cluster(
        ["n1"],
        settings=config(SINGLE_SERVER_TIMEOUT, snapshot_interval=0.005),
        make_snapshots=lambda: snapshots,
    ) as made:
        made._from_parts = lambda member, transport: _with(runtime, made, member, transport)
        made.start()
        assert logged_levels("nearly full") == []
        runtime.free = 4_000_000
        eventually(lambda: logged_levels("nearly full"), "the warning is logged")
        runtime.free = 5_500_000  # not yet enough to clear the warning
        runtime.free = 50_000_000
        eventually(lambda: logged_levels("has enough space again"), "the recovery is logged")

    assert logged_levels("nearly full") == ["WARNING"]
    assert logged_levels("has enough space again") == ["INFO"]


def _with(runtime, cluster, member, transport):
    raft = Cluster._from_parts(cluster, member, transport)
    raft.shutdown().result(WAIT_TIMEOUT)
    settings = replace(cluster.settings, local_id=member.id)
    transport = InmemTransport(InmemNetwork(), member.address)
    return Raft(
        settings, Recorder(), member.store, member.store, member.snapshots, transport, runtime=runtime
    )
