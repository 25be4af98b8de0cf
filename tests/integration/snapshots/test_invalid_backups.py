"""Tests that ``Raft.restore`` changes nothing, and the leader continues, if the FSM cannot read the backup."""

import io
import json

import pytest

from pyraft import FSM, Configuration, FSMFailedError, FSMSnapshot, Raft, SnapshotFailedError
from pyraft.snapshots import FileSnapshotStore, InmemSnapshotStore, SnapshotMeta, SnapshotSink
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Cluster, config, eventually


class Jobs(FSM):
    """An FSM that restores key by key, so it detects an invalid backup only after discarding the old state."""

    version = 2

    def __init__(self):
        self.jobs = {}

    def apply(self, log):
        self.jobs.update(json.loads(log.data))
        return dict(self.jobs)

    def snapshot(self):
        return json.dumps([self.version, *self.jobs.items()]).encode()

    def restore(self, source):
        self.jobs.clear()
        version, *items = json.loads(source.read())
        for key, value in items:
            self.jobs[key] = value
        if version != self.version:
            raise ValueError(f"a state of version {version}")


class Captured(FSMSnapshot):
    def __init__(self, data):
        self.data, self.released = data, 0

    def persist(self, sink):
        for start in range(0, len(self.data), 5):
            sink.write(self.data[start : start + 5])

    def release(self):
        self.released += 1


class LargeJobs(Jobs):
    """An FSM that writes its snapshot in small chunks."""

    def __init__(self):
        super().__init__()
        self.captured = []

    def snapshot(self):
        self.captured.append(Captured(super().snapshot()))
        return self.captured[-1]


VALID = json.dumps([2, ["backup", "of yesterday"], ["more", 1]]).encode()
INVALID = {
    "garbage": b"garbage",
    "empty": b"",
    "cut off": VALID[:-3],
    "of another version": VALID.replace(b"2", b"1", 1),
    "of another program": b'{"colour": "blue"}',
    "wrong half-way": b'[2, ["a", 1], ["b"]]',
}


def restore(raft, state):
    meta = SnapshotMeta("outside", 0, 0, Configuration(), 0, len(state))
    return raft.restore(meta, io.BytesIO(state)).exception(WAIT_TIMEOUT)


def put(raft, **jobs):
    return raft.apply(json.dumps(jobs).encode()).result(WAIT_TIMEOUT)


@pytest.mark.parametrize("state", INVALID.values(), ids=INVALID)
def test_backup_that_fsm_cannot_read_changes_nothing(tmp_path, state):
    def open_server(jobs):
        transport = InmemTransport(InmemNetwork(), "n1.test:1")
        settings = config(SINGLE_SERVER_TIMEOUT)
        return Raft.open(
            tmp_path, id="n1", fsm=jobs, transport=transport, bootstrap={"n1": "n1.test:1"}, config=settings
        )

    with open_server(Jobs()) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        put(raft, old=1)

        error = restore(raft, state)

        assert isinstance(error, SnapshotFailedError)
        assert "Nothing was changed" in str(error)
        assert put(raft, new=2) == {"old": 1, "new": 2}
    after = Jobs()
    with open_server(after) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.barrier().result(WAIT_TIMEOUT)
        assert after.jobs == {"old": 1, "new": 2}


@pytest.mark.parametrize("make", [InmemSnapshotStore, None], ids=["memory", "files"])
@pytest.mark.parametrize("jobs", [Jobs, LargeJobs])
def test_repeated_invalid_restores_do_not_cost_quorum(tmp_path, make, jobs):
    stores = iter(range(9))
    make = make or (lambda: FileSnapshotStore(tmp_path / str(next(stores))))
    with Cluster(fsm=jobs, make_snapshots=make) as cluster:
        leader = cluster.start().leader()
        put(leader.raft, old=1)
        for _ in range(3):
            assert isinstance(restore(leader.raft, INVALID["wrong half-way"]), SnapshotFailedError)
            assert leader.fsm.jobs == {"old": 1}
            assert cluster.leader() is leader
        assert [member.snapshots.list() for member in cluster.members.values()] == [[], [], []]

        assert restore(leader.raft, VALID) is None

        put(leader.raft, new=2)
        wanted = {"backup": "of yesterday", "more": 1, "new": 2}
        for member in cluster.members.values():
            eventually(lambda m=member: m.fsm.jobs == wanted, "all servers have the restored state")
        if jobs is LargeJobs:
            assert {captured.released for captured in leader.fsm.captured} == {1}


class PlainSink(SnapshotSink):
    """A custom sink with only the original interface, which cannot read back what it is writing."""

    def __init__(self, sink):
        self._sink = sink

    @property
    def id(self):
        return self._sink.id

    def write(self, data):
        return self._sink.write(data)

    def close(self):
        self._sink.close()

    def cancel(self):
        self._sink.cancel()


class PlainStore(InmemSnapshotStore):
    def create(self, *args):
        return PlainSink(super().create(*args))


def test_invalid_backup_is_rolled_back_with_basic_custom_store():
    with Cluster(
        ["n1"], settings=config(SINGLE_SERVER_TIMEOUT), fsm=LargeJobs, make_snapshots=PlainStore
    ) as cluster:
        leader = cluster.start().leader()
        put(leader.raft, old=1)

        assert isinstance(restore(leader.raft, INVALID["cut off"]), SnapshotFailedError)
        assert leader.fsm.jobs == {"old": 1}
        assert restore(leader.raft, VALID) is None
        assert leader.fsm.jobs == {"backup": "of yesterday", "more": 1}


def test_fsm_that_cannot_snapshot_can_restore_valid_backup():
    """A broken FSM may be the reason for the restore. An invalid backup is then undone only by a restart."""

    class Broken(Jobs):
        def snapshot(self):
            raise KeyError("nonsense was written")

    with Cluster(
        ["n1"], settings=config(SINGLE_SERVER_TIMEOUT), fsm=Broken, make_snapshots=InmemSnapshotStore
    ) as cluster:
        leader = cluster.start().leader()
        put(leader.raft, old=1)
        assert restore(leader.raft, VALID) is None
        put(leader.raft, new=2)

        assert isinstance(restore(leader.raft, b"garbage"), FSMFailedError)
        assert leader.raft.wait_stopped(WAIT_TIMEOUT)
        cluster.start()
        eventually(lambda: cluster.leader().fsm.jobs.get("new"), "the state is recovered")


def test_in_flight_commands_are_applied_to_old_state():
    with Cluster(
        ["n1"], settings=config(SINGLE_SERVER_TIMEOUT), fsm=Jobs, make_snapshots=InmemSnapshotStore
    ) as cluster:
        leader = cluster.start().leader()
        futures = [leader.raft.apply(json.dumps({f"k{number}": number}).encode()) for number in range(300)]

        error = restore(leader.raft, b"garbage")

        assert isinstance(error, SnapshotFailedError)
        for number, future in enumerate(futures):
            assert len(future.result(WAIT_TIMEOUT)) == number + 1
