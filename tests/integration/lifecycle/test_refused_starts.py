"""A start refuses a slip that would give a wrong state or destroy a file, and syncs a fresh copy."""

import os
import shutil

import pytest

from pyraft import Config, ConfigError, CorruptStoreError, Raft, Store, embed
from pyraft.snapshots import FileSnapshotStore
from pyraft.store import SqliteFSM, commands
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.serve_processes import pyraft

pytestmark = pytest.mark.quick


class Rows(SqliteFSM):
    schema = "CREATE TABLE rows (id INTEGER PRIMARY KEY)"

    def execute(self, log):
        return self.db.execute("INSERT INTO rows DEFAULT VALUES").lastrowid


def member(path, fsm=None, **options):
    transport = InmemTransport(InmemNetwork(), "n1")
    fsm = Store() if fsm is None else fsm
    return Raft.open(path, id="n1", fsm=fsm, bootstrap={"n1": "n1"}, transport=transport, **options)


def write(raft):
    return raft.apply(commands.add("orders"), WAIT_TIMEOUT, forward=True).result()


def test_older_snapshot_of_another_cluster_is_refused_by_a_start_and_by_the_recover_command(tmp_path):
    for name in "live", "test":
        with member(tmp_path / name, config=Config(trailing_logs=0)) as raft:
            write(raft)
            raft.snapshot().result(WAIT_TIMEOUT)
            write(raft)
    with pytest.raises(CorruptStoreError, match="different clusters"):
        member(tmp_path / "live", snapshot_store=FileSnapshotStore(tmp_path / "test"))
    shutil.rmtree(tmp_path / "test" / "snapshots")
    shutil.copytree(tmp_path / "live" / "snapshots", tmp_path / "test" / "snapshots")
    pyraft("recover", tmp_path / "test", "--yes", "--no-copy", code=5)
    with member(tmp_path / "live") as raft:
        assert raft.read(lambda store: store.get("orders").value, WAIT_TIMEOUT).result() == b"2"


def test_tilde_is_refused_unless_the_directory_exists(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="only a shell expands"):
        member("~/data")
    assert not list(tmp_path.iterdir())
    (tmp_path / "~" / "data").mkdir(parents=True)
    member("~/data").shutdown().result(WAIT_TIMEOUT)


@pytest.mark.parametrize("name", ["outcomes", "joining", "fsm.kind", "data.mdb", "lock.mdb", "member.log"])
def test_foreign_file_is_kept(tmp_path, name):
    (file := tmp_path / name).write_text("the application's data")
    with pytest.raises(ConfigError, match="would overwrite"):
        embed(tmp_path, id="n1") if name == "member.log" else member(tmp_path)
    assert list(tmp_path.iterdir()) == [file] and file.read_text() == "the application's data"


@pytest.mark.parametrize(("fsm", "pattern"), [(Store, "snapshots/*/*"), (Rows, "state/*.sqlite")])
def test_start_syncs_a_copied_directory(tmp_path, monkeypatch, plain_fsync, fsm, pattern):
    with member(tmp_path / "old", fsm()) as raft:
        write(raft)
        raft.snapshot().result(WAIT_TIMEOUT)
    new = shutil.copytree(tmp_path / "old", tmp_path / "new")
    needed, synced = {path.stat().st_ino for path in (new / "pyraft.identity", *new.glob(pattern))}, set()
    for name in {"fsync", "fdatasync"} & {*dir(os)}:
        monkeypatch.setattr(os, name, lambda fd: synced.add(os.fstat(fd).st_ino))
    member(new, fsm()).shutdown().result(WAIT_TIMEOUT)
    assert len(needed) > 1 and needed <= synced
