"""Tests for ``LMDBStore`` under disk faults, process crashes and operator mistakes."""

import errno
import fcntl
import itertools
import json
import os
import re
import resource
import shutil
import signal
import struct
import subprocess
import sys
import threading
from contextlib import closing

import lmdb
import pytest
from lmdb.verify import verify

from pyraft.errors import ConfigError, CorruptStoreError, LogNotFoundError, StorageError, StoreFullError
from pyraft.log import Log, LogType
from pyraft.logstore import LMDBStore
from pyraft.logstore._lmdb import directory, environment, journal, records
from pyraft.logstore._lmdb import verify as lmdb_file

KIB = 1024


def entries(first, last, term=1, size=100):
    return [
        Log(index, term, data=(b"entry %d " % index).ljust(size, b".")) for index in range(first, last + 1)
    ]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "store"


@pytest.fixture
def filled(path, monkeypatch):
    """A closed store with a vote and 500 entries, each in its own block, as release 0.4.0 stored them."""
    with monkeypatch.context() as patch:
        patch.setattr("pyraft.logstore._lmdb.database.join_blocks", list)
        store = LMDBStore(path, server_id="s1", sync=False)
        for log in entries(1, 500):
            store.store_log(log)
        store.set(b"LastVoteCand", b"candidate-s2")
        store.close()
    return path


def run(program, *args, **options):
    """Run ``program`` in a new interpreter and return its output."""
    done = subprocess.run(
        [sys.executable, "-c", PRELUDE + program, *map(str, args)],
        capture_output=True,
        text=True,
        timeout=60,
        **options,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


PRELUDE = """
import os, sys, errno
from pyraft.errors import *
from pyraft.log import Log
from pyraft.logstore import LMDBStore
"""


# Durability


@pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux waits in sync() until directory entries are on disk"
)
def test_store_can_be_created_under_unreadable_parent_directory(path, monkeypatch):
    """An example is a directory with mode 711 that belongs to another user."""
    really_open, syncs, really_sync = os.open, [], os.sync
    path.mkdir()

    def refuse(file, *args, **kwargs):
        if os.fspath(file) == os.fspath(path.parent):
            raise PermissionError(errno.EACCES, "Permission denied", str(file))
        return really_open(file, *args, **kwargs)

    monkeypatch.setattr(os, "open", refuse)
    monkeypatch.setattr(os, "sync", lambda: syncs.append(really_sync()))
    LMDBStore(path).close()

    assert syncs


def test_acknowledged_entries_survive_kill(path):
    writer = subprocess.Popen(
        [
            sys.executable,
            "-u",
            "-c",
            PRELUDE
            + """
store = LMDBStore(sys.argv[1])
index = 1
while True:
    store.store_logs([Log(index + i, 1, data=b"x" * 200) for i in range(3)])
    index += 3
    store.set_uint64(b"acknowledged", index - 1)
    print(index - 1)
""",
            str(path),
        ],
        stdout=subprocess.PIPE,
        text=True,
    )
    acknowledged = [int(writer.stdout.readline()) for _ in range(60)]
    writer.send_signal(signal.SIGKILL)
    acknowledged += [int(line) for line in writer.stdout.read().split()]
    writer.wait()

    store = LMDBStore(path)
    assert store.first_index() == 1
    assert store.last_index() in (acknowledged[-1], acknowledged[-1] + 3)
    assert len(store.get_logs(1, store.last_index(), 1 << 30)) == store.last_index()
    assert store.get_uint64(b"acknowledged") >= acknowledged[-1]
    store.close()


@pytest.mark.quick
def test_commit_syncs_data_and_meta_page(path):
    store = LMDBStore(path)
    flags = store._environment.env.flags()
    store.close()
    assert flags["sync"] and flags["metasync"] and not flags["writemap"] and not flags["map_async"]


def test_new_store_uses_and_keeps_lmdb_0_9_format(path):
    for _ in range(2):
        store = LMDBStore(path)
        assert store._environment.env.lib_version()[:2] == (0, 9)
        store.close()


# Corruption


def flip_a_bit(file, content):
    data = bytearray(file.read_bytes())
    for found in re.finditer(re.escape(content), bytes(data)):  # free pages hold old copies
        data[found.start()] ^= 1
    file.write_bytes(data)


def test_bit_flip_in_entry_is_detected(filled):
    flip_a_bit(filled / "data.mdb", b"entry 250 ")

    store = LMDBStore(filled)
    assert store.get_log(249) == entries(249, 249)[0]
    for read in (lambda: store.get_log(250), lambda: store.get_logs(240, 260, 1 << 20)):
        with pytest.raises(CorruptStoreError, match=r"data\.mdb.*250.*move its data directory away"):
            read()
    with pytest.raises(CorruptStoreError, match="250"):
        store.replace_suffix(entries(250, 250, term=2))
    store.close()


@pytest.mark.quick
def test_bit_flip_in_vote_is_detected(filled):
    flip_a_bit(filled / "data.mdb", b"candidate-s2")

    with pytest.raises(CorruptStoreError, match=r"LastVoteCand.*move its data directory away"):
        LMDBStore(filled)


def test_vote_hidden_by_corrupt_page_is_detected(filled):
    """Otherwise the vote would appear never to have been cast. One bad bit in a record pointer is enough."""
    data = bytearray((filled / "data.mdb").read_bytes())
    for found in re.finditer(b"uLastVoteCand", bytes(data)):
        page, node = found.start() // 4096 * 4096, found.start() % 4096 - 8
        pointers = struct.unpack_from("<9H", data, page + 16)
        if node in pointers:  # overwrite the pointer with its neighbor
            at = pointers.index(node)
            struct.pack_into("<H", data, page + 16 + 2 * at, pointers[at - 1 if at else 1])
    (filled / "data.mdb").write_bytes(data)

    with pytest.raises(CorruptStoreError, match="is corrupt"):
        LMDBStore(filled)


def test_record_under_wrong_key_is_detected(filled):
    env = lmdb.open(str(filled), max_dbs=2)
    logs = env.open_db(b"logs", create=False)
    with env.begin(write=True) as txn:
        txn.put(records.log_key(7), txn.get(records.log_key(8), db=logs), db=logs)
    env.close()

    store = LMDBStore(filled)
    with pytest.raises(CorruptStoreError, match="7"):
        store.get_log(7)
    store.close()


def test_wrong_entry_with_valid_checksum_is_detected():
    key, value = records.encode_block(7, [Log(8, 1).encoded])
    with pytest.raises(CorruptStoreError, match="7 contains the data of entry 8"):
        records.read_block(key, value).log(7)


