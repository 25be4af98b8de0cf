"""Tests for the key-value store: revisions, compare-and-set, paging and change feeds."""

import io
import random
import sys
import threading

import msgpack
import pytest

from pyraft import CommandFailedError, ConfigError, ConflictError, CorruptStoreError, StateFullError, Store
from pyraft.store import Entry, commands
from pyraft.store._encoding.codec import pack_answer
from pyraft.testing import SimCluster, check_fsm
from tests.unit.store.logs import feed, state_of

write, add = commands.write, commands.add

EVERYTHING = [
    write({"a": b"1", "b": b"2"}),
    write({"a": b"3"}, expect={"a": 3, "c": 0}),
    write({"a": b"4"}, expect={"a": 3}),
    write({}, ["b", "none"]),
    write({}, ["b"]),
    write({"z": b""}, bound=True),
    add("n", 5),
    add("a", -9),
    write({"text": b"one"}),
    add("text"),
    b"none",
    commands.enqueue("q", b"item"),
    commands.enqueue("q", b"other"),
    commands.acquire("q"),
    *(write({f"many/{number * 7 % 50}": b"x"}) for number in range(40)),
]


def test_store_passes_fsm_conformance_check():
    # The lambda skips the slow subprocess checks, which test_sessions.py runs.
    check_fsm(lambda: Store(), EVERYTHING)


def test_the_revision_of_a_key_is_the_index_of_its_last_write():
    store = Store()

    assert feed(store, write({"a": b"1", "b": b"2"}), write({"a": b"3"}), first=7) == [7, 8]

    assert store.get("a") == Entry("a", b"3", 8)
    assert store.get("b") == Entry("b", b"2", 7)
    assert store.get("c") is None


def test_write_is_atomic():
    store = Store()
    feed(store, write({"a": b"1", "b": b"2"}), first=7)

    (conflict,) = feed(store, write({"a": b"9", "c": b"9"}, ["b"], {"a": 7, "b": 6, "d": 3}), first=8)

    assert isinstance(conflict, ConflictError)
    assert conflict.found == {"b": 7, "d": 0}
    assert [entry.value for entry in store.page().entries] == [b"1", b"2"]
    assert feed(store, write({"a": b"9"}, ["b"], {"a": 7, "b": 7, "d": 0}), first=9) == [9]
    assert store.page().entries == [Entry("a", b"9", 9)]


@pytest.mark.parametrize("obstacle", [None, "revision", "missing key", "existing key", "size", "no session"])
@pytest.mark.parametrize("position", [0, 1, 2])
@pytest.mark.parametrize("shares_batch", [False, True])
def test_write_changes_all_keys_or_none_whichever_key_fails(obstacle, position, shares_batch):
    puts, expect = dict.fromkeys("abc", b"new"), dict.fromkeys("abc", 1)
    key, old = "abc"[position], dict.fromkeys("abcd", b"old")
    if obstacle == "missing key":
        del old[key]
    elif obstacle == "size":
        puts[key] = bytes(2000)
    expect[key] = {"revision": 2, "existing key": 0}.get(obstacle, 1)
    batch = write(old), write(puts, ["d"], expect, bound=obstacle == "no session")
    store = Store()
    store.set_limit("store_bytes", 2000)

    if not shares_batch:
        feed(store, batch[0], first=1)
    *_, result = feed(store, *batch, first=1) if shares_batch else feed(store, batch[1], first=2)

    assert isinstance(result, Exception) == bool(obstacle)
    values, revision = (old, 1) if obstacle else (puts, 2)
    assert store.page().entries == [Entry(key, value, revision) for key, value in values.items()]


def test_delete_result_shows_whether_key_existed():
    store = Store()
    feed(store, write({"a": b"1"}), first=1)

    assert feed(store, write({}, ["a"]), write({}, ["a"]), write({}, [], {"a": 0}), first=2) == [2, 0, 4]


def test_add_accepts_only_integer_values():
    store = Store()

    answers = feed(
        store, add("n"), add("n", 41), write({"t": b" 7"}), add("t"), add("n", (1 << 63) - 1), first=1
    )

    assert answers[:2] == [1, 42]
    assert store.get("n").value == b"42"
    assert [answer.kind for answer in answers[3:]] == ["NotANumber", "NotANumber"]


