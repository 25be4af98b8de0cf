"""Tests for FileSnapshotStore: compatibility with hashicorp/raft, corruption and disk failures."""

import errno
import logging
import os
import shutil
import threading
import tracemalloc
from pathlib import Path

import pytest

from pyraft.errors import (
    ConfigError,
    CorruptStoreError,
    ForkedProcessError,
    RaftError,
    StorageError,
    StoreFullError,
)
from pyraft.snapshots import FileSnapshotStore, SnapshotMeta, SnapshotStore, file_store
from pyraft.snapshots._file import meta as snapshot_folder
from pyraft.snapshots._file import sink as file_sink
from pyraft.snapshots._file.reader import PIECE_BYTES
from tests.unit.snapshots.helpers import (
    CONFIGURATION,
    TRANSPORT,
    begin,
    edit_meta,
    ids,
    read,
    take,
    without_meta_crc,
)

GOLDEN = Path(__file__).parent / "golden"


@pytest.fixture(autouse=True)
def no_syncing(monkeypatch, plain_fsync):
    """Skip fsync for speed. Durability is tested in test_file_store_crashes.py."""
    monkeypatch.setattr(os, "fsync", lambda fd: None)


@pytest.fixture
def store(tmp_path):
    return FileSnapshotStore(tmp_path)


@pytest.fixture
def home(tmp_path):
    return tmp_path / "snapshots"


def names(home):
    return sorted(path.name for path in home.iterdir())


# hashicorp/raft's file_snapshot_test.go


def test_store_implements_snapshot_store(store):
    assert isinstance(store, SnapshotStore)


def test_create_recreates_missing_directories(store, tmp_path):
    shutil.rmtree(tmp_path / "snapshots")
    tmp_path.rmdir()

    id = take(store)

    assert ids(store) == [id]


def test_flush_syncs_data_without_publishing_snapshot(store, home, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_size))
    sink = begin(store)
    sink.write(b"12345")

    sink.flush()

    assert synced == [5]
    assert ids(store) == []
    sink.write(b"678")
    sink.close()
    assert store.open(sink.id)[1].read() == b"12345678"


def test_small_and_large_writes_keep_their_order(store):
    chunks = [os.urandom(size) for size in (3, 70_000, 5, PIECE_BYTES, 3 * PIECE_BYTES, 70_000, 2**20, 1)]
    sink = begin(store, 1)
    assert [sink.write(chunk) for chunk in chunks] == [len(chunk) for chunk in chunks]
    sink.close()
    assert read(store, sink.id) == b"".join(chunks)


def test_a_snapshot_is_invisible_until_it_is_closed(store):
    sink = begin(store)
    assert ids(store) == []

    assert sink.write(b"first\n") == 6
    assert sink.write(b"second\n") == 7
    assert ids(store) == []

    sink.close()
    assert list(store.list()) == [SnapshotMeta(sink.id, 10, 3, CONFIGURATION, 2, 13, 1)]
    meta, reader = store.open(sink.id)
    assert meta == store.list()[0]
    assert reader.read() == b"first\nsecond\n"
    reader.close()


def test_canceled_snapshot_is_removed(store, home):
    sink = begin(store)
    sink.write(b"x" * PIECE_BYTES)
    sink.cancel()
    sink.cancel()

    assert ids(store) == []
    assert names(home) == []


def test_newest_snapshots_are_retained(store, home):
    taken = [take(store, index=index) for index in range(10, 15)]

    assert ids(store) == [taken[4], taken[3]]
    assert names(home) == sorted(taken[3:])


def test_inaccessible_directory_is_rejected_at_construction(tmp_path):
    closed = tmp_path / "closed"
    closed.mkdir(mode=0o000)
    as_root = os.geteuid() == 0
    if as_root:
        os.seteuid(65534)
    try:
        with pytest.raises(StorageError, match=r"this process needs read and write access"):
            FileSnapshotStore(closed)
    finally:
        if as_root:
            os.seteuid(0)