@pytest.mark.parametrize("percent", [90, 50, 10])
def test_truncated_file_is_rejected_instead_of_killing_process(filled, percent):
    file = filled / "data.mdb"
    os.truncate(file, file.stat().st_size * percent // 100)
    out = run(
        "try: LMDBStore(sys.argv[1])\nexcept CorruptStoreError as error: print(error)",
        filled,
    )
    assert "truncated" in out and "rejoins as a new member" in out


def test_commit_whose_last_write_failed_leaves_healthy_store(path):
    """LMDB then restores the meta page's old transaction ID, but the page still refers to the failed commit."""
    store = LMDBStore(path, sync=False)
    for number in range(5):
        store.set(b"vote", b"n%d" % number)
    store.close()
    file = path / "data.mdb"
    data = bytearray(file.read_bytes())
    numbers = [at + 16 + 24 + 2 * 48 + 8 for at in (0, 4096)]
    data[max(numbers, key=lambda at: data[at])] -= 2
    file.write_bytes(data)

    store = LMDBStore(path)
    assert store.get(b"vote") == b"n3"
    store.close()


@pytest.mark.parametrize("small_commits", [1, 2])
def test_newer_meta_page_determines_required_file_size(path, small_commits):
    # Commits alternate between the two meta pages.
    store = LMDBStore(path, sync=False)
    for index in range(1, small_commits + 1):
        store.store_log(entries(index, index)[0])
    store.store_logs(entries(10, 10, size=500_000))
    store.close()
    os.truncate(path / "data.mdb", 400_000)

    with pytest.raises(CorruptStoreError, match="truncated"):
        lmdb_file.check_data_file(path / "data.mdb")


def test_file_missing_only_free_pages_is_healthy(path, monkeypatch):
    """LMDB does not write a page that one transaction both allocates at the end of the file and frees."""
    monkeypatch.setattr(journal, "MAX_RECORD_BYTES", 0)  # commit each entry directly to LMDB
    store = LMDBStore(path, sync=False)
    # positive: append that many; negative: replace from that index
    steps = [39, -20, 42, 9, 31, -36, 38, 60, -116, 49, -128, 36, -27, -15]
    for term, step in enumerate(steps, 1):
        last = store.last_index()
        for index in range(last + 1, last + step + 1):
            store.store_logs([Log(index, 1, data=b"x" * 100)])
        if step < 0:
            store.replace_suffix([Log(-step, term, data=b"x" * 100)])
    stats = store.stats()
    store.close()
    file = path / "data.mdb"
    assert file.stat().st_size < stats["used_bytes"]

    cut = file.stat().st_size // 2
    torn = shutil.copytree(path, path.with_name("torn"))
    os.truncate(torn / "data.mdb", cut)
    with pytest.raises(CorruptStoreError, match="truncated"):
        LMDBStore(torn)
    assert (torn / "data.mdb").stat().st_size == cut

    store = LMDBStore(path)
    assert store.last_index() == 15
    assert file.stat().st_size >= stats["used_bytes"]
    store.close()


@pytest.mark.nightly
def test_free_list_record_with_surplus_pages_is_healthy(path):
    """LMDB does not shrink a record that it has just written, which can happen after a large deletion."""
    store = LMDBStore(path, sync=False)
    store.set(b"CurrentTerm", b"0")
    for index in range(1, 21):
        store.store_logs([Log(index, 1, data=bytes(8_000_000))])
    store.delete_range(1, 19)
    for vote in range(65):
        store.set(b"CurrentTerm", b"%d" % vote)
    store.close()
    file = path / "data.mdb"
    findings = verify(str(file))
    # The verifier's wording is not a stable API. If it changes, verify.py rejects healthy files.
    patterns = lmdb_file._VALUE_PAGES, lmdb_file._ALL_PAGES
    assert [sum(bool(one.fullmatch(found)) for found in findings) for one in patterns] == [1, 1]
    (finding,) = [one for one in findings if "OVPAGES" in one]

    store = LMDBStore(path)
    assert (store.first_index(), store.last_index(), store.get(b"CurrentTerm")) == (20, 20, b"64")
    store.close()

    page = int(re.search(r"overflow page (\d+)", finding)[1])
    with file.open("r+b") as content:
        content.seek(page * 4096 + 12)  # the page count in the overflow header
        content.write(struct.pack("=I", 3))
    with pytest.raises(CorruptStoreError, match="is corrupt"):
        LMDBStore(path)


def test_leaked_page_is_not_corruption(path):
    """A leak is recognized by the wording of lmdb's verifier, which may change in another version."""
    store = LMDBStore(path, sync=False)
    store.set(b"CurrentTerm", b"0")
    for index in range(1, 4):
        store.store_logs([Log(index, 1, data=bytes(8_000_000))])
    store.close()
    file = path / "data.mdb"
    with file.open("r+b") as content:  # add a page that is neither in use nor free
        metas = content.read(4096), content.read(4096)
        last_page = 16 + 24 + 2 * 48
        newest = max((0, 1), key=lambda n: struct.unpack_from("=Q", metas[n], last_page + 8))
        (pages,) = struct.unpack_from("=Q", metas[newest], last_page)
        content.seek(newest * 4096 + last_page)
        content.write(struct.pack("=Q", pages + 1))
        content.truncate((pages + 2) * 4096)

    (leak,) = verify(str(file))

    assert "a leak" in leak
    assert lmdb_file._verify_pages(file) == []


OPEN_CORRUPT = """
import pathlib
from pyraft.logstore._lmdb import verify as lmdb_file
home = pathlib.Path(sys.argv[1])
healthy = (home / "data.mdb").read_bytes()
for page in range(2, len(healthy) // 4096):
    at = page * 4096
    if sys.argv[2] == "zeros":
        damaged = healthy[:at] + bytes(4096) + healthy[at + 4096 :]
    else:  # the number of records in it
        damaged = healthy[: at + 12] + bytes([healthy[at + 12] ^ 2]) + healthy[at + 13 :]
    (home / "data.mdb").write_bytes(damaged)
    try:
        store = LMDBStore(home)
    except CorruptStoreError as error:
        assert "is corrupt: " in str(error) and "move its data directory away" in str(error), error
        print("refused")
        continue
    assert store.last_index() == 500 == len(store.get_logs(1, 500, 1 << 30)), page
    assert store.get(b"LastVoteCand") == b"candidate-s2"
    store.close()
"""


@pytest.mark.parametrize("damage", ["zeros", "number of records"])
def test_corrupt_page_neither_hides_entries_nor_kills_process(filled, damage):
    assert run(OPEN_CORRUPT, filled, damage).count("refused") > 15


@pytest.mark.parametrize("size", [0, 1, 100, 4096, 5000])
def test_emptied_file_is_not_treated_as_empty_store(filled, size):
    os.truncate(filled / "data.mdb", size)
    with pytest.raises(CorruptStoreError, match=r"data\.mdb"):
        LMDBStore(filled)


def test_missing_file_is_not_treated_as_empty_store(filled):
    (filled / "data.mdb").unlink()
    for _ in range(2):  # the first attempt must not create the file
        with pytest.raises(CorruptStoreError, match=r"data\.mdb is missing, but .* rejoins as a new member"):
            LMDBStore(filled)
        assert not (filled / "data.mdb").exists()


@pytest.mark.parametrize("page", [0, 1])
def test_corrupt_meta_page_is_rejected(filled, page):
    with (filled / "data.mdb").open("r+b") as file:
        file.seek(page * 4096)
        file.write(bytes(4096))
    with pytest.raises(CorruptStoreError, match="not an LMDB 0.9 data file"):
        LMDBStore(filled)


@pytest.mark.quick
@pytest.mark.parametrize("has_journal", [True, False])
def test_nonempty_store_without_identity_file_is_rejected(filled, has_journal):
    if not has_journal:
        (filled / "pyraft.journal").unlink()
    (filled / "pyraft.identity").unlink()
    for _ in range(2):
        with pytest.raises(CorruptStoreError, match="identity"):
            LMDBStore(filled)


def test_corrupt_identity_file_is_rejected(filled):
    (filled / "pyraft.identity").write_bytes(b"{")
    with pytest.raises(CorruptStoreError, match="identity"):
        LMDBStore(filled)


def test_missing_lmdb_lock_file_is_harmless(filled):
    (filled / "lock.mdb").unlink()
    store = LMDBStore(filled)
    assert store.last_index() == 500
    store.close()


# Creation


def half_made(path, *, marker, data):
    path.mkdir()
    if marker:
        (path / "pyraft.creating").touch()
    if data is not None:
        (path / "data.mdb").write_bytes(data)


@pytest.mark.parametrize(
    ("marker", "data"),
    [(False, None), (False, b""), (True, None), (True, b""), (True, b"\0" * 5000), (True, b"torn")],
)
def test_partially_created_store_can_be_opened(path, marker, data):
    half_made(path, marker=marker, data=data)

    store = LMDBStore(path)
    store.store_logs(entries(1, 3))
    store.close()

    store = LMDBStore(path)
    assert store.last_index() == 3
    store.close()
    assert not (path / "pyraft.creating").exists()


@pytest.mark.nightly
@pytest.mark.parametrize("call", ["fsync", "open_db", "_write_identity"])
def test_crash_at_any_creation_step_leaves_directory_that_opens(path, call):
    # Call os._exit at the nth call, for every possible n.
    program = """
import lmdb
from pyraft.logstore._lmdb import directory
call, die_at = sys.argv[2], int(sys.argv[3])
calls = 0
def dying(original):
    def wrapper(*args, **kwargs):
        global calls
        calls += 1
        if calls == die_at: os._exit(7)
        return original(*args, **kwargs)
    return wrapper
if call == "fsync": os.fsync = dying(os.fsync)
elif call == "_write_identity":
    directory.StoreDirectory._write_identity = dying(directory.StoreDirectory._write_identity)
else:
    class Env:
        def __init__(self, env): self.env = env
        def __getattr__(self, name): return getattr(self.env, name)
        def open_db(self, *args, **kwargs): return dying(self.env.open_db)(*args, **kwargs)
    original = lmdb.open
    lmdb.open = lambda *args, **kwargs: Env(original(*args, **kwargs))
LMDBStore(sys.argv[1])
"""
    for die_at in range(1, 50):
        home = path.with_name(f"{call}-{die_at}")
        code = subprocess.run([sys.executable, "-c", PRELUDE + program, home, call, str(die_at)]).returncode
        if code == 0:
            break
        assert code == 7
        store = LMDBStore(home)
        store.store_logs(entries(1, 1))
        store.close()
    assert die_at > 1


@pytest.mark.parametrize("made_by_the_user", [False, True])
def test_directory_and_parents_are_synced_before_use(path, monkeypatch, made_by_the_user):
    synced = []
    original = os.fsync
    monkeypatch.setattr(
        os, "fsync", lambda fd: (synced.append(os.readlink(f"/proc/self/fd/{fd}")), original(fd))
    )
    home = path / "deep" / "down"
    wanted = {home.parent, home}
    if made_by_the_user:
        home.mkdir(parents=True)
    else:
        wanted |= {path.parent, path}

    LMDBStore(home).close()

    assert set(map(str, wanted)) <= set(synced)


def test_directory_of_another_server_is_rejected_with_both_ids(filled):
    with pytest.raises(ConfigError, match=r"'s1'.*'s2'"):
        LMDBStore(filled, server_id="s2")
    LMDBStore(filled, server_id="s1").close()
    LMDBStore(filled).close()


def test_first_server_id_is_persisted(path):
    LMDBStore(path).close()
    LMDBStore(path, server_id="s1").close()
    with pytest.raises(ConfigError, match=r"'s1'.*'s2'"):
        LMDBStore(path, server_id="s2")


def test_newer_format_is_rejected(filled):
    (filled / "pyraft.identity").write_text(json.dumps({"format": 3}))
    with pytest.raises(StorageError, match="format 3"):
        LMDBStore(filled)


def test_path_to_regular_file_raises_storage_error(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(StorageError):
        LMDBStore(tmp_path / "file")


@pytest.mark.parametrize("sizes", [{"map_size": 1}, {"max_map_size": 100}])
def test_too_small_map_size_is_rejected(path, sizes):
    with pytest.raises(ConfigError, match=f"{next(iter(sizes))} must be at least 65536"):
        LMDBStore(path, **sizes)
    with pytest.raises(ConfigError):
        LMDBStore(path, max_map_size=0)
    LMDBStore(path, map_size=65536).close()


# Locking


def test_second_open_in_same_process_is_rejected(path):
    store = LMDBStore(path, server_id="s1")
    with pytest.raises(StorageError, match=rf"process {os.getpid()}, which is this process \(server 's1'\)"):
        LMDBStore(path, server_id="s1")
    store.close()
    LMDBStore(path).close()


@pytest.mark.quick
def test_holder_with_the_same_process_id_in_another_container_is_not_this_process(path, tmp_path):
    LMDBStore(path).close()
    with closing(LMDBStore(tmp_path / "other")), open(path / directory.LOCK, "w") as held:
        print(os.getpid(), "s1", file=held, flush=True)
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(StorageError, match=rf"process {os.getpid()} \(server 's1'\)"):
            LMDBStore(path)


def test_open_from_second_process_reports_lock_holder(path):
    store = LMDBStore(path)
    out = run("try: LMDBStore(sys.argv[1])\nexcept StorageError as error: print(error)", path)
    assert f"in use by process {os.getpid()}" in out
    store.close()


def test_removing_lock_file_does_not_allow_second_open(path):
    store = LMDBStore(path)
    store.store_logs(entries(1, 3))
    (path / "pyraft.lock").unlink()

    out = run("try: LMDBStore(sys.argv[1])\nexcept StorageError as error: print(error)", path)
    with pytest.raises(StorageError, match=r"in use by a process whose pyraft\.lock was removed"):
        LMDBStore(path)

    assert "in use by a process whose pyraft.lock was removed: close that store first" in out
    store.store_logs(entries(4, 4))
    store.close()
    store = LMDBStore(path)
    assert store.last_index() == 4
    store.close()


def test_rejected_open_releases_lock(filled):
    with pytest.raises(ConfigError):
        LMDBStore(filled, server_id="s2")
    out = run("store = LMDBStore(sys.argv[1]); print(store.last_index())", filled)
    assert out == "500\n"


@pytest.mark.quick
def test_forked_child_cannot_use_store(path):
    out = run(
        """
store = LMDBStore(sys.argv[1])
store.store_logs([Log(1, 1, data=b"x")])
store._environment.writing.acquire()  # as if another thread were writing: it does not exist in the child
child = os.fork()
if child == 0:
    calls = dict(
        first_index=lambda: store.first_index(), last_index=lambda: store.last_index(),
        get_log=lambda: store.get_log(1), missing=lambda: store.get_log(9),
        get_logs=lambda: store.get_logs(1, 1, 9), no_logs=lambda: store.get_logs(2, 1, 9),
        store_logs=lambda: store.store_logs([Log(2, 1)]), store_log=lambda: store.store_log(Log(2, 1)),
        replace_suffix=lambda: store.replace_suffix([Log(1, 2)]), delete_range=lambda: store.delete_range(1, 1),
        get=lambda: store.get(b"k"), set=lambda: store.set(b"k", b"v"),
        set_uint64=lambda: store.set_uint64(b"k", 1), get_uint64=lambda: store.get_uint64(b"k"),
        stats=lambda: store.stats(), configuration_indexes=lambda: store.configuration_indexes())
    for name, call in calls.items():
        try: call()
        except StorageError as error: assert isinstance(error.__cause__, ForkedProcessError), name
        else: os._exit(1)
    store.close()
    del store, calls
    os._exit(0)
store._environment.writing.release()
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
store.store_logs([Log(2, 1)])
try: LMDBStore(sys.argv[1])
except StorageError as error: print("still locked")
store.close()
print(LMDBStore(sys.argv[1]).last_index())
""",
        path,
    )
    assert out == "still locked\n2\n"


def test_child_that_outlives_parent_does_not_keep_lock(path):
    reading, writing = os.pipe()
    parent = subprocess.Popen(
        [
            sys.executable,
            "-c",
            PRELUDE
            + """
store = LMDBStore(sys.argv[1])
if os.fork() == 0:
    print("running", flush=True)
    os.read(int(sys.argv[2]), 1)  # until the test closes the pipe
    os._exit(0)
os._exit(0)
""",
            str(path),
            str(reading),
        ],
        pass_fds=[reading],
        stdout=subprocess.PIPE,
    )
    assert parent.wait() == 0
    assert parent.stdout.readline() == b"running\n"

    LMDBStore(path).close()

    os.close(writing)
    os.close(reading)
    parent.stdout.close()


# Capacity


def test_map_grows_during_concurrent_reads(path):
    store = LMDBStore(path, map_size=64 * KIB, sync=False)
    store.store_logs(entries(1, 10))
    done = threading.Event()
    wrong = []

    def read():
        while not done.is_set():
            try:
                if store.get_logs(1, 10, 1 << 20) != entries(1, 10):
                    wrong.append("another log")
            except Exception as error:
                wrong.append(error)

    readers = [threading.Thread(target=read) for _ in range(2)]
    for reader in readers:
        reader.start()
    for first in range(11, 1011, 100):
        store.store_logs(entries(first, first + 99, size=1000))
    done.set()
    for reader in readers:
        reader.join()

    assert wrong == []
    assert store.get_logs(11, 1010, 1 << 30) == entries(11, 1010, size=1000)
    assert store.stats()["map_size"] > 1 << 20
    store.close()


def test_one_batch_can_double_map_several_times(path):
    store = LMDBStore(path, map_size=64 * KIB, sync=False)
    store.store_logs(entries(1, 5, size=1 << 20))
    assert store.last_index() == 5
    store.close()


def test_write_beyond_max_map_size_fails_until_entries_are_deleted(path):
    store = LMDBStore(path, map_size=64 * KIB, max_map_size=1 << 20, sync=False)
    store.store_logs(entries(1, 400, size=1000))

    with pytest.raises(StoreFullError, match=f"max_map_size={1 << 20}"):
        store.store_logs(entries(401, 1500, size=1000))
    with pytest.raises(StoreFullError):
        store.replace_suffix(entries(200, 1500, term=2, size=1000))

    assert store.last_index() == 400
    assert store.get_logs(1, 400, 1 << 30) == entries(1, 400, size=1000)
    assert store.stats()["map_size"] == 1 << 20
    store.delete_range(1, 300)
    store.store_logs(entries(401, 500, size=1000))
    assert (store.first_index(), store.last_index()) == (301, 500)
    store.close()


def test_map_growth_beyond_address_space_leaves_store_unchanged(path):
    out = run(
        """
import resource
store = LMDBStore(sys.argv[1], map_size=1 << 20, sync=False)
store.store_logs([Log(1, 1, data=b"x")])
in_use = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (in_use + (8 << 20), resource.RLIM_INFINITY))
try:
    for index in range(2, 100):
        store.store_logs([Log(index, 1, data=b"x" * 500_000)])
except StoreFullError as error:
    print("address space" in str(error) or "cannot map" in str(error))
print(store.last_index() == index - 1, store.get_log(1).data == b"x")
store.close()
""",
        path,
    )
    assert out == "True\nTrue True\n"


def test_map_size_beyond_address_space_is_explained(path):
    limit = (2 << 30, resource.RLIM_INFINITY)
    out = run(
        "try: LMDBStore(sys.argv[1], map_size=4 << 30)\nexcept StorageError as error: print(error)",
        path,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, limit),
    )
    assert "smaller map_size" in out


def test_default_map_fits_a_limited_address_space_and_grows(path):
    LMDBStore(path).close()  # The file now records the full default size.
    out = run(
        """
store = LMDBStore(sys.argv[1], sync=False)
initial = store.stats()["map_size"]
store.store_logs([Log(index, 1, data=bytes(1 << 20)) for index in range(1, 21)])
print(initial >> 20, store.stats()["map_size"] >> 20)
""",
        path,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (1 << 30, resource.RLIM_INFINITY)),
    )
    assert out == "16 32\n"


