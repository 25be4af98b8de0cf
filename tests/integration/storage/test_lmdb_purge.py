"""``LMDBStore`` rewrites its files without the deleted entries, while it accepts writes."""

import errno
import os
import shutil
import subprocess
import sys
from contextlib import closing
from random import Random

import pytest

from pyraft import Log, StorageError
from pyraft.logstore import InmemStore, LMDBStore
from pyraft.logstore._lmdb import copying
from tests.support.erasure import MARK, files_with_mark

pytestmark = pytest.mark.quick


def append(stores, count, text="kept", term=1, size=300):
    first = stores[0].last_index() + 1
    for store in stores:
        store.store_logs(
            [Log(index, term, data=text.encode().ljust(size)) for index in range(first, first + count)]
        )


def content(store):
    first, last = store.first_index(), store.last_index()
    logs = store.get_logs(first, last, 1 << 30) if last else []
    return [(log.index, log.term, log.data) for log in logs], store.get(b"vote")


@pytest.fixture
def stores(tmp_path, monkeypatch):
    """A store that has deleted its marked entries, and a model of it."""
    monkeypatch.setattr(copying, "_STEP_BYTES", 1)
    with closing(LMDBStore(tmp_path / "store", sync=False)) as store:
        stores = store, InmemStore()
        for text, count in (MARK, 300), (MARK, 30), ("kept", 900), ("kept", 3):
            append(stores, count, text)
        for each in stores:
            each.set(b"vote", b"n2")
            each.delete_range(1, 330)
        yield stores


def assert_equal_even_after_a_restart(stores, tmp_path):
    store, model = stores
    append(stores, 1)
    append(stores, 400)
    store.check_files()
    assert content(store) == content(model)
    assert not (tmp_path / "store/pyraft.purging").exists()
    with closing(LMDBStore(shutil.copytree(tmp_path / "store", tmp_path / "killed"))) as restarted:
        assert content(restarted) == content(model)


def test_no_file_keeps_a_deleted_entry(stores, tmp_path):
    (tmp_path / "store/data.mdb").chmod(0o640)
    assert files_with_mark(tmp_path) == ["store/data.mdb", "store/pyraft.journal"]

    stores[0]._pyraft_purge(lambda size: None)

    assert not files_with_mark(tmp_path)
    assert (tmp_path / "store/data.mdb").stat().st_mode & 0o777 == 0o640
    assert_equal_even_after_a_restart(stores, tmp_path)


def change(stores, kind, random):
    first, last, term = stores[0].first_index(), stores[0].last_index(), random.randrange(2, 1000)
    for store in stores:
        match kind:
            case "vote":
                store.set(b"vote", b"%d" % term)
            case "compact":
                store.delete_range(first, min(first + term // 4, last - 1))
            case "compact up to the journal":
                append([store], 2)
                store.delete_range(first, last)
            case "replace the suffix":
                store.replace_suffix([Log(index, term) for index in range(first + 1, last + 1)])
            case "overwrite":
                store.store_logs([Log(first + 300, term)])
            case "truncate":
                store.delete_range(first + 1, last)
                append([store], last - first, term=term)
            case "empty":
                store.delete_range(first, last)
                store.store_logs([Log(index, term) for index in range(first, last + 1)])
            case _:
                append([store], 1 if kind == "append to the journal" else 300)


@pytest.mark.parametrize("seed", range(8))
def test_appends_votes_and_compactions_continue_during_the_copy(stores, tmp_path, seed):
    random, kinds = Random(seed), ["vote", "compact", "append to the journal", "append"]
    changes = [*random.choices(kinds, k=random.randint(4, 8))]

    stores[0]._pyraft_purge(lambda size: changes and change(stores, changes.pop(), random))

    assert not files_with_mark(tmp_path)
    assert_equal_even_after_a_restart(stores, tmp_path)


@pytest.mark.parametrize(
    "kind",
    [
        "vote",
        "append",
        "compact",
        "compact up to the journal",
        "replace the suffix",
        "overwrite",
        "truncate",
        "empty",
    ],
)
def test_a_change_just_before_the_switch_is_kept(stores, tmp_path, monkeypatch, kind):
    changes, copy_log = [kind], copying.DataFileCopy.copy_log

    def copy_and_change(self, check):
        copy_log(self, check)
        if changes:
            change(stores, changes.pop(), Random(0))

    monkeypatch.setattr(copying.DataFileCopy, "copy_log", copy_and_change)

    stores[0]._pyraft_purge(lambda size: None)

    assert not files_with_mark(tmp_path)
    assert_equal_even_after_a_restart(stores, tmp_path)


def test_a_log_that_keeps_being_replaced_fails_the_purge(stores, tmp_path):
    random = Random(0)
    with pytest.raises(StorageError, match="replaced during each copy"):
        stores[0]._pyraft_purge(lambda size: size > 1 and change(stores, "overwrite", random))

    assert_equal_even_after_a_restart(stores, tmp_path)


@pytest.mark.parametrize("call", ["pyraft.logstore._lmdb.copying.sync_file", "os.replace"])
def test_the_store_keeps_working_if_the_copy_fails(stores, tmp_path, monkeypatch, call):
    def fail(*arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch, pytest.raises(StorageError, match="No space left"):
        patch.setattr(call, fail)
        stores[0]._pyraft_purge(lambda size: None)

    assert_equal_even_after_a_restart(stores, tmp_path)


def test_the_store_accepts_no_write_if_the_switch_may_not_be_durable(stores, monkeypatch):
    def fail(path):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr("pyraft.logstore._lmdb.environment.sync_directory", fail)
    with pytest.raises(StorageError, match="Input/output error"):
        stores[0]._pyraft_purge(lambda size: None)

    with pytest.raises(StorageError, match="Restart the server"):
        stores[0].set(b"vote", b"n3")


def test_the_files_of_a_directory_that_has_taken_its_place_are_left_alone(stores, tmp_path):
    (tmp_path / "store").rename(tmp_path / "moved")
    LMDBStore(tmp_path / "store").close()
    before = {path: path.read_bytes() for path in (tmp_path / "store").iterdir()}

    with pytest.raises(StorageError):
        stores[0]._pyraft_purge(lambda size: None)

    assert {path: path.read_bytes() for path in (tmp_path / "store").iterdir()} == before


def test_a_start_deletes_the_copy_of_a_killed_process(tmp_path):
    LMDBStore(tmp_path).close()
    (tmp_path / "pyraft.purging").write_text(MARK)

    LMDBStore(tmp_path).close()

    assert not files_with_mark(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("commits", [0, 1])
def test_another_process_may_have_the_old_file_open(stores, tmp_path, commits):
    for _ in range(commits):  # LMDB alternates between two meta pages.
        change(stores, "vote", Random(0))
    program = "import lmdb, sys; env = lmdb.open(sys.argv[1], readonly=True); print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program, tmp_path / "store"], **pipes) as reader:
        reader.stdout.readline()
        stores[0]._pyraft_purge(lambda size: None)
        assert_equal_even_after_a_restart(stores, tmp_path)
        reader.communicate(b"\n")
