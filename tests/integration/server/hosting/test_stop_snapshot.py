"""The snapshot that ``Server.stop`` takes, so that the next release has nothing to replay."""

import io
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import make_dataclass
from functools import partial

import pytest

from pyraft import FSM, FSMSnapshot, Log, RaftShutdownError, Replicated, command
from pyraft.core.state.log_sizes import LogSizes
from pyraft.logstore import InmemStore
from pyraft.server import Server
from pyraft.snapshots import FileSnapshotStore
from tests.support.clusters import EXPIRING_TIMEOUT, SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config, elect
from tests.support.http_clusters import agreed_leader, running
from tests.support.ports import free_addresses


class Count(FSM):
    last = 0

    def apply(self, log):
        self.last = log.index

    def snapshot(self):
        return b"%d" % self.last

    def restore(self, source):
        self.last = int(source.read())


class Written(FSMSnapshot):
    def __init__(self, action):
        self.action = action

    def persist(self, sink):
        self.action()
        sink.write(b"0")


def serve(home, fsm, id="n1", members=None, **settings):
    members = members or {id: free_addresses(1)[0]}
    options = {"address": members[id], "bootstrap": members, "config": config(**settings)}
    return Server(home / id, id=id, clients="127.0.0.1:0", fsm=fsm, **options)


def snapshots(directory):
    return [meta.index for meta in FileSnapshotStore(directory, read_only=True).list()]


def test_follower_includes_what_is_committed_and_applies_nothing_after_its_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr("pyraft.server.server._CATCH_UP_SECONDS", WAIT_TIMEOUT)
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        servers = [stack.enter_context(serve(tmp_path, Count(), id, members)) for id in members]
        leader = agreed_leader(servers)
        follower = next(server for server in servers if server is not leader)

        def write():
            for _ in range(10):
                leader.raft.apply(b"x").result(WAIT_TIMEOUT)

        follower.fsm.fsm.snapshot = lambda: Written(lambda: pool.submit(write).result())
        write()
        committed = leader.fsm.fsm.last
        follower.stop()
        monkeypatch.undo()  # The last server to stop has no quorum to catch up with.

        (index,) = snapshots(tmp_path / follower.raft.status().id)
        assert committed == follower.fsm.fsm.last <= index < leader.fsm.fsm.last


@pytest.mark.parametrize("fault", ["fails", "capture hangs", "persist hangs"])
def test_server_stops_without_a_snapshot_that_does_not_succeed(tmp_path, caplog, fault):
    fsm, released = Count(), threading.Event()
    faults = {"fails": lambda: 1 / 0, "capture hangs": released.wait}
    fsm.snapshot = faults.get(fault, lambda: Written(released.wait))
    try:
        with serve(tmp_path, fsm, shutdown_grace=EXPIRING_TIMEOUT) as server:
            agreed_leader([server]).raft.apply(b"x").result(WAIT_TIMEOUT)
            server.stop()
        assert caplog.text.count("stopping without a snapshot") == 1
        assert not snapshots(tmp_path / "n1")
    finally:
        released.set()


@pytest.mark.quick
@pytest.mark.parametrize("takes_snapshot", [True, False])
def test_stop_ends_the_scan_of_a_long_log(tmp_path, monkeypatch, takes_snapshot):
    def slow_read(first, last, max_bytes):
        scanning.set()
        released.wait(0.001)
        return [Log(first, 1)]

    def long_scan(self, size, first, read, is_stopping):
        scan(LogSizes(10**9), size, 1, slow_read, is_stopping)

    scanning, released, scan = threading.Event(), threading.Event(), LogSizes.scan_existing
    monkeypatch.setattr(LogSizes, "scan_existing", long_scan)
    try:
        with serve(tmp_path, Count()) as server:
            agreed_leader([server]).raft.apply(b"x").result(WAIT_TIMEOUT)
            assert scanning.wait(WAIT_TIMEOUT)
            if not takes_snapshot:
                server.raft.shutdown().result(WAIT_TIMEOUT)
        assert len(snapshots(tmp_path / "n1")) == takes_snapshot
    finally:
        released.set()


