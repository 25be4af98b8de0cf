"""The shortcuts for large states produce the same bytes as the general encoding."""

import io
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import cached_property
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import msgpack
import pytest
from pydantic import BaseModel

from pyraft import ConfigError, CorruptStoreError, Replicated
from pyraft.store._keys import snapshot as store_snapshot
from pyraft.store.domain import values
from pyraft.store.domain.replicated_state import pack_state, unpack_state


@dataclass
class Mutable:
    first: Any
    second: Any = 0

    @cached_property
    def cache(self):
        return 1


@dataclass(frozen=True)
class Frozen:
    first: Any
    second: Any = field(default_factory=tuple)


@dataclass(slots=True)
class Slotted:
    first: Any
    second: Any = None


class Named(NamedTuple):
    first: Any
    second: Any = False


class Model(BaseModel, extra="allow"):
    first: Any
    second: Any = 0
    _hidden: Any = None


class SlottedWithDict(Slotted):
    pass


class SlottedWithMore(Slotted):
    __slots__ = ("another", "extra")


@dataclass(eq=False)
class Empty:
    pass


Color, Access = Enum("Color", "RED BLUE"), Flag("Access", "READ WRITE")
RECORDS = Mutable, Frozen, Slotted, Named, Model, SlottedWithDict, SlottedWithMore
LEAVES = [
    None,
    False,
    0,
    0.0,
    1 << 70,
    "$a",
    "a",
    b"",
    (),
    Decimal("1.50"),
    Fraction(1, 3),
    *Color,
    Access(3),
]
LEAVES += [
    UUID(int=1),
    UUID(bytes=bytes(range(240, 256))),
    date(2020, 1, 1),
    time(1, tzinfo=UTC),
    timedelta(1),
]
LEAVES += [datetime(2020, 1, 1, 1, 2, 3, 4, timezone(timedelta(hours=1)), fold=1), datetime(2020, 1, 1)]

both_purposes = pytest.mark.parametrize("purpose", ["storage", "digest"])


@pytest.fixture
def types():
    table = values.TypeTable("State")
    for kind in *RECORDS, Empty, Color, Access, Fraction:
        table.add(kind)
    table.codecs[Fraction] = values.TypeCodec(
        Fraction, lambda value: [*value.as_integer_ratio()], lambda parts: Fraction(*parts)
    )
    return table


def random_state(seed):
    rng, made = Random(seed), []

    def key():
        leaf = rng.choice(LEAVES)
        return rng.choice([leaf, leaf, leaf, Frozen(leaf), (leaf, 1)])

    def record(kind, items):
        built = kind(**dict(zip(["first", "second"], items or [Empty()], strict=False)))
        if kind in (Mutable, Model, SlottedWithDict, SlottedWithMore) and rng.random() < 0.3:
            built.extra, built.another = value(1), 1
        if kind is Model and rng.random() < 0.3:
            built._hidden = value(1)
        if kind is Mutable and rng.random() < 0.3:
            vars(built).update(cache=1, first=vars(built).pop("first"))
        return built

    def value(depth):
        if not depth or rng.random() < 0.3:
            return rng.choice(made) if made and rng.random() < 0.1 else rng.choice(LEAVES)
        kind = rng.choice([*RECORDS, list, tuple, dict, set, frozenset])
        items = [value(depth - 1) for _ in range(rng.randrange(4))]
        if kind in (dict, set, frozenset):
            items = {key(): item for item in items}
        made.append(record(kind, items) if kind in RECORDS else kind(items))
        return made[-1]

    return {"price": Decimal(1), "items": [value(3) for _ in range(20)]}


def assert_general_bytes(state, types, purpose):
    expected = pack_state({"(typed)": types.encode(state, purpose)}, purpose == "storage")
    assert pack_state(state, purpose == "storage", types) == expected


@both_purposes
@pytest.mark.parametrize("batch", [3, 500])
def test_columns_have_the_bytes_of_the_general_encoding(monkeypatch, types, purpose, batch):
    monkeypatch.setattr(values, "_BATCH", batch)
    for state in map(random_state, range(batch, batch + 40)):
        # pack_state() alone would hide an exception, by using the general encoding.
        (packed,) = values.ColumnPacker(types, purpose).pack([state])

        assert packed == msgpack.packb(types.encode(state, purpose))
        assert_general_bytes(state, types, purpose)


