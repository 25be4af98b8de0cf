"""Importing an ordinary SQLite database with ``pyraft restore`` and ``Raft.restore``."""

import io
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing

import pytest

from pyraft import Client, Configuration, EnqueueTimeoutError, Log, Sessions, SnapshotFailedError
from pyraft.cli.main import main
from pyraft.snapshots.base import SnapshotMeta
from pyraft.store import commands, extensions
from pyraft.store.sqlite.importing import copy_database
from pyraft.store.versions import LIMIT_NAME, SIDE_STORE
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, config, eventually
from tests.support.http_clusters import running
from tests.support.orders import Orders

ITEMS = ["in the file", "in the WAL"]


@pytest.fixture
def path(tmp_path):
    (tmp_path / "app").mkdir()
    return tmp_path / "app" / "a ?#%.db"


@pytest.fixture(autouse=True)
def application(path):
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript(f"PRAGMA page_size = 512; {Orders.schema}")
        db.executescript(
            "INSERT INTO orders VALUES (1, 'in the file');"
            "PRAGMA journal_mode = WAL; INSERT INTO orders VALUES (2, 'in the WAL')"
        )
        yield db


@pytest.fixture
def cluster(tmp_path):
    with Cluster(root=tmp_path, fsm=lambda: Sessions(Orders(), store=True), settings=config()) as cluster:
        enable_store(cluster.start().leader().raft)
        yield cluster


def propose(raft, data, extension):
    return raft.apply_log(Log(data=data, extensions=extension))


def put(raft, key):
    return propose(raft, commands.write({key: b"1"}), extensions.do_in_store())


def enable_store(raft):
    propose(raft, b"", extensions.set_limit(LIMIT_NAME, SIDE_STORE))
    propose(raft, b"", extensions.enable_store())
    put(raft, "before").result(WAIT_TIMEOUT)


def meta_of(size):
    return SnapshotMeta("", 1, 1, Configuration(), 0, size)


def assert_imported(members, key="before"):
    eventually(lambda: all(member.fsm.fsm.items() == ITEMS for member in members), "the rows arrive")
    assert all(member.fsm.store.get(key) for member in members)


def is_locked(path):
    program = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    return (
        b"BlockingIOError"
        in subprocess.run([sys.executable, "-c", program, path], capture_output=True).stderr
    )


@pytest.mark.parametrize("form", ["path", "file", "descriptor", "meta"])
def test_every_member_has_the_rows_and_the_store_after_a_restart(cluster, path, form, monkeypatch):
    if form == "descriptor" and sys.platform != "linux":
        pytest.skip("needs /proc")
    monkeypatch.setattr(tempfile, "tempdir", str(path.parent / "missing"))
    raft = cluster.leader().raft
    propose(raft, b"", extensions.open_session(600)).result(WAIT_TIMEOUT)
    with open(os.open(path, os.O_RDONLY) if form == "descriptor" else path, "rb") as file:
        arguments = {"path": [path], "meta": [meta_of(path.stat().st_size), file]}.get(form, [file])
        raft.restore(*arguments).result(WAIT_TIMEOUT)
        assert is_locked(path)
    assert_imported(cluster.members.values())

    cluster.stop(*cluster.members)
    assert_imported(cluster.start().members.values())
    assert [len(member.fsm.open) for member in cluster.members.values()] == [1, 1, 1]


def test_import_waits_for_store_writes_in_flight(cluster, path):
    raft = cluster.leader().raft
    cluster.lose_entries()
    last, write = raft.last_index, put(raft, "in flight")
    eventually(lambda: raft.last_index > last, "the write is appended")
    with pytest.raises(EnqueueTimeoutError):
        raft.restore(path, timeout=0.5).result(WAIT_TIMEOUT)
    eventually(lambda: not raft._node.snapshotter._is_stuck, "the first attempt ends")

    restored = raft.restore(path)
    cluster.network.heal()
    write.result(WAIT_TIMEOUT)
    restored.result(WAIT_TIMEOUT)
    assert_imported(cluster.members.values(), "in flight")