@pytest.mark.quick
@pytest.mark.parametrize("is_custom", [False, True])
@pytest.mark.parametrize("change", ["none", "deleted", "replaced"])
def test_last_snapshot_goes_only_into_the_servers_own_directory(
    tmp_path, monkeypatch, caplog, change, is_custom
):
    def server():
        (address,) = free_addresses(1)
        options = {"address": address, "bootstrap": {"n1": address}, "config": config(SINGLE_SERVER_TIMEOUT)}
        store = InmemStore() if is_custom else None
        return Server(path, id="n1", clients="127.0.0.1:0", fsm=Count(), log_store=store, **options)

    monkeypatch.setattr("pyraft.core.monitors.files.CHECK_INTERVAL", 3600)
    path = tmp_path / "n1"
    with server() as first:
        agreed_leader([first]).raft.apply(b"x").result(WAIT_TIMEOUT)
        if change != "none":
            shutil.rmtree(path)
        if change == "replaced":
            server().stop()
    assert path.exists() is (change != "deleted")
    assert len([*path.glob("snapshots/*")]) == (change == "none")

    shutil.rmtree(path, ignore_errors=True)
    first.stop()
    assert caplog.text.count("stopping without a snapshot") == (change != "none")


def start_restore(server, until):
    """Restore an earlier state, whose load lasts until the ``Raft`` method ``until`` is called.

    Returns the future, the backup's value, and the names of the steps of a stop that are called from then on.
    """
    raft, fsm, backup = server.raft, server.fsm.fsm, io.BytesIO()
    loading, released, steps = threading.Event(), threading.Event(), []

    def load(source):
        Count.restore(fsm, source)
        loading.set()
        released.wait(WAIT_TIMEOUT)

    def record(method, *arguments):
        future = method(*arguments)
        # The duties and the gateway confirm a new leadership with a read index, on their own threads.
        if method.__name__ == "read_index" and threading.current_thread().name.startswith("pyraft-"):
            return future
        steps.append(method.__name__)
        if method.__name__ == until:
            released.set()
        return future

    raft.apply(b"x").result(WAIT_TIMEOUT)
    raft.backup(backup).result(WAIT_TIMEOUT)
    saved, fsm.restore = fsm.last, load
    raft.apply(b"x").result(WAIT_TIMEOUT)
    restored = raft.restore(io.BytesIO(backup.getvalue()))
    assert loading.wait(WAIT_TIMEOUT)
    for name in ("read_index", "snapshot", "shutdown"):
        setattr(raft, name, partial(record, getattr(raft, name)))
    return restored, saved, steps


def read_last(server):
    return server.raft.read(lambda sessions: sessions.fsm.last).result(WAIT_TIMEOUT)


@pytest.mark.quick
def test_leader_with_other_voters_abandons_a_restore_and_starts_again(tmp_path, caplog):
    with running(tmp_path, 2, each=lambda id: {"fsm": Count()}) as servers:
        leader = agreed_leader(servers)
        status = leader.raft.status()
        restored, saved, steps = start_restore(leader, until="shutdown")
        leader.stop()

        assert steps == ["shutdown"]
        assert isinstance(restored.exception(WAIT_TIMEOUT), RaftShutdownError)
        assert "replays the log: a restore is running" in caplog.text
        members = {member.id: member.address for member in status.configuration.servers}
        with serve(tmp_path, Count(), status.id, members) as restarted:
            others = [server for server in servers if server is not leader]
            elect(server.raft for server in [restarted, *others])
            assert read_last(restarted) == read_last(*others) > saved


@pytest.mark.quick
def test_sole_voter_finishes_a_restore_before_it_stops(tmp_path):
    members = {"n1": free_addresses(1)[0]}
    with serve(tmp_path, Count(), members=members) as server:
        _, saved, _ = start_restore(agreed_leader([server]), until="snapshot")
    with serve(tmp_path, Count(), members=members) as server:
        assert read_last(server) == saved


def test_store_is_not_snapshotted(tmp_path):
    with serve(tmp_path, None) as server:
        server.client().put("a", b"1").result()
    assert not snapshots(tmp_path / "n1")


def test_release_that_only_added_a_field_can_be_rolled_back(tmp_path):
    members = {"n1": free_addresses(1)[0]}
    for count, added in enumerate([[], [("note", str, "")], []], 1):
        order = make_dataclass("Order", [("units", int), *added], frozen=True)

        class Shop(Replicated):
            def __init__(self):
                self.orders = []

            @command
            def place(self, item: order) -> int:
                self.orders.append(item)
                return len(self.orders)

        with serve(tmp_path, Shop(), members=members) as server:
            assert server.client().call(Shop.place, order(5)).result() == count
            assert not server.raft.status().problems