def incomplete(record):
    del record.second
    return record


def linked(length):
    head = None
    for _ in range(length):
        head = Mutable(head)
    return head


@both_purposes
def test_values_that_columns_cannot_hold_are_stored(types, purpose):
    types.add(msgpack.ExtType)
    for odd in (
        msgpack.ExtType(1, b"x"),
        "\ud800",
        incomplete(Mutable(1)),
        incomplete(Slotted(1)),
        linked(600),
    ):
        assert_general_bytes({"items": [Mutable(1), Slotted(1), odd]}, types, purpose)


@pytest.mark.parametrize("shared", [[], {}, set(), Mutable(1), Model(first=1)], ids=repr)
@pytest.mark.parametrize("distance", [0, 1000])
def test_sharing_inside_an_immutable_object_is_restored(types, shared, distance):
    outer = Frozen(shared)

    items = unpack_state(pack_state({"items": [outer, *range(distance), outer]}, types=types), types)["items"]

    assert items[0].first is items[-1].first


def test_path_that_leads_nowhere_is_reported_as_corruption():
    class Prices(Replicated):
        def __init__(self):
            self.old = self.new = [Decimal(1)]

    with pytest.raises(CorruptStoreError):
        Prices().restore(io.BytesIO(Prices().snapshot().replace(b"new", b"now", 1)))


def test_paths_are_added_to_the_largest_map_with_a_short_header():
    state = dict(zip(map(str, range(15)), [[]] * 15, strict=True))

    restored = unpack_state(pack_state(state))

    assert restored == state and restored["0"] is restored["14"]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ([Empty()], "contains a mutable Empty"),
        ([Frozen((Empty(), 1))], "contains a mutable Empty"),
        ([Decimal("NaN"), Decimal("NaN")], "different keys with the same content"),
    ],
)
def test_invalid_keys_are_rejected(types, keys, message):
    with pytest.raises(ConfigError, match=f"attribute items.*{message}"):
        pack_state({"items": dict.fromkeys(keys)}, types=types)


def test_codec_that_raises_stop_iteration_does_not_shorten_the_state(types):
    types.codecs[Fraction] = values.TypeCodec(Fraction, lambda _: next(iter([])), Fraction)

    with pytest.raises(RuntimeError, match="StopIteration"):
        pack_state({"items": [Fraction(1)]}, types=types)


def test_cycle_is_rejected_after_bounded_work(types):
    encoded = []
    types.codecs[Fraction] = values.TypeCodec(Fraction, encoded.append, Fraction)
    parent = Mutable(Fraction(1))
    parent.second = [Frozen(parent) for _ in range(100)]

    with pytest.raises(ConfigError, match="contains itself"):
        pack_state({"parent": parent}, types=types)

    assert len(encoded) < 30


def python_calls(function):
    events, previous = [], sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(previous)
    return events.count("call")


@both_purposes
def test_large_state_does_not_use_the_general_encoding(types, purpose):
    constant = Frozen(Color.RED)
    state = {"items": [Mutable(number, constant) for number in range(2000)]}

    general = python_calls(lambda: types.encode(state, purpose))

    assert python_calls(lambda: pack_state(state, purpose == "storage", types)) < general / 3


def test_other_threads_can_run_during_a_restore():
    packed = pack_state({"items": [{} for _ in range(1000)]})

    assert python_calls(lambda: unpack_state(packed)) > 1000


def test_queue_is_packed_item_by_item():
    items = [(position, bytes(100), 1) for position in range(1000)]
    queue = ["jobs", items, [], [[1, 2]], {"dead": items}]

    pieces = list(store_snapshot._pieces(msgpack.Packer(), queue))

    assert b"".join(pieces) == msgpack.packb(queue)
    assert max(map(len, pieces)) < 200


def test_type_that_is_added_later_changes_what_a_table_has_learned(types):
    plain = types.encode([Mutable(1), Color.RED])
    assert types.decode(plain) == [Mutable(1), Color.RED]

    types.add(make_dataclass("Mutable", []))
    types.add(Enum("Color", "RED"))

    for value, encoded in zip([Mutable(1), Color.RED], plain, strict=True):
        with pytest.raises(values.UnknownTypeError, match="several types"):
            types.encode(value)
        with pytest.raises(values.UnknownTypeError, match="several types"):
            types.decode(encoded)