def test_pages_are_in_key_order_regardless_of_write_order():
    store, model, rng = Store(), {}, random.Random(5)
    for index in range(1, 4001):
        key = f"{rng.choice('abc')}/{rng.randrange(1500)}"
        if rng.random() < 0.3:
            feed(store, write({}, [key]), first=index)
            model.pop(key, None)
        else:
            feed(store, write({key: b"x"}), first=index)
            model[key] = index

    for prefix in ("", "b/", "b/1", "d"):
        seen, after, more = [], "", True
        while more:
            page = store.page(prefix, after, limit=97)
            seen += [(entry.key, entry.revision) for entry in page.entries]
            after, more = page.entries[-1].key if page.entries else "", page.more
        assert seen == sorted(item for item in model.items() if item[0].startswith(prefix))


def test_page_is_limited_in_bytes_but_has_at_least_one_key():
    store = Store()
    feed(store, write({"a": b"x" * 9000, "b": b"", "c": b"x" * 9000}), first=1)

    assert [entry.key for entry in store.page(most_bytes=10).entries] == ["a"]
    assert [entry.key for entry in store.page(most_bytes=10_000).entries] == ["a", "b"]
    assert store.page(most_bytes=10_000).more


def test_page_is_consistent_during_concurrent_writes():
    store, torn = Store(), []
    feed(store, write({"a": b"0", "b": b"0"}), first=1)
    over = threading.Event()

    def read():
        while not over.is_set():
            page = store.page()
            if len({entry.value for entry in page.entries}) > 1 or page.entries[0].revision != page.index:
                torn.append(page)
            first, second = store.get("a"), store.get("b")
            if second.revision < first.revision:
                torn.append((first, second))

    reader = threading.Thread(target=read)
    reader.start()
    for index in range(2, 3000):
        feed(store, write({"a": b"%d" % index, "b": b"%d" % index}), first=index)
    over.set()
    reader.join()

    assert not torn


def test_full_store_rejects_only_writes_that_grow_it():
    store = Store()
    store.set_limit("store_bytes", 1000)
    feed(store, write({"a": b"x" * 800}), first=1)

    refused = feed(
        store, write({"b": b"x"}), write({"a": b"x" * 900}), commands.enqueue("q", b""), add("n"), first=2
    )
    taken = feed(store, write({"a": b"x" * 700}), write({"b": b"x" * 600}, ["a"]), write({}, ["b"]), first=6)

    assert [type(answer) for answer in refused] == [StateFullError] * 4
    assert taken == [6, 7, 8]
    assert store.sizes().bytes == 0


class Watcher:
    """A client-side replica built from the change feed."""

    def __init__(self, prefix, most_bytes):
        self.prefix, self.most_bytes, self.cursor = prefix, most_bytes, None
        self.table, self.restarts = {}, 0

    def poll(self, store):
        while (changes := store.changes(self.cursor, self.prefix, self.most_bytes)) is not None:
            assert self.cursor is None or changes.index > self.cursor
            self.cursor = changes.index
            if changes.is_full:
                self.table = {}
                self.restarts += 1
            self.table.update(changes.puts)
            for key in changes.deletes:
                self.table.pop(key, None)


