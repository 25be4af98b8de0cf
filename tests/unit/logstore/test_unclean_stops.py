"""Whatever a write of ``LMDBStore`` has acknowledged is found again, whether or not the store was closed.

The cases are each pair of writes, with sizes that take one sector of the journal, several blocks, or the database.
"""

import shutil
from contextlib import closing
from itertools import product

import lmdb
import pytest

from pyraft import Log
from pyraft.logstore import InmemStore, LMDBStore
from pyraft.logstore._lmdb.directory import IDENTITY
from pyraft.logstore._lmdb.journal import BLOCK, FILE_BYTES, MAX_RECORD_BYTES

WRITES = ["append", "overwrite", "replace", "compact", "truncate", "clear", "vote"]


def write(store, kind, term, size):
    first, last = store.first_index() or 20, store.last_index() or 22
    index = last + 1 if kind == "append" else last - 1
    logs = [Log(index, term, data=bytes([term]) * size)]
    store.stage_commit_index(term)
    match kind:
        case "append" | "overwrite":
            store.store_logs(logs)
        case "replace":
            store.replace_suffix(logs)
        case "vote":
            store.set(b"vote", bytes([term]))
        case _:
            store.delete_range(last if kind == "truncate" else first, first if kind == "compact" else last)


def content(store):
    indexes = range(store.first_index() or 1, store.last_index() + 1)
    logs = [(log.index, log.term, hash(log.data)) for log in map(store.get_log, indexes)]
    return store.get(b"vote"), store.get_commit_index(), logs


@pytest.mark.parametrize(
    "steps",
    [
        *([(first, BLOCK), (second, 1)] for first, second in product(WRITES, repeat=2)),
        *([(kind, MAX_RECORD_BYTES), ("append", 1)] for kind in WRITES[:3]),
        [("append", MAX_RECORD_BYTES - 200)] * (FILE_BYTES // MAX_RECORD_BYTES + 1),
    ],
    ids=lambda steps: str(steps[:2]),
)
def test_a_restart_finds_every_acknowledged_write(tmp_path, steps):
    model = InmemStore()
    with closing(LMDBStore(tmp_path / "closed", sync=False)) as store:
        for term, (kind, size) in enumerate([("append", 1)] * 4 + steps, 1):
            for each in store, model:
                write(each, kind, term, size)
        assert content(store) == content(model)
        shutil.copytree(tmp_path / "closed", tmp_path / "killed")
    for name in "closed", "killed":
        with closing(LMDBStore(tmp_path / name, sync=False)) as store:
            assert content(store) == content(model)


def test_a_new_database_is_synced_before_the_directory_claims_to_have_one(tmp_path, monkeypatch):
    open_environment, syncs = lmdb.open, []

    class Observed:
        def __init__(self, *arguments, **options):
            self.environment = open_environment(*arguments, **options)

        def __getattr__(self, name):
            return getattr(self.environment, name)

        def sync(self, force=False):
            self.environment.sync(force)
            syncs.append((force, (tmp_path / IDENTITY).exists()))

    monkeypatch.setattr(lmdb, "open", Observed)
    LMDBStore(tmp_path, sync=False).close()

    assert (True, False) in syncs