FILL_THE_DISK = """
store = LMDBStore(sys.argv[1])
index = 1
try:
    while True:
        store.store_logs([Log(index, 1, data=b"x" * 50_000)])
        index += 1
except StoreFullError as error:
    print("full", error.__cause__ is not None)
print(store.last_index() == index - 1, store.get_log(index - 1).data == b"x" * 50_000)
try: store.set(b"k", b"v")
except StorageError as error: print("Restart the server" in str(error))
store.close()
store = LMDBStore(sys.argv[1])
print(store.last_index() == index - 1)
store.delete_range(1, index // 2)
store.store_logs([Log(index, 1, data=b"x" * 50_000)])
store.close()
"""


def test_full_disk_raises_store_full_until_reopened(tmp_path):
    mounted = tmp_path / "disk"
    mounted.mkdir()
    mount = ["unshare", "-Urm", "sh", "-c", 'mount -t tmpfs -o size=2m tmpfs "$0" && exec "$@"', str(mounted)]
    if not shutil.which("unshare") or subprocess.run([*mount, "true"], capture_output=True).returncode:
        pytest.skip("cannot mount a tmpfs here; another test injects ENOSPC")
    done = subprocess.run(
        [*mount, sys.executable, "-c", PRELUDE + FILL_THE_DISK, str(mounted / "store")],
        capture_output=True,
        text=True,
    )
    assert done.stdout == "full True\nTrue True\nTrue\nTrue\n", done.stderr