@pytest.mark.parametrize("file", ["meta.json", "state.bin"])
def test_permission_error_is_not_reported_as_corruption(store, home, monkeypatch, file):
    """This can follow a recovery run as root. An operator who suspects corruption may wipe the only copy."""
    closed, really_open = home / take(store) / file, os.open

    def deny(path, *args, **kwargs):
        if Path(path) == closed:
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return really_open(path, *args, **kwargs)

    monkeypatch.setattr(os, "open", deny)
    with pytest.raises(
        StorageError, match=rf"this process needs read and write access.*denied.*{file}"
    ) as caught:
        FileSnapshotStore(home.parent)
    assert not isinstance(caught.value, CorruptStoreError)


@pytest.mark.parametrize("call", ["open", "listdir", "unlink", "mkdir"])
def test_permissions_are_checked_at_construction(tmp_path, monkeypatch, call):
    def deny(*args, **kwargs):
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(os, call, deny)
    with pytest.raises(StorageError, match=r"cannot store snapshots in .*snapshots.*Permission denied"):
        FileSnapshotStore(tmp_path)


def test_missing_directory_is_created(tmp_path):
    take(FileSnapshotStore(tmp_path / "some" / "where"))

    assert len(names(tmp_path / "some" / "where" / "snapshots")) == 1


def test_error_names_file_that_blocks_the_directory(tmp_path):
    (tmp_path / "snapshots").write_text("mine")
    with pytest.raises(StorageError, match=r"snapshots'?$"):
        FileSnapshotStore(tmp_path)


def test_list_is_sorted_by_numeric_term_and_index_newest_first(tmp_path):
    store = FileSnapshotStore(tmp_path, retain=9)
    order = [(36, 130350), (36, 200), (5, 130350), (5, 20), (5, 3)]
    for term, index in (order[2], order[0], order[4], order[1], order[3]):
        take(store, index=index, term=term)

    assert [(meta.term, meta.index) for meta in store.list()] == order


def test_retention_uses_index_not_creation_order(store):
    newest, old = take(store, index=20), take(store, index=10)
    again = take(store, index=5)

    assert ids(store) == [newest, old]
    assert again not in names(store._root)


def test_disk_full_after_final_rename_has_unknown_outcome(store, home, monkeypatch):
    """StoreFullError would imply that the snapshot does not exist, and a leader would then reuse its index."""
    sink = begin(store)
    sink.write(b"state")
    sync_directory = file_sink.sync_directory

    def full(path):
        if path == home:
            raise OSError(errno.ENOSPC, "no space left on device")
        sync_directory(path)

    monkeypatch.setattr(file_sink, "sync_directory", full)

    with pytest.raises(StorageError, match="may or may not exist") as raised:
        sink.close()
    assert not isinstance(raised.value, StoreFullError)


# Names


@pytest.mark.parametrize(
    "clock",
    [
        [2_000, 1_000, 1_500],
        [999, 1_000, 1_001],
        [86_400_000, 1_790_000_000_000, 90_000_000],
        [1_000, 9_000, 1_000],
    ],
    ids=["set back", "one digit more", "began at 1970, was set, began again", "forward and back"],
)
def test_later_snapshot_at_same_position_is_newer_despite_clock_changes(tmp_path, monkeypatch, clock):
    """Recovery writes a snapshot at the last log position, where one with the lost members may already exist."""
    taken = []
    for milliseconds in clock:
        monkeypatch.setattr(file_store.time, "time_ns", lambda now=milliseconds: now * 1_000_000)
        store = FileSnapshotStore(tmp_path, retain=2)
        taken.append(take(store))

    assert ids(store) == [taken[2], taken[1]]
    assert taken == sorted(taken)  # as hashicorp/raft compares them


def test_ids_at_same_position_are_compared_as_strings_as_in_go(store, home):
    for number in (999, 1000):
        take(store)
        newest = ids(store)[0]
        (home / newest).rename(home / f"3-10-{number}")
        edit_meta(home / f"3-10-{number}" / "meta.json", newest.encode(), b"3-10-%d" % number)

    assert ids(store) == ["3-10-999", "3-10-1000"]


def test_unreadable_snapshots_newer_than_last_readable_one_are_reported(tmp_path):
    store = FileSnapshotStore(tmp_path, retain=9)
    home = tmp_path / "snapshots"
    kept = [take(store, index=index) for index in (10, 20, 20, 30)]
    for id in (kept[0], kept[2], kept[3]):
        (home / id / "meta.json").write_text("{")
    (home / "3-99-1.tmp").mkdir()
    (home / "notes").mkdir()

    assert ids(store) == [kept[1]]
    assert sorted(store.unreadable()) == [(3, 20), (3, 30)]


