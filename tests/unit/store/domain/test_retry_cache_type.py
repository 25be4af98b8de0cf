"""A ``RetryCache`` in the state of a ``Replicated`` class."""

from dataclasses import dataclass
from io import BytesIO

import pytest

from pyraft import ConfigError, Log, Replicated, RetryCache, command
from pyraft.fsm import UpdateNeededError
from pyraft.store import SqliteFSM, TypeCodec, encode_call, encode_migration

ADVICE = "RetryCache, list it in the class statement"


@dataclass
class Account:
    retries: object


def load(data):
    (cache := RetryCache()).restore(BytesIO(data))
    return cache


SAME = TypeCodec(RetryCache, RetryCache.snapshot, load)
HEX = TypeCodec(RetryCache, lambda cache: cache.snapshot().hex(), lambda text: load(bytes.fromhex(text)))
LAYOUTS = ["separate", "shared", "class body", "shared in the class body"]


def counter_class(layout, declared=RetryCache):
    """Return a new class, which shares nothing with the others, as in another process."""

    def attributes():
        first, second, third = [RetryCache()] * 3 if "shared" in layout else [RetryCache() for _ in range(3)]
        return first, second, {"ann": Account(third)}

    class Counter(Replicated, types=[declared, Account]):
        if "class body" in layout:
            first, second, accounts = attributes()

        def __init__(self):
            self.count = 0
            if "class body" not in layout:
                self.first, self.second, self.accounts = attributes()

        @command
        def add(self, key):
            caches = self.first, self.second, self.accounts["ann"].retries
            return [cache.once(key, None, self.next) for cache in caches]

        def next(self):
            self.count += 1
            return self.count

    return Counter


def add(state, keys):
    return [state.apply(Log(1, data=encode_call(type(state).add, key))) for key in keys]


@pytest.mark.parametrize("keys", ["", "ab"])
@pytest.mark.parametrize(
    ("layout", "writer", "reader"),
    [
        *((layout, RetryCache, RetryCache) for layout in LAYOUTS),
        ("separate", HEX, HEX),
        ("separate", SAME, RetryCache),
        ("separate", RetryCache, SAME),
    ],
)
def test_restored_member_agrees_with_the_others(layout, writer, reader, keys, caplog):
    state, restored = counter_class(layout, writer)(), counter_class(layout, reader)()
    add(state, keys)
    restored.restore(BytesIO(state.snapshot()))

    assert add(restored, "acc") == add(state, "acc")
    assert restored.digest()() == state.digest()()
    assert not caplog.text


@pytest.mark.parametrize("layout", LAYOUTS)
def test_migration_keeps_the_keys(layout):
    first = counter_class(layout)

    class Second(first, version=2, previous=first, compatible_with=1):
        def migrate(self, old): ...

    state, unchanged = Second(), counter_class(layout)()
    state.apply(Log(1, data=encode_call(first.add, "b")))
    state.apply(Log(2, data=encode_migration(Second)))
    state.restore(BytesIO(state.snapshot()))

    assert add(state, "ab") == add(unchanged, "bab")[1:]


def test_stored_form_is_the_snapshot_of_the_cache():
    class Holder(Replicated, types=[RetryCache]):
        def __init__(self):
            self.retries = RetryCache()

    assert Holder().snapshot().endswith(b"\xa7retries\x81\xab$RetryCache\xc4\x1e" + RetryCache().snapshot())


def test_own_codec_still_stores_an_immutable_value():
    assert counter_class("shared", SAME)().snapshot() == counter_class("separate", SAME)().snapshot()


def test_unlisted_cache_gets_advice_at_the_assignment():
    with pytest.raises(ConfigError, match=ADVICE):
        counter_class("separate", ValueError)()


@pytest.mark.parametrize("item", [RetryCache(), Account(RetryCache())])
def test_unlisted_cache_gets_advice_from_the_snapshot(item):
    class Holder(Replicated, types=[Account]):
        def __init__(self):
            self.items = []

        @command
        def add(self, key):
            self.items.append(item)

    add(state := Holder(), "a")
    with pytest.raises(ConfigError, match=ADVICE):
        state.snapshot()


@pytest.mark.parametrize("declared", [ValueError, SAME])
def test_unlisted_cache_in_the_class_body_is_refused(declared):
    with pytest.raises(UpdateNeededError, match=r"first holds a RetryCache.*types=\[RetryCache\]"):
        add(counter_class("class body", declared)(), "a")


def test_sqlite_rejects_the_type_because_it_stores_no_attributes():
    with pytest.raises(ConfigError, match="RetryCache"):

        class Shop(SqliteFSM, types=[RetryCache]):
            pass


def test_cache_without_keys_keeps_its_size():
    state, restored = counter_class("separate")(), counter_class("separate")()
    state.first.resize(150)
    restored.restore(BytesIO(state.snapshot()))
    assert add(restored, "abcdea") == add(state, "abcdea")