# Write failures


def lmdb_error(kind, code):
    error = kind("mdb_txn_commit", code)
    error.code = code  # set as lmdb itself does
    return error


@pytest.mark.quick
@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (lmdb_error(lmdb.DiskError, errno.ENOSPC), StoreFullError),
        (lmdb_error(lmdb.Error, errno.EDQUOT), StoreFullError),
        (lmdb_error(lmdb.Error, errno.EIO), StorageError),
        (lmdb.PanicError("mdb_txn_commit"), StorageError),
    ],
    ids=["no space", "quota", "I/O error", "panic"],
)
def test_failed_commit_blocks_writes_until_store_is_reopened(path, monkeypatch, error, kind):
    store = LMDBStore(path)
    store.store_logs(entries(1, 3))
    store.set(b"k", b"before")

    def fail(txn):
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(store._environment, "_commit", fail)
        with pytest.raises(kind) as raised:
            store.store_logs(entries(4, 6, size=30_000))
        assert type(raised.value) is kind
        assert raised.value.__cause__ is error

    for write in (
        lambda: store.store_log(entries(4, 4)[0]),
        lambda: store.replace_suffix(entries(3, 3, term=2)),
        lambda: store.delete_range(1, 1),
        lambda: store.set(b"k", b"after"),
    ):
        with pytest.raises(StorageError, match="an earlier write to .* failed.*Restart the server"):
            write()
    assert store.last_index() == 3
    assert store.get_logs(1, 3, 1 << 20) == entries(1, 3)
    store.close()

    store = LMDBStore(path)
    assert store.last_index() == 3
    store.store_logs(entries(4, 6))
    assert store.get(b"k") == b"before"
    store.close()