def test_new_id_sorts_after_unfinished_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr(file_store.time, "time_ns", lambda: 2_000_000_000)
    store = FileSnapshotStore(tmp_path, retain=2)
    first = begin(store)
    monkeypatch.setattr(file_store.time, "time_ns", lambda: 1_000_000_000)
    second = begin(store)

    second.close()
    first.close()

    assert ids(store) == [second.id, first.id]


def test_snapshots_in_same_millisecond_get_distinct_ids(tmp_path, monkeypatch):
    monkeypatch.setattr(file_store.time, "time_ns", lambda: 1_795_188_631_124_999_999)
    store = FileSnapshotStore(tmp_path, retain=9)

    sinks = [begin(store) for _ in range(3)]
    sinks[0].close()
    sinks.append(begin(store))
    for number, sink in enumerate(sinks):
        if number:
            sink.write(b"%d" % number)
            sink.close()

    assert sinks[0].id == "3-10-1795188631124"
    assert ids(store) == [f"3-10-179518863112{last}" for last in (7, 6, 5, 4)]
    assert [read(store, sink.id) for sink in sinks] == [b"", b"1", b"2", b"3"]


def test_threads_can_create_snapshots_concurrently(tmp_path):
    store = FileSnapshotStore(tmp_path, retain=3)
    failures = []

    def work(thread):
        for number in range(5):
            try:
                id = take(store, b"%d" % (number * 4 + thread), index=number * 4 + thread)
                store.list()
                if ids(store)[0] == id:
                    read(store, id)
            except RaftError as error:
                if "may have been replaced by a newer one" not in str(error):
                    failures.append(error)

    threads = [threading.Thread(target=work, args=(thread,)) for thread in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert failures == []
    assert [read(store, id) for id in ids(store)] == [b"19", b"18", b"17"]
    assert len(names(store._root)) == 3


@pytest.mark.parametrize("retain", [1, 3])
@pytest.mark.parametrize("seen_of_it", ["all that was there before", "nothing"])
def test_list_is_not_empty_when_snapshots_complete_concurrently(tmp_path, monkeypatch, retain, seen_of_it):
    """A directory that is renamed during a listing may appear under neither name."""
    store = FileSnapshotStore(tmp_path, retain=retain)
    for index in range(retain):
        take(store, b"old", index=index + 1)
    folders = file_store.folders_in

    def slowly(home):
        seen = folders(home)
        monkeypatch.setattr(file_store, "folders_in", folders)
        for index in range(retain):
            take(store, b"new", index=retain + index + 1)
        return seen if seen_of_it != "nothing" else []

    monkeypatch.setattr(file_store, "folders_in", slowly)
    assert [meta.index for meta in store.list()] == [*range(2 * retain, retain, -1)]


@pytest.mark.parametrize("version", [0, 2, -1, None])
def test_other_versions_cannot_be_written(store, version):
    with pytest.raises(ConfigError, match="must be 1"):
        store.create(version, 10, 3, CONFIGURATION, 2, TRANSPORT)
    assert names(store._root) == []


@pytest.mark.parametrize("retain", [0, -1, 1.5, "2", True, None])
def test_retain_must_be_a_positive_integer(tmp_path, retain):
    with pytest.raises(ConfigError, match="at least 1"):
        FileSnapshotStore(tmp_path, retain=retain)


@pytest.mark.parametrize(
    "id", ["3-10-1", "", ".", "..", "../snapshots", "/etc", "x", "3-10", "3-10-1.tmp", "3-10-1\n"]
)
def test_opening_unknown_id_fails(store, home, id):
    sink = begin(store, index=1, term=1)
    with pytest.raises(RaftError, match="no snapshot") as raised:
        store.open(id)
    assert not isinstance(raised.value, StorageError)
    sink.cancel()


# Sinks


def test_close_is_idempotent_and_cancel_after_it_does_nothing(store):
    sink = begin(store)
    sink.write(b"kept")
    sink.close()
    sink.close()
    sink.cancel()

    assert read(store, sink.id) == b"kept"
    with pytest.raises(RaftError, match="is closed"):
        sink.write(b"more")
    assert read(store, sink.id) == b"kept"


def test_write_and_close_fail_after_cancel(store):
    # In hashicorp/raft, Close after Cancel returns nil. A caller that trusts this would compact the log.
    sink = begin(store)
    sink.cancel()

    with pytest.raises(RaftError, match="was canceled"):
        sink.write(b"more")
    with pytest.raises(RaftError, match="was canceled"):
        sink.close()
    assert ids(store) == []


def test_exception_in_with_block_cancels_sink(store, home):
    with pytest.raises(ZeroDivisionError), begin(store) as sink:
        sink.write(b"half")
        raise ZeroDivisionError
    assert names(home) == []


def test_writes_of_any_size_are_concatenated(store):
    state = bytes(range(256)) * (PIECE_BYTES // 64)
    with begin(store) as sink:
        start = 0
        for size in (0, 1, 7, PIECE_BYTES - 8, PIECE_BYTES, 1, PIECE_BYTES + 1, len(state)):
            piece = bytearray(state[start : start + size])
            assert sink.write(memoryview(piece)) == len(piece)
            piece[:] = bytes(len(piece))  # the caller reuses its buffer
            start += size

    assert read(store, sink.id) == state
    assert store.list()[0].size == len(state)


@pytest.mark.parametrize("data", ["text", None, 7])
def test_writing_non_bytes_raises_type_error(store, data):
    with begin(store) as sink:
        with pytest.raises(TypeError):
            sink.write(data)
        sink.write(b"bytes")
    assert read(store, sink.id) == b"bytes"


def test_interrupted_write_leaves_no_files(store, home, monkeypatch):
    def interrupted(fd, data):
        raise KeyboardInterrupt

    sink = begin(store)
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", interrupted)
        with pytest.raises(KeyboardInterrupt):
            sink.write(bytes(PIECE_BYTES))

    with pytest.raises(StorageError, match="KeyboardInterrupt"):
        sink.close()
    assert names(home) == []


def test_many_small_writes_are_concatenated(store):
    with begin(store) as sink:
        for number in range(PIECE_BYTES // 4 + 1):
            sink.write(number.to_bytes(8, "big"))

    assert read(store, sink.id) == b"".join(n.to_bytes(8, "big") for n in range(PIECE_BYTES // 4 + 1))


def test_abandoned_sink_closes_its_file(store):
    before = len(os.listdir("/dev/fd"))
    for _ in range(3):
        begin(store)
    assert len(os.listdir("/dev/fd")) == before


def test_forked_child_can_read_but_not_write(store, home):
    id = take(store)
    sink = begin(store, index=11)
    sink.write(b"the parent's")
    child = os.fork()
    if child == 0:
        refused = 0
        for call in (sink.close, lambda: sink.write(b"x"), lambda: begin(store)):
            try:
                call()
            except ForkedProcessError:
                refused += 1
        sink.cancel()
        os._exit(0 if (refused, read(store, id)) == (3, b"hello world") else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0

    sink.close()
    assert read(store, sink.id) == b"the parent's"


# Leftover and unrelated files


def test_leftover_temporary_directories_are_not_listed_and_are_removed(tmp_path, home):
    store = FileSnapshotStore(tmp_path)
    id = take(store)
    sink = begin(store, index=99)
    sink.write(bytes(PIECE_BYTES))
    shutil.copytree(home / id, home / "9-99-1.tmp")
    assert ids(store) == [id]

    again = FileSnapshotStore(tmp_path)

    assert ids(again) == [id]
    assert names(home) == [id]


def test_unrelated_files_are_left_alone(tmp_path, home, caplog):
    store = FileSnapshotStore(tmp_path)
    id = take(store)
    foreign = ["backup", "3-10-1.old", "notes.tmp", "3-10.tmp", "a-b-c", "3-10-٣", "lost+found"]
    for name in foreign:
        (home / name).mkdir()
        (home / name / "meta.json").write_bytes((home / id / "meta.json").read_bytes())
    for name in ("README", "3-10-2", "3-10-3.tmp"):
        (home / name).write_text("a file")
    (home / "3-10-4").symlink_to(home / id)
    (home / "3-10-5.tmp").symlink_to(tmp_path)

    with caplog.at_level(logging.WARNING):
        again = FileSnapshotStore(tmp_path)
        assert ids(again) == [id]
        newer = take(again, index=11), take(again, index=12)

    assert ids(again) == [newer[1], newer[0]]
    assert len(names(home)) == len(foreign) + 5 + 2
    assert caplog.records == []


def test_snapshot_with_corrupt_meta_is_skipped_and_logged_once(store, home, caplog):
    good, bad = take(store, index=10), take(store, index=11)
    (home / bad / "meta.json").write_bytes(b'{"Version":1,"ID"')

    with caplog.at_level(logging.WARNING):
        assert ids(store) == [good]
        assert ids(store) == [good]
        with pytest.raises(CorruptStoreError, match=rf"{bad}/meta\.json is corrupt: .*backup.*rejoin"):
            store.open(bad)

    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert bad in caplog.text

    newer = take(store, index=12), take(store, index=13)
    assert ids(store) == [newer[1], newer[0]]
    assert bad in names(home)  # kept for inspection


def test_corrupt_meta_is_logged_again_when_the_error_changes(store, home, caplog):
    bad = take(store)
    for data in (b"", b"[]"):
        (home / bad / "meta.json").write_bytes(data)
        assert ids(store) == []
    assert len(caplog.records) == 2


@pytest.mark.parametrize("file", ["meta.json", "state.bin"])
def test_missing_file_is_corruption(store, home, file):
    id = take(store)
    (home / id / file).unlink()

    with pytest.raises(CorruptStoreError, match=rf"{file} is missing.*backup"):
        store.open(id)


@pytest.mark.parametrize("file", ["meta.json", "state.bin"])
def test_directory_in_place_of_file_raises_storage_error(store, home, file):
    id = take(store)
    (home / id / file).unlink()
    (home / id / file).mkdir()

    with pytest.raises(StorageError):
        store.open(id)


def test_renamed_snapshot_directory_is_corruption(store, home):
    id = take(store)
    (home / id).rename(home / "9-99-1")

    assert ids(store) == []
    with pytest.raises(CorruptStoreError, match=f"belongs to the snapshot '{id}'"):
        store.open("9-99-1")


def test_huge_meta_is_not_read_into_memory(store, home):
    id = take(store)
    os.truncate(home / id / "meta.json", 1 << 40)

    assert ids(store) == []


def test_listing_missing_directory_raises_storage_error(store, home):
    take(store)
    home.rename(home.with_name("elsewhere"))

    with pytest.raises(StorageError, match="cannot list the snapshots"):
        store.list()


# Corrupt state

SIZE = 3 * PIECE_BYTES + 17


def flip(place):
    def corrupt(path):
        data = bytearray(path.read_bytes())
        data[place] ^= 0x10
        path.write_bytes(data)

    return corrupt


def overwrite_keeping_the_time(path):
    status = path.stat()
    flip(SIZE // 2)(path)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def extend(path):
    with path.open("ab") as file:
        file.write(b"x")


CORRUPTIONS = {
    "one bit at the start": flip(0),
    "one bit in the middle": flip(SIZE // 2),
    "one bit at the end": flip(-1),
    "one bit, mtime preserved": overwrite_keeping_the_time,
    "truncated by a byte": lambda path: os.truncate(path, SIZE - 1),
    "truncated at a chunk boundary": lambda path: os.truncate(path, PIECE_BYTES),
    "longer by a byte": extend,
    "empty": lambda path: os.truncate(path, 0),
    "zeros of the right length": lambda path: path.write_bytes(bytes(SIZE)),
}


@pytest.mark.parametrize("was_opened", [False, True], ids=["never opened", "opened before"])
@pytest.mark.parametrize("corrupt", CORRUPTIONS.values(), ids=CORRUPTIONS)
def test_corrupt_state_cannot_be_opened(store, home, corrupt, was_opened):
    older = take(store, b"older", index=9)
    id = take(store, bytes(range(17)) * (SIZE // 17) + bytes(SIZE % 17))
    if was_opened:
        assert len(read(store, id)) == SIZE
    corrupt(home / id / "state.bin")

    for _ in range(2):
        with pytest.raises(CorruptStoreError, match=rf"{id}/state\.bin is corrupt: .*backup.*rejoin"):
            store.open(id)
    assert read(store, older) == b"older"


@pytest.mark.parametrize("how", ["whole", "lines", "pieces", "exactly its size", "into a buffer"])
@pytest.mark.parametrize("corrupt", CORRUPTIONS.values(), ids=CORRUPTIONS)
def test_corruption_after_open_is_raised_before_last_byte_is_returned(store, home, corrupt, how):
    id = take(store, bytes(range(17)) * (SIZE // 17) + bytes(SIZE % 17))
    _, reader = store.open(id)
    corrupt(home / id / "state.bin")

    given_out = 0
    with pytest.raises(CorruptStoreError, match="is corrupt"), reader:
        if how == "whole":
            reader.read()
        elif how == "exactly its size":
            reader.read(SIZE)
        elif how == "lines":
            for line in reader:
                given_out += len(line)
        elif how == "into a buffer":
            buffer = bytearray(70_000)
            while count := reader.readinto(buffer):
                given_out += count
        else:
            while piece := reader.read(4096):
                given_out += len(piece)
    assert given_out < SIZE


def test_empty_snapshot_is_readable_and_verified(store, home):
    id = take(store, b"")
    assert read(store, id) == b""
    _, reader = store.open(id)
    extend(home / id / "state.bin")
    with pytest.raises(CorruptStoreError, match="is longer than the 0 bytes"), reader:
        reader.read()


@pytest.mark.parametrize("change", [(b'"Size":11', b'"Size":10'), (b"UwN", b"UwM")], ids=["Size", "CRC"])
def test_changed_meta_is_detected_after_earlier_successful_open(store, home, change):
    id = take(store)
    read(store, id)
    edit_meta(home / id / "meta.json", *change)

    with pytest.raises(CorruptStoreError, match="state.bin is corrupt"):
        store.open(id)


def test_state_is_verified_once_and_again_after_modification(store, home, monkeypatch):
    passes = []
    real = file_store.check
    monkeypatch.setattr(file_store, "check", lambda file, expected: (passes.append(1), real(file, expected)))
    id = take(store)

    for _ in range(3):
        assert read(store, id) == b"hello world"
    assert len(passes) == 1

    os.utime(home / id / "state.bin")
    assert read(store, id) == b"hello world"
    assert len(passes) == 2


def test_open_snapshot_stays_readable_after_deletion(store, home):
    state = bytes(range(251)) * 20_000
    id = take(store, state)
    _, reader = store.open(id)
    start = reader.read(1000)
    for index in (11, 12):
        take(store, index=index)
    assert id not in names(home)

    with reader:
        assert start + reader.read() == state
    with pytest.raises(RaftError, match="may have been replaced by a newer one"):
        store.open(id)


def test_read_error_raises_storage_error(store, monkeypatch):
    id = take(store)

    class Failing(snapshot_folder.FileIO):
        def read(self, size=-1):
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(snapshot_folder, "FileIO", Failing)
    for call in (lambda: store.open(id), lambda: read(store, id)):
        with pytest.raises(StorageError, match="cannot read .*Input/output error"):
            call()


# Compatibility with Go


def test_snapshots_written_by_go_can_be_opened(tmp_path):
    shutil.copytree(GOLDEN, tmp_path, dirs_exist_ok=True)
    store = FileSnapshotStore(tmp_path, retain=9)

    assert [(meta.term, meta.index) for meta in store.list()] == [(2**64 - 1, 2**64 - 1), (3, 11), (3, 10)]
    assert [len(read(store, id)) for id in ids(store)] == [3000, 0, 11]
    assert read(store, ids(store)[2]) == b"hello world"


def test_written_snapshot_matches_go_output(tmp_path, monkeypatch):
    shutil.copytree(GOLDEN, tmp_path / "go")
    for golden in sorted((GOLDEN / "snapshots").iterdir()):
        wanted, state = FileSnapshotStore(tmp_path / "go", retain=9).open(golden.name)
        milliseconds = int(golden.name.split("-")[2])
        monkeypatch.setattr(file_store.time, "time_ns", lambda now=milliseconds: now * 1_000_000)
        store = FileSnapshotStore(tmp_path, retain=9)

        with (
            store.create(
                1, wanted.index, wanted.term, wanted.configuration, wanted.configuration_index, TRANSPORT
            ) as sink,
            state,
        ):
            sink.write(state.read())

        ours = tmp_path / "snapshots" / golden.name
        assert names(ours) == names(golden) == ["meta.json", "state.bin"]
        assert (ours / "state.bin").read_bytes() == (golden / "state.bin").read_bytes()
        assert without_meta_crc((ours / "meta.json").read_bytes()) == (golden / "meta.json").read_bytes()


# Memory


def test_large_snapshot_is_streamed_with_bounded_memory(store):
    piece = bytes(range(256)) * 4096
    tracemalloc.start()
    try:
        with begin(store) as sink:
            for _ in range(64):
                sink.write(piece)
        _, reader = store.open(sink.id)
        size = 0
        with reader:
            while data := reader.read(1 << 16):
                size += len(data)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert size == 64 << 20
    assert peak < 8 << 20


# Disk failures at every system call

ERRNOS = {
    errno.ENOSPC: StoreFullError,
    errno.EDQUOT: StoreFullError,
    errno.EIO: StorageError,
    errno.EROFS: StorageError,
}


@pytest.mark.parametrize("number", ERRNOS, ids=errno.errorcode.get)
def test_disk_failure_at_any_call_leaves_only_complete_snapshots(tmp_path, monkeypatch, number):
    failed_calls = set()
    for fail_at in range(1, 100):
        place = tmp_path / str(fail_at)
        store = FileSnapshotStore(place)
        old = [take(store, b"old", index=index) for index in (1, 2)][::-1]
        error = None
        with monkeypatch.context() as patch:
            fault = FailingOs(patch, number, fail_at)
            try:
                id = take(store, bytes(500), index=3)
            except StorageError as raised:
                error = raised
        if fault.failed is None:
            break
        failed_calls.add(fault.failed)

        for seen in (store, FileSnapshotStore(place)):
            if error is None:  # only deleting old snapshots failed
                assert ids(seen) == [id, old[0]]
                assert len(read(seen, id)) == 500
            else:
                is_unknown = "may or may not exist" in str(error)  # the rename had already happened
                assert type(error) is (StorageError if is_unknown else ERRNOS[number])
                assert "snapshot" in str(error) and os.strerror(number) in str(error)
                assert ids(seen) == old
            assert read(seen, old[0]) == b"old"
        if error is not None:
            assert names(place / "snapshots") == sorted(old)
        take(store, index=4)  # the disk has recovered

    assert failed_calls == {"mkdir", "open", "write", "fsync", "close", "rename", "unlink", "rmdir"}


class FailingOs:
    """A patch that fails the ``fail_at``-th call that modifies the disk."""

    def __init__(self, patch, number, fail_at):
        self.failed = None
        self._calls = 0
        for name in ("mkdir", "open", "write", "fsync", "close", "rename", "unlink", "rmdir"):
            patch.setattr(os, name, self._wrap(name, getattr(os, name), number, fail_at))

    def _wrap(self, name, original, number, fail_at):
        def wrapper(*args, **kwargs):
            self._calls += 1
            if self._calls == fail_at:
                self.failed = name
                if name == "close":
                    original(*args, **kwargs)
                raise OSError(number, os.strerror(number))
            return original(*args, **kwargs)

        return wrapper


def test_disk_full_frees_partial_snapshot_and_sink_stays_failed(store, home, monkeypatch):
    sink = begin(store)

    def full(fd, data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", full)
        with pytest.raises(StoreFullError, match=r"cannot write the snapshot .*Free up disk space"):
            sink.write(bytes(PIECE_BYTES))

    assert names(home) == []
    for call in (lambda: sink.write(b"x"), sink.close):
        with pytest.raises(StoreFullError, match="Free up disk space"):
            call()
    sink.cancel()
    assert ids(store) == []


def test_short_writes_are_continued(store, monkeypatch):
    real = os.write
    monkeypatch.setattr(os, "write", lambda fd, data: real(fd, data[:1000]))
    id = take(store, bytes(range(256)) * 40)

    assert read(store, id) == bytes(range(256)) * 40


def test_failure_to_delete_old_snapshots_is_only_logged(store, caplog, monkeypatch):
    taken = [take(store, index=index) for index in (1, 2)]
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", lambda path: (_ for _ in ()).throw(OSError(errno.EIO, "bad disk")))
        taken.append(take(store, index=3))

    assert ids(store) == [taken[2], taken[1]]
    assert "failed to delete old snapshots" in caplog.text and "manually" in caplog.text