@pytest.mark.parametrize("recent_bytes", [0, 600, 5000, 1 << 20])
def test_watcher_converges_for_any_history_buffer_size(recent_bytes):
    rng = random.Random(recent_bytes)
    stores = [Store(recent_bytes=recent_bytes), Store(recent_bytes=recent_bytes // 2)]
    watchers = [Watcher(prefix, size) for prefix in ("", "a", "nobody") for size in (0, 500, 1 << 20)]
    for index in range(1, 1000):
        keys = rng.sample([first + second for first in "abc" for second in "0123456789"], 4)
        command = write(dict.fromkeys(keys[:3], b"%d" % index), keys[3:])
        for store in stores:
            feed(store, command, first=index)
        if rng.random() < 0.01:
            stores[0].restore(io.BytesIO(state_of(stores[0])))
        for watcher in watchers:
            if rng.random() < 0.1:
                watcher.poll(rng.choice(stores))

    for watcher in watchers:
        watcher.poll(stores[0])
        wanted = {entry.key: entry for entry in stores[0].page(watcher.prefix).entries}
        assert watcher.table == wanted
    assert (watchers[0].restarts > 100) == (recent_bytes < 1000)


def test_lagging_member_returns_no_changes_for_newer_cursor():
    store = Store()
    feed(store, write({"a": b"1"}), first=5)

    assert store.changes(5) is None
    assert store.changes(9) is None
    assert store.changes(None).is_full


def test_watcher_is_reset_after_restore_of_older_state():
    store, before, since = Store(), Watcher("", 1 << 20), Watcher("", 1 << 20)
    feed(store, write({"a": b"old"}), first=4)
    backup = state_of(store)
    feed(store, write({"a": b"new", "b": b"new"}), first=5)
    before.poll(store)

    store.restore(io.BytesIO(backup))
    since.poll(store)
    feed(store, write({"c": b"later"}), first=9)
    for watcher in (before, since):
        watcher.poll(store)
        assert {key: entry.value for key, entry in watcher.table.items()} == {"a": b"old", "c": b"later"}
    assert (before.restarts, since.restarts) == (2, 1)


def test_watcher_is_reset_after_restore_without_later_writes():
    store, watcher = Store(), Watcher("", 1 << 20)
    feed(store, write({"a": b"old"}), first=4)
    backup = state_of(store)
    feed(store, write({"a": b"new"}), first=5)
    watcher.poll(store)

    store.restore(io.BytesIO(backup))
    assert not store.reaches(watcher.cursor)
    changes = store.changes(watcher.cursor)
    assert changes.is_full
    assert (changes.puts["a"].value, changes.index) == (b"old", 4)
    assert store.changes(changes.index) is None
    assert store.changes(9) is None  # a cursor beyond any local index came from a member that is ahead


def test_watcher_behind_restored_snapshot_gets_full_state():
    """This happens when a watch's member restarts or installs a snapshot and no write follows."""
    store, restored, watcher = Store(), Store(), Watcher("", 1 << 20)
    feed(store, write({"a": b"1", "b": b"1"}), first=1)
    watcher.poll(store)
    feed(store, write({"a": b"2"}, ["b"]), first=2)

    restored.restore(io.BytesIO(state_of(store)))
    watcher.poll(restored)
    assert {key: entry.value for key, entry in watcher.table.items()} == {"a": b"2"}


def test_subscribers_are_notified_and_their_errors_are_only_logged(caplog):
    store, notified = Store(), []
    store.subscribe(lambda: 1 / 0)
    cancel = store.subscribe(lambda: notified.append(store.index))

    feed(store, write({"a": b"1"}), write({"a": b"2"}), first=1)
    store.restore(io.BytesIO(state_of(store)))
    cancel()
    feed(store, write({"a": b"3"}), first=3)

    assert notified == [2, 2]
    assert "ZeroDivisionError" in caplog.text


def test_subscription_is_not_lost_during_concurrent_unsubscribes():
    store, switch = Store(), sys.getswitchinterval()
    is_over = threading.Event()

    def come_and_go():
        while not is_over.is_set():
            store.subscribe(lambda: None)()

    other = threading.Thread(target=come_and_go)
    sys.setswitchinterval(1e-6)
    try:
        other.start()
        notified = []
        for number in range(500):
            store.subscribe(lambda number=number: notified.append(number))
    finally:
        is_over.set()
        other.join()
        sys.setswitchinterval(switch)
    feed(store, write({"a": b"1"}), first=1)
    assert notified == [*range(500)]


def test_corrupt_snapshot_is_rejected_and_state_is_unchanged():
    store = Store()
    feed(store, *EVERYTHING, first=3)
    intact, entries = state_of(store), store.page().entries

    for broken in (
        b"",
        b"{}",
        intact[:-1],
        intact[:200],
        intact + b"\x01",
        intact.replace(b"many/1", b"\xff\xff\xff\xff/1"),
    ):
        with pytest.raises(CorruptStoreError):
            store.restore(io.BytesIO(broken))

    assert store.page().entries == entries


def test_rejected_commands_do_not_stop_simulated_cluster():
    with SimCluster(servers=3, seed=1, fsm=Store) as cluster:
        revision = cluster.apply(write({"a": b"1"}))
        with pytest.raises(ConflictError):
            cluster.apply(write({"a": b"2"}, expect={"a": 0}))
        with pytest.raises(CommandFailedError):
            cluster.apply(b"no command")
        assert cluster.leader().fsm.get("a").revision == revision
        cluster.check()


def test_recent_bytes_must_be_an_integer():
    with pytest.raises(ConfigError, match="recent_bytes"):
        Store(recent_bytes="64 MiB")


@pytest.mark.parametrize("value", [True, -256, 0, 255, 256, 65_535, 65_536, (1 << 32) - 1, 1 << 32])
def test_integer_results_have_the_same_bytes_as_with_msgpack(value):
    assert pack_answer(value) == msgpack.packb([0, value])
