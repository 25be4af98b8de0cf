"""Real files are synced before a name publishes them, also in the attempt that follows a failed sync."""

import errno
import io
import os
import sqlite3
from contextlib import closing
from itertools import count, product
from pathlib import Path

import pytest

from pyraft import Config, Configuration, Log, RaftError, bootstrap_cluster
from pyraft.core.apply.record.replay import RecordFile
from pyraft.logstore import InmemStore
from pyraft.recovery import recover_cluster
from pyraft.snapshots import FileSnapshotStore, SnapshotMeta
from pyraft.snapshots.backup_file import read_backup, save_backup
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.simulated_ledger import Ledger, rows
from tests.support.state_machines import Counter

pytestmark = pytest.mark.usefixtures("plain_fsync")

MEMBERS = Configuration.of_voters({"n1": "n1"})


def content(path):
    if path.is_dir():
        return {child.name: child.stat().st_ino for child in path.iterdir()}
    return path.read_bytes()


class Syncs:
    """A record of what each sync under ``root`` has made durable. The sync number ``fails_at`` fails."""

    def __init__(self, root, patch):
        self.root, self.synced, self.early = root, {}, []
        self.calls = self.fails_at = 0
        patch.setattr(os, "fsync", self._sync)
        for name in ("rename", "replace"):
            patch.setattr(os, name, self._checking(getattr(os, name)))

    def _sync(self, fd):
        self.calls += 1
        if self.calls == self.fails_at:
            raise OSError(errno.EIO, "failed sync")
        for path in (self.root, *self.root.rglob("*")):
            if os.path.samestat(path.stat(), os.fstat(fd)):
                self.synced[path.stat().st_ino] = content(path)

    def _checking(self, rename):
        def checked(source, target):
            source, target = Path(source), Path(target)
            needed = [source, *source.glob("*")]
            if target.name == "CURRENT" and target.exists() and content(source) != content(target):
                database = target.with_name(source.read_text().strip())
                needed += [database, Path(f"{database}-wal")]
                self.early += [] if self.has_name(database) else [database]
            # The library would catch an AssertionError.
            self.early += [path for path in needed if not self.has_content(path)]
            rename(source, target)

        return checked

    def has_content(self, path):
        return self.synced.get(path.stat().st_ino) == content(path)

    def has_name(self, path):
        return self.synced.get(path.parent.stat().st_ino, {}).get(path.name) == path.stat().st_ino


# Each procedure stores ``value``, and returns the path that publishes it.


def sqlite_restore(root, value):
    with closing(sqlite3.connect(":memory:")) as db, closing(Ledger()) as fsm:
        db.execute("CREATE TABLE ledger AS SELECT ? AS name", (value,))
        if metadata := fsm.open(str(root)):
            assert rows(fsm) == [metadata[b"value"]]
        assert metadata or value == b"1"
        fsm.restore(io.BytesIO(db.serialize()))
        fsm.commit({b"value": value})
        assert rows(fsm) == [value]
    return root / "CURRENT"


def snapshot(root, value):
    store = FileSnapshotStore(root, retain=1)
    assert store.list() or value == b"1"
    sink = store.create(1, int(value), 1, MEMBERS, 1, InmemTransport(InmemNetwork(), "n1"))
    sink.write(value)
    sink.close()
    with store.open(store.list()[0].id)[1] as source:
        assert source.read() == value
    return Path(store.directory, sink.id)


def backup(root, value):
    save_backup(SnapshotMeta("id", 1, 1, MEMBERS, 1, 1), io.BytesIO(value), str(root / "backup"), int)
    assert read_backup(io.BytesIO(content(root / "backup")))[1].read() == value
    return root / "backup"


def replay_record(root, value):
    RecordFile(root).replace(value)
    assert RecordFile(root).read() == value
    return root / "outcomes"


@pytest.mark.parametrize("procedure", [sqlite_restore, snapshot, backup, replay_record])
def test_procedure_is_durable_once_it_returns_whichever_sync_has_failed(procedure, tmp_path):
    for step in count(1):
        root = tmp_path / str(step)
        root.mkdir()
        with pytest.MonkeyPatch.context() as patch:
            syncs = Syncs(root, patch)
            procedure(root, b"1")
            syncs.fails_at = syncs.calls + step
            try:
                published = procedure(root, b"2")
            except OSError, RaftError:
                published = procedure(root, b"2")

        assert syncs.early == []
        assert syncs.has_name(published) and syncs.has_content(published)
        if syncs.calls < syncs.fails_at:
            break
    assert step > 2


@pytest.mark.parametrize(
    ("step", "has_effect"),
    [("snapshot", False), ("create", False), *product(["set", "delete_range"], [False, True])],
)
def test_recovery_can_be_repeated_after_a_failure_at_each_step(step, has_effect, tmp_path, monkeypatch):
    log, snapshots, fsm, config = InmemStore(), FileSnapshotStore(tmp_path), Counter(), Config(local_id="n1")
    parts = log, log, snapshots, InmemTransport(InmemNetwork(), "n1")
    bootstrap_cluster(config, *parts, Configuration.of_voters({"n1": "n1", "n2": "n2"}))
    log.store_logs([Log(2, 1, data=b"3"), Log(3, 1, data=b"4")])
    owner = next(each for each in (log, snapshots, fsm) if hasattr(each, step))

    def fail(*args):
        monkeypatch.undo()
        if has_effect:
            getattr(owner, step)(*args)
        raise OSError(errno.EIO, "the first attempt fails")

    monkeypatch.setattr(owner, step, fail)
    with pytest.raises(RaftError, match="the first attempt fails"):
        recover_cluster(config, fsm, *parts, MEMBERS)

    recover_cluster(config, Counter(), *parts, MEMBERS)

    meta, source = snapshots.open(snapshots.list()[0].id)
    with source:
        assert (meta.index, meta.configuration, source.read(), log.last_index()) == (3, MEMBERS, b"7", 0)