def test_rejected_files_change_nothing(cluster, path, application):
    leader = cluster.leader()
    leader.raft.apply(b"tea").result(WAIT_TIMEOUT)
    application.close()
    data = path.read_bytes()
    with pytest.raises(SnapshotFailedError, match="WAL mode from a stream"):
        leader.raft.restore(io.BytesIO(data)).result(WAIT_TIMEOUT)
    for contents, message in [
        (b"", "not a pyraft backup"),
        (data[:-1], "truncated"),
        (data[:512], "malformed"),
        (data[:512] + bytes(512), "corrupt"),
    ]:
        path.write_bytes(contents)
        with pytest.raises(SnapshotFailedError, match=message):
            leader.raft.restore(path).result(WAIT_TIMEOUT)
    put(leader.raft, "after").result(WAIT_TIMEOUT)
    assert leader.fsm.fsm.items() == ["tea"]
    assert leader.fsm.store.get("before")


def test_another_state_machine_rejects_a_database_and_keeps_the_store_for_its_own_data(tmp_path, path):
    with Cluster(["n1"], root=tmp_path, fsm=lambda: Sessions(Recorder(), store=True)) as cluster:
        leader = cluster.start().leader()
        enable_store(leader.raft)
        with pytest.raises(SnapshotFailedError, match="is Recorder, not an SqliteFSM"):
            leader.raft.restore(path).result(WAIT_TIMEOUT)
        assert is_locked(path)

        data = Recorder().snapshot()
        leader.raft.restore(meta_of(len(data)), io.BytesIO(data)).result(WAIT_TIMEOUT)
        assert leader.fsm.store.get("before")


def items_in(copy):
    with copy, closing(sqlite3.connect(":memory:")) as db:
        db.deserialize(copy.read())
        return [item for (item,) in db.execute("SELECT item FROM orders")]


@pytest.mark.parametrize("state", ["killed", "closed", "without WAL"])
def test_copy_leaves_the_files_unchanged(tmp_path, path, application, state):
    if state == "without WAL":
        application.execute("PRAGMA journal_mode = DELETE")
    if state != "killed":
        application.close()
    directory = shutil.copytree(path.parent, tmp_path / "stopped")

    def files():
        return {file.name: file.name.endswith("-shm") or file.read_bytes() for file in directory.iterdir()}

    before = files()
    assert items_in(copy_database(directory / path.name, str(directory))) == ITEMS
    assert files() == before


def test_copy_is_of_one_state_while_the_application_writes(path, application):
    application.execute("CREATE TABLE padding AS SELECT zeroblob(2000000)")
    ids = iter(range(3, 20))
    copy = copy_database(
        path, None, lambda: application.execute("INSERT INTO orders VALUES (?, '')", [next(ids)])
    )
    assert items_in(copy) == ITEMS


def test_copy_fails_if_a_closed_database_changes(path, application):
    application.close()
    with pytest.raises(SnapshotFailedError, match="changed during the copy"):
        copy_database(path, None, lambda: os.utime(path, (1, 1)))


@pytest.mark.nightly
def test_command_imports_while_a_client_keeps_its_lock(tmp_path, path):
    with (
        running(tmp_path, each=lambda id: {"fsm": Orders()}, store=True) as servers,
        Client([server.clients for server in servers], timeout=WAIT_TIMEOUT, ttl=600) as client,
    ):
        client.put("before", b"1", ttl=600).result()
        client.queue("mail").put(b"welcome").result()
        with client.lock("lock"):
            holders = servers[0].raft.read(lambda fsm: fsm.store.holders("lock")).result(WAIT_TIMEOUT)
            for server in servers:
                writes = [client.put(f"{server.clients}/{number}", b"") for number in range(100)]
                assert main(["restore", "--yes", "--servers", server.clients, str(path)]) == 0
                assert all(write.result() for write in writes)
            assert_imported(servers)
            assert holders
            assert all(server.fsm.store.holders("lock") == holders for server in servers)
        assert len(client.list("").result()) == 301
        assert client.queue("mail").size().result().ready == 1
        assert client.apply(b"tea").result() == 3


@pytest.mark.slow
def test_command_names_the_state_machine_that_cannot_import(tmp_path, path, capsys):
    with running(tmp_path, size=1) as (server,):
        assert main(["restore", "--yes", "--servers", server.clients, str(path)]) != 0
    assert "is Store, not an SqliteFSM" in capsys.readouterr().err