@pytest.mark.quick
def test_macos_also_flushes_last_page(path, monkeypatch):
    flushed = []

    class Environment:
        def __getattr__(self, name):
            return getattr(environment, name)

        def sync(self, force):
            flushed.append(force)
            environment.sync(force)

    store = LMDBStore(path)
    environment = store._environment.env
    monkeypatch.setattr(store._environment, "env", Environment())
    monkeypatch.setattr(store._environment, "_needs_extra_sync", False)
    store.set(b"CurrentTerm", b"7")
    assert not flushed  # LMDB has already flushed it
    monkeypatch.setattr(store._environment, "_needs_extra_sync", True)
    store.set(b"CurrentTerm", b"8")
    assert flushed == [True]
    store.close()


def test_directory_entries_left_by_killed_process_are_synced(filled, monkeypatch):
    synced = []
    monkeypatch.setattr(directory, "sync_directory", synced.append)
    LMDBStore(filled).close()
    assert filled in synced


def test_signal_between_commit_and_publish_blocks_writes(path, monkeypatch):
    store = LMDBStore(path)

    def commit_and_interrupt(txn):
        txn.commit()
        raise KeyboardInterrupt

    monkeypatch.setattr(store._environment, "_commit", commit_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        store.store_logs(entries(1, 3, size=30_000))
    monkeypatch.undo()

    with pytest.raises(StorageError, match="an earlier write to .* failed"):
        store.store_logs(entries(1, 1))
    store.close()
    store = LMDBStore(path)
    assert store.last_index() == 3  # the interrupted write may have been stored
    store.close()


def test_write_that_fails_halfway_is_rolled_back(path, monkeypatch):
    store = LMDBStore(path)
    store.store_logs(entries(1, 5))

    def fail(*args):
        raise RuntimeError("in the middle")

    with monkeypatch.context() as patch:
        patch.setattr(store._database, "put", fail)
        with pytest.raises(RuntimeError):
            store.replace_suffix(entries(2, 9, term=2))

    assert store.get_logs(1, 5, 1 << 20) == entries(1, 5)
    store.store_logs(entries(6, 6))
    store.close()
    store = LMDBStore(path)
    assert store.get_logs(1, 6, 1 << 20) == entries(1, 6)
    store.close()


@pytest.mark.parametrize("indexes", [[0], [2, 2], [3, 2], [-1], [2**64]])
def test_non_ascending_indexes_are_rejected(path, indexes):
    store = LMDBStore(path)
    with pytest.raises(ConfigError):
        store.store_logs([Log(index, 1, encoded=b"") for index in indexes])
    assert store.last_index() == 0
    store.close()


def test_longest_key_works_and_longer_key_is_rejected(path):
    store = LMDBStore(path)
    store.set(b"k" * 510, b"v")
    assert store.get(b"k" * 510) == b"v"
    for call in (lambda: store.set(b"k" * 511, b"v"), lambda: store.get(b"k" * 511)):
        with pytest.raises(ConfigError, match="510"):
            call()
    store.close()


# Closing


def test_calls_on_closed_store_raise(path):
    store = LMDBStore(path)
    store.store_logs(entries(1, 1))
    store.close()
    store.close()
    calls = [
        store.first_index,
        lambda: store.get_log(1),
        lambda: store.get_log(2),
        lambda: store.set(b"k", b"v"),
        store.stats,
        lambda: store.store_logs(entries(2, 2)),
    ]
    for call in calls:
        with pytest.raises(StorageError, match="closed"):
            call()


def grow(store):
    store._environment.grow(lmdb.MapFullError("mdb_put"))


def fail_to_write(store):
    with pytest.raises(RuntimeError):
        store._write(lambda txn: exec("raise RuntimeError"))


@pytest.mark.parametrize("act", [LMDBStore.close, grow, fail_to_write])
def test_close_grow_and_abort_wait_for_active_reader(path, act):
    # Closing and growing unmap the reader's memory, and py-lmdb's abort would wait forever.
    store = LMDBStore(path, map_size=1 << 20)
    store.store_logs(entries(1, 1))
    inside, leave = threading.Event(), threading.Event()
    order = []

    def read(txn):
        inside.set()
        leave.wait(timeout=30)
        order.append("read")
        return txn.get(records.log_key(1), db=store._environment.logs)

    def write():
        act(store)
        order.append("done")

    reader = threading.Thread(target=store._environment.read, args=(read,))
    writer = threading.Thread(target=write)
    reader.start()
    inside.wait()
    writer.start()
    while not store._environment._map_lock._has_writer and writer.is_alive():
        pass
    leave.set()
    reader.join()
    writer.join()

    assert order == ["read", "done"]
    store.close()


# State that restarts rely on


def test_failed_write_does_not_change_configuration_indexes(path, monkeypatch):
    store = LMDBStore(path)
    store.store_logs([Log(1, 1, LogType.CONFIGURATION), *entries(2, 3)])

    def fail(txn):
        raise lmdb.Error("mdb_txn_commit", errno.EIO)

    monkeypatch.setattr(store._environment, "_commit", fail)
    with pytest.raises(StorageError):
        store.replace_suffix([Log(1, 2, LogType.COMMAND), Log(2, 2, LogType.CONFIGURATION)])
    assert store.configuration_indexes() == (1,)
    store.close()
    store = LMDBStore(path)
    assert store.configuration_indexes() == (1,)
    store.close()


def test_block_can_be_split_at_any_entry(path):
    store = LMDBStore(path, sync=False)
    store.store_logs(entries(1, 20))  # one block
    store.close()
    store = LMDBStore(path, sync=False)
    assert store._environment.env.begin().stat(store._environment.logs)["entries"] == 1

    store.store_logs(entries(5, 6, term=2))
    store.delete_range(1, 2)
    store.delete_range(10, 12)
    store.replace_suffix(entries(18, 18, term=3))

    assert store.get_logs(3, 9, 1 << 20) == [*entries(3, 4), *entries(5, 6, 2), *entries(7, 9)]
    for index in (2, 10, 12, 19):
        with pytest.raises(LogNotFoundError):
            store.get_log(index)
    assert store.get_logs(13, 18, 1 << 20) == [*entries(13, 17), *entries(18, 18, 3)]
    store.close()


def test_stats_report_space_usage(path):
    store = LMDBStore(path, map_size=1 << 20, sync=False)
    store.store_logs(entries(5, 104, size=2000))
    stats = store.stats()
    assert stats["map_size"] == 1 << 20
    assert stats["entries"] == 100
    assert 200_000 < stats["live_bytes"] <= stats["used_bytes"] < 300_000
    store.close()


# The journal


def copy_as_if_killed(path, to):
    """Copy the files of an open store, as a killed process would leave them."""
    shutil.copytree(path, to)
    return to


def test_small_appends_go_to_journal_and_survive_kill(path, tmp_path):
    store = LMDBStore(path)
    store.store_logs([Log(1, 1, LogType.CONFIGURATION, b"c"), *entries(2, 10)])
    store.stage_commit_index(7)
    store.replace_suffix(entries(11, 15))  # followers append through this method
    assert store.stats()["journal_bytes"] == 2 * 4096
    assert store._environment.env.begin().stat(store._environment.logs)["entries"] == 0

    other = LMDBStore(copy_as_if_killed(path, tmp_path / "killed"))
    assert (other.first_index(), other.last_index(), other.get_commit_index()) == (1, 15, 7)
    assert other.configuration_indexes() == (1,)
    assert other.get_logs(2, 15, 1 << 20) == entries(2, 15)
    other.store_logs(entries(16, 16))
    again = LMDBStore(copy_as_if_killed(tmp_path / "killed", tmp_path / "killed again"))
    assert again.get_logs(2, 16, 1 << 20) == entries(2, 16)
    again.close()
    other.close()
    store.close()


def test_full_journal_is_moved_to_database_with_overflowing_batch(path, tmp_path):
    store = LMDBStore(path, sync=False)
    overflowing = 512 * KIB // 4096
    for index in range(1, overflowing + 1):
        store.store_logs(entries(index, index))
        assert (store.stats()["journal_bytes"] == 0) == (index == overflowing)
    store.store_logs(entries(index + 1, index + 1))
    assert store.stats()["journal_bytes"] == 4096

    other = LMDBStore(copy_as_if_killed(path, tmp_path / "killed"))
    assert other.get_logs(1, index + 1, 1 << 20) == entries(1, index + 1)
    other.close()
    store.close()


def test_clean_close_moves_journal_to_database(path):
    store = LMDBStore(path)
    store.store_logs([*entries(1, 2), Log(3, 1, LogType.CONFIGURATION)])
    store.stage_commit_index(2)
    store.store_logs(entries(4, 4))
    store.close()
    assert b"entry 2 " in (path / "data.mdb").read_bytes()

    store = LMDBStore(path)
    assert (store.last_index(), store.get_commit_index(), store.configuration_indexes()) == (4, 2, (3,))
    store.close()


@pytest.mark.parametrize(
    "cut",
    [
        lambda store: store.delete_range(1, 30),
        lambda store: store.delete_range(1, 20),
        lambda store: store.delete_range(15, 25),
        lambda store: store.delete_range(25, 27),
        lambda store: store.delete_range(15, 20),
        lambda store: store.delete_range(2, 3),
        lambda store: store.replace_suffix(entries(25, 26, term=2)),
        lambda store: store.replace_suffix(entries(5, 26, term=2)),
        lambda store: store.store_logs(entries(22, 23, term=2)),
        lambda store: store.store_logs(entries(5, 6, term=2)),
        lambda store: store.store_logs(entries(19, 22, term=2)),
        lambda store: store.store_logs(entries(40, 41)),
    ],
)
def test_any_change_to_log_with_journal_tail_survives_kill(path, tmp_path, cut):
    store = LMDBStore(path, sync=False)
    store.store_logs(entries(1, 20, size=4000))  # in the database
    for index in range(21, 31):
        store.store_logs(entries(index, index))  # in the journal

    cut(store)

    for expected in (store, LMDBStore(copy_as_if_killed(path, tmp_path / "killed"))):
        assert everything(expected) == everything(store)
    expected.store_logs(entries(50, 50))
    assert expected.get_log(50) == entries(50, 50)[0]
    expected.close()
    store.close()


def everything(store):
    held = []
    for index in range(1, 60):
        try:
            held.append(store.get_log(index))
        except LogNotFoundError:
            continue
    return store.first_index(), store.last_index(), store.configuration_indexes(), held


def test_batches_with_gaps_and_arbitrary_first_index_survive_kill(path, tmp_path):
    gaps = [*entries(7, 8), *entries(11, 12)]
    store = LMDBStore(path)
    store.store_logs(gaps)
    other = LMDBStore(copy_as_if_killed(path, tmp_path / "with gaps"))
    assert everything(other) == everything(store) == (7, 12, (), gaps)
    other.close()
    store.delete_range(7, 12)
    store.store_logs(entries(30, 31))
    other = LMDBStore(copy_as_if_killed(path, tmp_path / "anywhere"))
    assert everything(other) == everything(store) == (30, 31, (), entries(30, 31))
    other.close()
    store.close()


def test_journal_that_skips_entries_is_corrupt(path, tmp_path, monkeypatch):
    with closing(LMDBStore(path, sync=False)) as store, monkeypatch.context() as patch:
        store.store_logs(entries(1, 3))
        patch.setattr("pyraft.logstore._lmdb.database.LogContent.is_followed_by", lambda *_: True)
        store.store_logs(entries(5, 6))
        killed = copy_as_if_killed(path, tmp_path / "killed")

    with pytest.raises(CorruptStoreError, match="continues with entry 5 after entry 3"):
        LMDBStore(killed)


def test_compaction_below_tail_leaves_journal_unchanged(path):
    store = LMDBStore(path, sync=False)
    store.store_logs(entries(1, 20, size=4000))
    store.store_logs(entries(21, 22))
    store.delete_range(1, 20)
    assert store.stats()["journal_bytes"] == 4096
    assert (store.first_index(), store.last_index()) == (21, 22)
    store.close()


def test_reader_retries_when_log_changes_concurrently(path, monkeypatch):
    """The writer replaces the tail after the reader has read it and before the reader opens its transaction."""
    store = LMDBStore(path, sync=False)
    store.store_logs(entries(1, 20, size=4000))
    store.store_logs(entries(21, 25))
    read, changes = store._environment.read, [lambda: store.replace_suffix(entries(20, 24, term=2))]

    def change_and_read(work):
        if changes:
            changes.pop()()
            store.store_logs(entries(25, 26, term=2))
        return read(work)

    monkeypatch.setattr(store._environment, "read", change_and_read)
    logs = store.get_logs(18, 25, 1 << 20)
    assert [(log.index, log.term) for log in logs] == [(18, 1), (19, 1)] + [(i, 2) for i in range(20, 26)]
    monkeypatch.undo()
    store.close()


@pytest.mark.quick
def test_reader_fails_when_disk_state_is_unknown(path, monkeypatch):
    """The commit moved the tail into the database but is never published, so retrying would loop forever."""
    store = LMDBStore(path)
    store.store_logs(entries(1, 5))

    def commit_and_interrupt(txn):
        txn.commit()
        raise KeyboardInterrupt

    monkeypatch.setattr(store._environment, "_commit", commit_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        store.delete_range(5, 5)
    monkeypatch.undo()
    read, attempts = store._environment.read, itertools.count()

    def read_a_few_times(work):
        assert next(attempts) < 100, "the reader keeps retrying"
        return read(work)

    monkeypatch.setattr(store._environment, "read", read_a_few_times)
    with pytest.raises(StorageError, match="an earlier write to .* failed.*Restart the server"):
        store.get_logs(1, 5, 1 << 20)
    store.close()


def test_concurrent_readers_never_see_mix_of_old_and_new_entries(path):
    """Each batch has a single term and replaces the end of the log, so terms must never decrease with the
    index.
    """
    store = LMDBStore(path, sync=False)
    store.store_logs(entries(1, 100, term=1))
    done, wrong = threading.Event(), []

    def read():
        while not done.is_set():
            try:
                logs = store.get_logs(90, store.last_index(), 1 << 20)
            except LogNotFoundError:
                continue
            terms = [log.term for log in logs]
            if terms != sorted(terms) or [log.index for log in logs] != list(range(90, 90 + len(logs))):
                wrong.append([(log.index, log.term) for log in logs])

    readers = [threading.Thread(target=read) for _ in range(2)]
    for reader in readers:
        reader.start()
    for term in range(2, 120):
        first = 95 + term % 7
        if term % 5:
            store.store_logs(entries(store.last_index() + 1, store.last_index() + 3, term))
        else:
            store.replace_suffix(entries(first, first + 4, term, size=20_000 if term % 10 else 100))
    done.set()
    for reader in readers:
        reader.join()
    store.close()
    assert wrong == []


@pytest.mark.quick
@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (OSError(errno.ENOSPC, "no space"), StoreFullError),
        (OSError(errno.EIO, "unplugged"), StorageError),
        (KeyboardInterrupt(), KeyboardInterrupt),
    ],
    ids=["no space", "I/O error", "signal"],
)
def test_failed_journal_write_blocks_further_writes(path, monkeypatch, error, kind):
    store = LMDBStore(path)
    store.store_logs(entries(1, 3))

    def fail(fd, data, at):
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", fail)
        with pytest.raises(kind) as raised:
            store.store_logs(entries(4, 6))
    assert kind is KeyboardInterrupt or "pyraft.journal" in str(raised.value)
    assert store.last_index() == 3
    for write in (lambda: store.store_logs(entries(4, 4)), lambda: store.set(b"k", b"v")):
        with pytest.raises(StorageError, match="an earlier write to .* failed.*Restart the server"):
            write()
    assert store.get_logs(1, 3, 1 << 20) == entries(1, 3)
    store.close()

    store = LMDBStore(path)
    assert store.get_logs(1, store.last_index(), 1 << 20) == entries(1, 3)
    store.close()


