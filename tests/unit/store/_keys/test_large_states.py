"""Tests that no single step of a ``Store`` handles the entire state, and of the chunks that make this possible."""

import gc
import io
import random
import sys
import tracemalloc
from hashlib import sha256

import msgpack
import pytest

from pyraft import CorruptStoreError, Log, Sessions, Store
from pyraft.store import commands, extensions
from pyraft.store._keys import locks_and_queues as semaphores
from pyraft.store._keys import snapshot as store_snapshot
from pyraft.store._keys import table
from pyraft.store._keys.table import Cells
from pyraft.store._sessions import digest as digests
from pyraft.store.changes import CHANGE_OVERHEAD, OVERHEAD, pack_cell
from pyraft.store.versions import raise_version
from tests.unit.store.logs import feed, state_of

COUNT = 1000


def new_store(**options):
    store = Store(**options)
    store._cluster_version = 4
    return store


def random_keys(count):
    rng = random.Random(1)
    return {f"user/{rng.getrandbits(128):032x}": rng.randbytes(100) for _ in range(count)}


def everything():
    """Return a state with keys, and with ready, delayed and dead items."""
    fsm = Sessions(Store())
    dying = [commands.enqueue("q", b"dead", max_attempts=1)] * COUNT
    takes = [(commands.acquire("q"), extensions.do(2, n, n)) for n in range(1, COUNT + 1)]
    feed(
        fsm,
        (b"", raise_version(4)),  # The pinned bytes contain the version.
        (b"", extensions.open_session(10)),
        *dying,
        *takes,
        (b"", extensions.end_session(2)),
        *[commands.enqueue("q", b"ready"), commands.enqueue("q", b"delayed", delay=5)] * COUNT,
        commands.write(random_keys(COUNT)),
        (commands.write({"large": bytes(5000), "é": b""}, bound=True), extensions.do(ttl=5)),
    )
    assert fsm.store.queue_size("q") == (COUNT, COUNT, 0, COUNT)
    return fsm


def reachable(root):
    """Return the data that ``root`` refers to."""
    found, pending = {}, [root]
    while pending:
        one = pending.pop()
        if id(one) not in found and not callable(one):
            found[id(one)] = one
            pending += [*gc.get_referents(one), *(one if type(one) is dict else ())]
    return list(found.values())


@pytest.mark.parametrize("seed", range(4))
def test_cells_and_their_copies_behave_like_sorted_dicts(monkeypatch, seed):
    monkeypatch.setattr(table, "_CHUNK_KEYS", 8)
    rng, cells, model, copies = random.Random(seed), Cells(), {}, []

    def name(*lengths):
        return "".join(rng.choices("\0ab\U0010ffff", k=rng.randint(*lengths)))

    for step in range(1500):
        key, prefix, roll = name(1, 5), name(0, 3), rng.random()
        under = sorted(item for item in model.items() if item[0].startswith(prefix))
        if roll < (0.85 if step % 500 < 300 else 0.1):
            cell = bytes(rng.choice([0, 3, 3000])), step, rng.choice([0, 2**63])
            assert cells.put(key, pack_cell(*cell)) == model.get(key)
            model[key] = cell
        elif roll < 0.93:
            key = rng.choice([key, *model])
            assert cells.pop(key) == model.pop(key, None)
        elif roll < 0.98:
            copies.append((cells.copy(prefix), under))
        elif roll < 0.995:
            copies.append((cells.pop_prefix(prefix), under))
            model = {key: cell for key, cell in model.items() if not key.startswith(prefix)}
        else:
            cells = Cells(cells.rows())
        assert (cells.get(key), len(cells)) == (model.get(key), len(model))
        assert list(cells.items(key)) == sorted(item for item in model.items() if item[0] >= key)
        assert max(map(len, cells._chunks)) <= 8
        assert all(len(chunk) >= 2 for chunk in cells._chunks[:-1])
    assert [list(copy.items()) for copy, _ in copies] == [expected for _, expected in copies]


def test_snapshot_and_digest_sort_in_pieces_and_keep_their_bytes(monkeypatch):
    def recording_sort(items, **options):
        result = sorted(items, **options)
        sizes.append(len(result))
        return result

    fsm, sizes, sink = everything(), [], io.BytesIO()
    monkeypatch.setattr(table, "_SORT_ITEMS", 300)
    for module in table, semaphores, digests, store_snapshot:
        monkeypatch.setattr(module, "sorted", recording_sort, raising=False)
    snapshot, digest = fsm.snapshot(), fsm.digest()
    assert not sizes
    feed(fsm, commands.write(random_keys(COUNT)), commands.purge("q"), first=10 * COUNT)

    snapshot.persist(sink)

    # The hash is that of a stored snapshot, which has the optional first line.
    assert (sha256(b"upgrade-pyraft\n" + sink.getvalue()).hexdigest()[:16], digest().hex()[:16]) == (
        "fbdb440ee20608ce",
        "49f2ff7c2ea36efe",
    )
    assert max(sizes) <= table._CHUNK_KEYS
    assert table.sorted_in_pieces(random_keys(COUNT)) == sorted(random_keys(COUNT))


