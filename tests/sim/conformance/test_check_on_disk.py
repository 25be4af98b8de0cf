"""``check_fsm`` accepts correct on-disk state machines, and names the mistake of each incorrect one."""

import pickle
import tempfile
from pathlib import Path

import pytest

from pyraft import FSMSnapshot, OnDiskFSM
from pyraft.store import Sessions, SqliteFSM
from pyraft.testing import check_fsm

COMMANDS = [b"a", b"b", b"a"]


class Names(SqliteFSM):
    schema = "CREATE TABLE names (name UNIQUE ON CONFLICT ROLLBACK)"

    def execute(self, log):
        return self.db.execute("INSERT INTO names VALUES (?)", (log.data,)).lastrowid


class InOneFile(OnDiskFSM):
    """A correct state machine without a digest. Each commit replaces one file."""

    def open(self, directory):
        self.path = Path(directory, "state")
        self.items, self.metadata = self.load(self.path, ([], {}))
        return dict(self.metadata)

    def load(self, path, default):
        return pickle.loads(path.read_bytes()) if path.exists() else default  # noqa: S301  (written below)

    def save(self, path, value):
        path.with_suffix(".new").write_bytes(pickle.dumps(value))
        path.with_suffix(".new").replace(path)

    def apply(self, log):
        self.items.append(log.data)
        return len(self.items)

    def commit(self, metadata):
        self.metadata = {
            key: value for key, value in {**self.metadata, **metadata}.items() if value is not None
        }
        self.write()

    def write(self):
        self.save(self.path, (self.items, self.metadata))

    def sync(self):
        pass

    def close(self):
        pass

    def snapshot(self):
        return b" ".join([b"items", *self.items])

    def restore(self, source):
        self.items, self.metadata = source.read().split()[1:], {}


class CommitsInApply(InOneFile):
    def apply(self, log):
        result = super().apply(log)
        self.write()
        return result


class CommitsInClose(InOneFile):
    def close(self):
        self.write()


class MetadataApart(InOneFile):
    def open(self, directory):
        super().open(directory)
        self.metadata = self.load(self.path.with_name("metadata"), {})
        return dict(self.metadata)

    def write(self):
        self.save(self.path, (self.items, {}))
        self.save(self.path.with_name("metadata"), self.metadata)


class ForgetsOlderMetadata(InOneFile):
    def commit(self, metadata):
        self.metadata = {}
        super().commit(metadata)


class RestoresAtOnce(InOneFile):
    def restore(self, source):
        super().restore(source)
        self.write()


class RestoreKeepsMetadata(InOneFile):
    def restore(self, source):
        self.items = source.read().split()[1:]


class CountsInMemory(InOneFile):
    count = 0

    def apply(self, log):
        super().apply(log)
        self.count += 1
        return self.count


class Late(FSMSnapshot):
    def __init__(self, capture):
        self.capture = capture

    def persist(self, sink):
        sink.write(self.capture())


class SnapshotSeesLaterCommits(InOneFile):
    def snapshot(self):
        return Late(super().snapshot)


class SnapshotWithDigestSeesLaterCommits(SnapshotSeesLaterCommits):
    def digest(self):
        return InOneFile.snapshot(self)


class DependsOnCommits(InOneFile):
    def apply(self, log):
        super().apply(log)
        return len(self.load(self.path, ([], {}))[0])


class ConstantDigest(InOneFile):
    def digest(self):
        return b"constant"


@pytest.mark.nightly
@pytest.mark.parametrize("factory", [Names, lambda: Sessions(InOneFile())], ids=["sqlite", "sessions"])
def test_a_correct_state_machine_passes_and_leaves_no_files(factory, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    check_fsm(factory, COMMANDS)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("factory", "message"),
    [
        (CommitsInApply, r"apply_does_not_commit: .* a crash.* apply\(\) commits by itself"),
        (CommitsInClose, r"apply_does_not_commit: .* and close\(\)"),
        (MetadataApart, "metadata_is_atomic_with_state: .* left the new state .* stored apart"),
        (ForgetsOlderMetadata, "metadata_survives_a_restart"),
        (RestoresAtOnce, r"restore_is_staged: restore\(\) replaced the state or its metadata at once"),
        (RestoreKeepsMetadata, "restore_is_staged: .*raft/checksum"),
        (CountsInMemory, "restart_continues_from_commit"),
        (SnapshotSeesLaterCommits, "snapshot_is_point_in_time: .* later commits"),
        (SnapshotWithDigestSeesLaterCommits, "snapshot_is_point_in_time: .* later commits"),
        (DependsOnCommits, "batching_is_equivalent"),
        (ConstantDigest, "the digest never changed"),
    ],
)
def test_each_mistake_is_named(factory, message):
    with pytest.raises(AssertionError, match=message):
        check_fsm(lambda: factory(), COMMANDS)  # An anonymous factory saves two subprocesses.