@pytest.mark.quick
def test_signal_after_journal_write_blocks_further_writes(path, monkeypatch):
    store = LMDBStore(path)
    write = store._journal._write

    def write_and_interrupt(blocks, at):
        write(blocks, at)
        raise KeyboardInterrupt

    monkeypatch.setattr(store._journal, "_write", write_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        store.store_logs(entries(1, 3))
    monkeypatch.undo()
    with pytest.raises(StorageError, match="an earlier write to .* failed"):
        store.store_logs(entries(1, 1))
    store.close()
    store = LMDBStore(path)
    assert store.last_index() == 3
    store.close()


@pytest.mark.quick
def test_journal_accepts_only_what_fits_in_database(path):
    store = LMDBStore(path, map_size=64 * KIB, max_map_size=512 * KIB, sync=False)
    index = 1
    try:
        while True:
            store.store_logs(entries(index, index, size=3000))
            index += 1
    except StoreFullError:
        pass
    assert store.last_index() == index - 1
    store.close()

    store = LMDBStore(path, max_map_size=1024 * KIB, sync=False)
    assert store.stats()["journal_bytes"] == 0
    assert store.get_logs(1, index - 1, 1 << 30) == entries(1, index - 1, size=3000)
    store.store_logs(entries(index, index, size=3000))
    store.close()


def test_tail_stays_in_journal_if_database_is_full(path, monkeypatch):
    store = LMDBStore(path)
    store.store_logs(entries(1, 3))

    def full(txn):
        raise lmdb_error(lmdb.DiskError, errno.ENOSPC)

    monkeypatch.setattr(store._environment, "_commit", full)
    store.close()
    monkeypatch.undo()

    store = LMDBStore(path)
    assert store.stats()["journal_bytes"] == 4096
    assert store.get_logs(1, 3, 1 << 20) == entries(1, 3)
    store.close()


@pytest.mark.parametrize(
    ("damage", "finding"),
    [
        (lambda path: (path / "pyraft.journal").unlink(), "missing"),
        (lambda path: os.truncate(path / "pyraft.journal", 8192), "8192 bytes"),
        (lambda path: flip_a_bit(path / "pyraft.journal", b"entry 2 "), "neither to record 0 nor"),
    ],
    ids=["missing", "truncated", "flipped"],
)
def test_corrupt_journal_is_rejected(path, tmp_path, damage, finding):
    store = LMDBStore(path)
    store.store_logs(entries(1, 3))
    killed = copy_as_if_killed(path, tmp_path / "killed")
    store.close()
    damage(killed)
    for _ in range(2):
        with pytest.raises(
            CorruptStoreError, match=rf"pyraft\.journal is corrupt: .*{finding}.*move its data directory away"
        ):
            LMDBStore(killed)


def test_database_older_than_its_journal_is_rejected(path, tmp_path):
    store = LMDBStore(path)
    store.store_logs(entries(1, 3))
    shutil.copy(path / "data.mdb", tmp_path / "older")
    store.delete_range(3, 3)  # moves the tail into the database
    store.store_logs(entries(3, 3, term=2))
    killed = copy_as_if_killed(path, tmp_path / "killed")
    store.close()
    shutil.copy(tmp_path / "older", killed / "data.mdb")

    with pytest.raises(CorruptStoreError, match="ahead of the database"):
        LMDBStore(killed)


def test_older_database_is_rejected_after_clean_shutdown(path, tmp_path):
    for first in (1, 4, 7, 10):
        store = LMDBStore(path)
        store.store_logs(entries(first, first + 2))
        store.close()
        if first == 1:
            shutil.copy(path / "data.mdb", tmp_path / "older")
    shutil.copy(tmp_path / "older", path / "data.mdb")

    with pytest.raises(CorruptStoreError, match="ahead of the database"):
        LMDBStore(path)


def test_error_names_lock_file_that_cannot_be_opened(path):
    LMDBStore(path).close()
    (path / "lock.mdb").unlink()
    (path / "lock.mdb").mkdir()
    with pytest.raises(StorageError, match=r"lock\.mdb"):
        LMDBStore(path)


@pytest.mark.quick
def test_files_of_another_server_are_rejected(tmp_path):
    for id in ("n1", "n2"):
        store = LMDBStore(tmp_path / id, server_id=id)
        store.set(b"vote", id.encode())
        store.close()
    for name in ("data.mdb", "pyraft.journal"):
        shutil.copy(tmp_path / "n2" / name, tmp_path / "n1" / name)

    with pytest.raises(CorruptStoreError, match="files from two servers may have been mixed"):
        LMDBStore(tmp_path / "n1", server_id="n1")


def test_journal_not_contiguous_with_database_is_rejected(path, tmp_path):
    store = LMDBStore(path)
    store.store_logs(entries(1, 3))
    killed = copy_as_if_killed(path, tmp_path / "killed")
    store.close()
    env = lmdb.open(str(killed), max_dbs=2)
    with env.begin(write=True) as txn:
        key, value = records.encode_block(7, [Log(7, 1).encoded])
        txn.put(key, value, db=env.open_db(b"logs", txn))
    env.close()

    with pytest.raises(CorruptStoreError, match="continues with entry 1 after entry 7"):
        LMDBStore(killed)


def without_journal(path):
    """Convert a closed store to format 1, which has no journal."""
    (path / "pyraft.journal").unlink()
    identity = json.loads((path / "pyraft.identity").read_text())
    (path / "pyraft.identity").write_text(json.dumps({**identity, "format": 1}))
    env = lmdb.open(str(path), max_dbs=2)
    with env.begin(write=True) as txn:
        assert txn.delete(b"pjournal", db=env.open_db(b"stable", txn))
    env.close()


@pytest.mark.quick
def test_database_without_record_of_its_journal_is_rejected(filled):
    identity = (filled / "pyraft.identity").read_bytes()
    without_journal(filled)
    (filled / "pyraft.identity").write_bytes(identity)
    with pytest.raises(CorruptStoreError, match="has no record of its journal"):
        LMDBStore(filled)


@pytest.mark.parametrize("leftover", [None, b"", b"torn"])
def test_format_1_store_is_read_and_gains_journal(filled, tmp_path, leftover):
    without_journal(filled)
    if leftover is not None:
        (filled / "pyraft.journal").write_bytes(leftover)
    for _ in range(2):
        store = LMDBStore(filled, server_id="s1")
        assert store.get_logs(1, 500, 1 << 20) == entries(1, 500)
        assert store.get(b"LastVoteCand") == b"candidate-s2"
        store.close()
    identity = json.loads((filled / "pyraft.identity").read_text())
    assert (identity["format"], identity["server_id"]) == (2, "s1")


def test_format_1_store_with_full_map_gains_journal(path):
    for count in (30, 60, 100, 200):
        home = path / str(count)
        home.mkdir(parents=True)
        env = lmdb.open(str(home), max_dbs=2, map_size=4 << 20, lib_version=0)
        with env.begin(write=True) as txn:
            env.open_db(b"stable", txn)
            with txn.cursor(env.open_db(b"logs", txn)) as cursor:
                cursor.putmulti(records.encode_batch(entries(1, count, size=1000)).items)
        env.close()
        (home / "pyraft.identity").write_text(json.dumps({"format": 1, "server_id": None}))

        store = LMDBStore(home, map_size=64 * KIB, sync=False)
        assert store.last_index() == count
        store.close()


def test_journal_without_database_is_not_treated_as_empty_store(filled):
    (filled / "data.mdb").unlink()
    (filled / "pyraft.identity").unlink()
    for _ in range(2):
        with pytest.raises(
            CorruptStoreError, match=r"pyraft\.journal exists, but pyraft\.identity is missing"
        ):
            LMDBStore(filled)


def test_creation_marker_left_by_crash_is_removed(filled):
    (filled / "pyraft.creating").touch()
    LMDBStore(filled).close()
    assert not (filled / "pyraft.creating").exists()


@pytest.mark.nightly
@pytest.mark.parametrize("call", ["fsync", "_write_identity"])
def test_crash_while_adding_journal_leaves_store_that_opens(filled, tmp_path, call):
    without_journal(filled)
    program = """
from pyraft.logstore._lmdb import directory
die_at, calls = int(sys.argv[2]), 0
def dying(original):
    def wrapper(*args):
        global calls
        calls += 1
        if calls == die_at: os._exit(7)
        return original(*args)
    return wrapper
if sys.argv[3] == "fsync": os.fsync = dying(os.fsync)
else: directory.StoreDirectory._write_identity = dying(directory.StoreDirectory._write_identity)
LMDBStore(sys.argv[1]).close()
"""
    for die_at in itertools.count(1):
        copy = shutil.copytree(filled, tmp_path / str(die_at))
        done = subprocess.run([sys.executable, "-c", PRELUDE + program, copy, str(die_at), call])
        store = LMDBStore(copy)
        assert store.get_logs(1, 500, 1 << 20) == entries(1, 500)
        store.store_logs(entries(501, 501))
        store.close()
        if done.returncode == 0:
            break
        assert done.returncode == 7
    assert die_at > 1


@pytest.mark.parametrize(
    ("record", "finding"),
    [
        (b"short", "cannot decode a record"),
        (records.encode_append(records.EncodedBatch([], [(1, 1)], []), 0), "no entries"),
        (
            records.encode_append(records.EncodedBatch([records.encode_block(9, [b"x"])], [(1, 1)], []), 0),
            "entry 9, but entry 1 was expected",
        ),
    ],
    ids=["short", "empty", "with a gap"],
)
def test_invalid_journal_record_is_rejected(record, finding):
    with pytest.raises(CorruptStoreError, match=finding):
        records.decode_append(record)


def test_killed_reader_in_another_process_does_not_grow_file(path):
    """The stale reader slot of an operator's tool, for example, would prevent reuse of all later pages."""
    store = LMDBStore(path, sync=False, map_size=32 << 20)

    def write(first):
        for index in range(first, first + 100):
            store.store_log(Log(index, 1, data=bytes(70_000)))
            store.delete_range(1, index - 5)

    write(1)
    tool = "import lmdb; txn = lmdb.open(sys.argv[1], readonly=True, max_dbs=9).begin(); os._exit(0)"
    run(tool, path)
    sizes = []
    for first in range(101, 501, 100):
        write(first)
        sizes.append((path / "data.mdb").stat().st_size)

    assert sizes[-1] == sizes[1]
    assert sizes[-1] < 8 << 20  # although 28 MB were written since
    store.close()


@pytest.mark.parametrize("page_bytes", [4096, 16384, 65536])
def test_space_is_reserved_for_every_page_size(page_bytes):
    """Moving a journal record changes at least a leaf, a branch and the free list in each database."""
    assert environment.space_for_tail(0, page_bytes) >= 10 * page_bytes


def test_compaction_does_not_delete_later_entries_because_of_a_corrupt_key(path):
    for first in (1, 11, 21, 31):
        store = LMDBStore(path, sync=False)
        store.store_logs(entries(first, first + 9))
        store.close()
    with lmdb.open(str(path), max_dbs=2) as env, env.begin(env.open_db(b"logs"), write=True) as txn:
        txn.put(records.log_key(22), txn.pop(records.log_key(30)))
    store = LMDBStore(path, sync=False)

    with pytest.raises(CorruptStoreError, match="checksum"):
        store.delete_range(1, 25)
    store.close()