def test_garbage_collector_tracks_no_object_per_key_or_item():
    fsm, copy = everything(), Sessions(Store())
    copy.restore(io.BytesIO(state_of(fsm)))
    gc.collect()
    assert sum(map(gc.is_tracked, reachable([fsm, copy]))) < COUNT / 4


def test_keys_their_history_and_a_snapshot_share_their_memory():
    store = new_store()
    feed(store, commands.write(random_keys(10_000)))
    alone = sum(map(sys.getsizeof, reachable(store)))
    snapshot = store.snapshot()
    feed(store, commands.write({"user/8": b""}), first=2)

    assert alone < 1.5 * store.sizes().bytes
    assert sum(map(sys.getsizeof, reachable([store, snapshot]))) < 1.03 * alone


def test_readers_share_a_large_value():
    store = new_store()
    feed(store, commands.write({"a": bytes(5000)}))
    assert store.get("a").value is store.changes(None).puts["a"].value is store.changes(0).puts["a"].value


def test_replaced_keys_are_freed_chunk_by_chunk_and_without_the_lock():
    class Chunks(list):
        def pop(self):
            was_locked.append(store._lock.locked())
            return super().pop()

    store, was_locked = new_store(), []
    feed(store, commands.write(random_keys(COUNT)))
    chunks = store._table.cells._chunks = Chunks(store._table.cells._chunks)
    expected = [False] * len(chunks)
    store.restore(io.BytesIO(state_of(Store())))
    assert was_locked == expected


def test_queue_is_read_in_pieces():
    class Source(io.BytesIO):
        def read(self, size):
            assert size <= 256 << 10
            return super().read(size)

    store, copy = new_store(), Store()
    feed(store, *[commands.enqueue("q", bytes(300_000))] * 5)
    copy.restore(Source(state_of(store)))
    assert copy.sizes() == store.sizes()


@pytest.mark.parametrize("last", [["0", b"", 1, 0], ["1999", b"", 1, 0], ["z", b"", -1, 0], ["z", 1, 1, 0]])
def test_snapshot_with_a_misplaced_or_invalid_key_is_rejected(last):
    values = [[1, 1 << 30, 1001, 0], *([str(n), b"", 1, 0] for n in range(1000, 2000)), last]
    with pytest.raises(CorruptStoreError, match="truncated or corrupt"):
        Store().restore(io.BytesIO(store_snapshot.MAGIC + b"".join(map(msgpack.packb, values))))


@pytest.mark.parametrize("fits", [True, False])
def test_watch_gets_all_of_a_deleted_prefix_or_else_a_full_snapshot(fits):
    keys = random_keys(COUNT)
    store = new_store(recent_bytes=sum(len(key) + CHANGE_OVERHEAD for key in keys) - (not fits))
    assert feed(store, commands.write(keys | {"z": b""}), commands.delete_prefix("user/")) == [1, COUNT]

    changes = store.changes(1, most_bytes=1)

    assert (changes.index, changes.is_full, changes.deletes) == (2, not fits, sorted(keys) * fits)
    assert bool(store._history._changes) == fits
    assert store.sizes() == (1, 1 + OVERHEAD, 0)
    feed(store, commands.write({"a": b""}), first=3)
    assert [*store.changes(2).puts] == ["a"]


@pytest.mark.parametrize("odd", [(b"", 0), (bytes(2049), 0), (b"", 1), (bytes(2049), 1 << 56)])
def test_deleting_a_prefix_equals_deleting_its_keys_in_order(odd):
    cells = {key: (value, 0) for key, value in random_keys(COUNT).items()}
    for number, key in enumerate(list(cells)[:20]):
        cells[key] = odd[0], odd[1] * (number % 7)
    at_once, singly = table.KeyTable(Cells()), table.KeyTable(Cells())
    for keys in at_once, singly:
        for key, (value, session) in (cells | {"z": (b"kept", 0)}).items():
            keys.put({key: value}, 1, session)

    at_once.delete_prefix("user/")
    for key in sorted(cells):
        singly.delete(key)

    assert (at_once.bytes, at_once.emptied_sessions) == (singly.bytes, singly.emptied_sessions)
    assert not at_once.has_sessions()


@pytest.mark.parametrize("size", [0, 2048, 2049])
def test_history_counts_packed_and_large_values_alike(size):
    store = new_store(recent_bytes=3 * (1 + size + CHANGE_OVERHEAD))
    feed(store, *[commands.write({"a": bytes(size)})] * 200)
    assert (store.reaches(196), store.reaches(197)) == (False, True)


@pytest.mark.parametrize("command", [commands.add("visits", 1), commands.write({"key": bytes(100)})])
def test_history_of_small_changes_stays_within_its_limit(command):
    store = Store(recent_bytes=1 << 19)
    tracemalloc.start()
    try:
        for index in range(1, 6000):
            store.apply(Log(index, 1, data=command))
        assert tracemalloc.get_traced_memory()[0] < 1 << 19
    finally:
        tracemalloc.stop()
