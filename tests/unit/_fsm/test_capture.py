"""What ``Records`` does while commands wait: what it defers, and which lists and dicts stay shared."""

import tracemalloc
from dataclasses import dataclass, field
from functools import reduce
from hashlib import sha256
from random import Random

import pytest

from pyraft import FSM, Records
from pyraft._fsm import capture, record_format
from pyraft._fsm.capabilities import capture_digest
from pyraft._fsm.records import without_links
from pyraft._fsm.sinks import can_take_long
from tests.support.banks import restored, written
from tests.support.services import Box, Pair, Row, Shelf, Status, contents, scramble


class Plain(FSM):
    def __init__(self):
        self.values = {}

    def apply(self, log): ...

    def snapshot(self):
        return Records(self)

    def restore(self, source):
        Records.restore(self, source)

    digest = snapshot


def state(is_typed=False, **attributes):
    """Return an instance of a new class, because a ``Service`` remembers a record that held a list."""
    vars(fsm := (type("Shelf", (Shelf,), {}) if is_typed else Plain)()).update(attributes)
    return fsm


def draw_shared(rng, depth, made, kinds):
    """Return a value in which some containers occur again."""
    if made and rng.random() < 0.15:
        return rng.choice(made)
    if not depth or rng.random() < 0.15:
        return rng.choice([0, "text", (), Status.NEW if Box in kinds else None])
    kind, items = (
        rng.choice(kinds),
        [draw_shared(rng, depth - 1, made, kinds) for _ in range(rng.randrange(5))],
    )
    if kind in (Box, Row, Pair):
        made.append(kind(*[*items, 0, 0][: 1 if kind is Box else 2]))
    else:
        made.append(kind(items if kind in (list, tuple) else enumerate(items)))
    return made[-1]


def sharing(value, numbers):
    """Return the value's shape, in which each list and dict has the number of its object."""
    number = numbers.setdefault(id(value), len(numbers)) if isinstance(value, list | dict) else None
    return number, [sharing(each, numbers) for each in contents(value)]


@pytest.mark.parametrize("in_parts", [False, True], ids=["whole", "in parts"])
@pytest.mark.parametrize("records", [(), (Box, Row, Pair)], ids=["plain", "typed"])
def test_exactly_the_shared_objects_are_shared_again_however_they_are_captured(
    monkeypatch, records, in_parts
):
    if in_parts:
        monkeypatch.setattr(record_format, "_CHUNK_VALUES", 2)
        monkeypatch.setattr(record_format, "CHUNK_ITEMS", 7)
    rng, kinds, linked = Random(3), [list, dict, list, dict, tuple, frozendict, *records], 0
    for _ in range(120):
        made = []
        fsm = state(
            bool(records), **{name: draw_shared(rng, 4, made, kinds) for name in ("a", "b", "values")}
        )
        others = rng.sample(made, len(made) // 8)  # A reader may hold some, which must change nothing.
        del made
        shape, text, snapshots = sharing([fsm.a, fsm.b, fsm.values], {}), repr([fsm.a, fsm.b, fsm.values]), []
        for cost in 10**9, 12, 0:  # From few copies to many.
            monkeypatch.setattr(capture, "_FIRST_COPIES", 0 if cost > 12 else 3)
            monkeypatch.setattr(capture, "_COPY_COST", cost)
            snapshots.append(fsm.snapshot())
        scramble([fsm.a, fsm.b, fsm.values, others])
        (data,) = {*map(written, snapshots)}
        copy = restored(type(fsm)(), data)

        assert (sharing([copy.a, copy.b, copy.values], {}), repr([copy.a, copy.b, copy.values])) == (
            shape,
            text,
        )
        assert written(copy.snapshot()) == data
        linked += without_links(data) != data
    assert linked > 50


def test_links_have_a_permanent_format_and_stay_out_of_a_digest():
    shared, apart = state(a=[{}, [1]], values={"x": [1]}), state(a=[{}, [1]], values={"x": [1]})
    shared.values["x"] = shared.a[1]
    data = written(shared.snapshot())

    assert sha256(data).hexdigest() == "39c67fb5b1c6d6fec86d5fec8f9395cb3522cdd1980d5f4b2b18d97016026a28"
    assert without_links(b"prefix" + data + data) == b"prefix" + 2 * written(apart.snapshot())
    assert without_links(odd := b"pyraft records 1\n in a text") == odd
    assert capture_digest(shared)() == capture_digest(apart)()


def test_links_stay_out_of_a_digest_that_the_application_computes():
    class Hashing(Plain):
        def digest(self):
            return sha256(written(self.snapshot())).digest()

    shared, apart = Hashing(), Hashing()
    shared.values, apart.values = [[]] * 2, [[], []]
    assert capture_digest(shared)() == capture_digest(apart)()


def encoded_at_once(fsm):
    return sum(len(part) for parts in Records(fsm)._parts.values() for part in parts if type(part) is bytes)


@pytest.mark.parametrize("record", [lambda n: frozendict(a=n, b="text"), lambda n: Pair(n, "text")])
@pytest.mark.parametrize(
    "layout",
    [
        lambda table: {tenant: table(300) for tenant in range(20)},
        lambda table: {tenant: table(9) for tenant in range(1000)},
        lambda table: [
            {"name": "a", "rows": [*table(300).values()], "more": {"x": table(9)}} for _ in range(20)
        ],
        lambda table: {"a": ({"b": table(17_000)}, 1)},
    ],
    ids=["tenants", "small tenants", "tenants with other data", "deep"],
)
def test_immutable_records_in_inner_containers_are_encoded_afterward(record, layout):
    values = layout(lambda count: {number: record(number) for number in range(count)})

    assert encoded_at_once(state(type(record(0)) is Pair, values=values)) < 1000


def test_small_mutable_records_are_encoded_rather_than_copied():
    assert encoded_at_once(state(values={number: {"a": number} for number in range(1000)})) > 4000


@pytest.mark.parametrize(
    "make",
    [
        lambda bodies: {number: frozendict(body=body) for number, body in enumerate(bodies)},
        lambda bodies: [{"tags": [], "body": body} for body in bodies],
        lambda bodies: [Box(body) for body in bodies],
        lambda bodies: [{"tags": [], "body": Box(body)} for body in bodies],
        lambda bodies: Box(tuple(bodies)),
    ],
    ids=["frozendicts", "dicts", "records", "records in dicts", "one record"],
)
@pytest.mark.parametrize("body", [b"x" * 2**19, "é" * 2**18], ids=["bytes", "str"])
def test_large_documents_are_streamed(make, body):
    class Counting:
        size = 0

        def write(self, data):
            self.size += len(data)

    fsm = state("Box" in repr(make([""])), values=make([body] * 40))
    tracemalloc.start()
    try:
        fsm.snapshot().persist(sink := Counting())
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < 12 << 20 < 20 << 20 < sink.size
    assert restored(type(fsm)(), written(fsm.snapshot())).values == fsm.values


@pytest.mark.parametrize(
    "place", [lambda chain: chain, lambda chain: {"a": 1, "b": chain}, lambda chain: [[chain]]]
)
def test_a_chain_whose_hash_would_overflow_the_stack_fails_the_snapshot(place):
    chain = reduce(lambda inner, number: (number, inner), range(200_000), None)
    with pytest.raises(TypeError, match="nested more than 200 deep"):
        state(values=place(chain)).snapshot()


def test_a_callers_list_in_a_record_of_a_large_state_fails_one_snapshot_and_tears_none(monkeypatch):
    monkeypatch.setattr(capture, "_INSPECTED_ITEMS", 0)
    fsm = state(True, values={number: Box(number or ["a"]) for number in range(300)})
    with pytest.raises(ValueError, match="The next snapshot allows for that"):
        written(fsm.snapshot())

    captured = fsm.snapshot()
    fsm.values[0].item.append("later")
    other = restored(
        state(True), written(captured)
    )  # The class of another process learns it from the restore.
    captured = other.snapshot()
    other.values[0].item.append("later")

    assert restored(state(True), written(captured)).values[0] == Box(["a"])


def test_an_offline_capture_finds_such_a_record_at_once_even_as_a_key(monkeypatch):
    @dataclass(frozen=True)
    class Tag:
        number: int
        note: str = field(compare=False)

    monkeypatch.setattr(capture, "_INSPECTED_ITEMS", 0)
    for count in 2, 300:
        fsm = type("Tags", (Shelf,), {}, types=[Tag])()
        fsm.values = {Tag(number, ["a"]): Box(1) for number in range(count)}
        with can_take_long.set(True):
            captured, before = fsm.snapshot(), repr(fsm.values)
        scramble([tag.note for tag in fsm.values])

        assert repr(restored(type(fsm)(), written(captured)).values) == before


def test_a_property_does_not_hide_the_attribute_that_it_replaces():
    class Renamed(Plain):
        values = property(lambda self: self._values)

        def __init__(self):
            self._values = {}

    with pytest.raises(Exception, match=r"the attribute values, which Renamed\.__init__ does not set"):
        restored(Renamed(), written(state(values={"a": 1}).snapshot()))


def test_an_unknown_extension_or_a_corrupt_large_chunk_is_refused(monkeypatch):
    data = written(state(values=2**64).snapshot())
    with pytest.raises(ValueError, match="a newer pyraft"):
        restored(Plain(), data.replace(b"\xc7\x09\x00", b"\xc7\x09\x07"))
    monkeypatch.setattr(record_format, "_CALL_BYTES", 4)
    for damaged in b"\x92\xc7\x09", b"\x91\xc7\x08":
        with pytest.raises(ValueError, match="corrupt"):
            restored(Plain(), data.replace(b"\x91\xc7\x09", damaged))


def test_a_service_and_another_class_refuse_each_others_snapshot():
    for fsm, other, text in (Plain(), Shelf(), "was not a Service"), (Shelf(), Plain(), "is from a Service"):
        with pytest.raises(Exception, match=text):
            restored(other, written(fsm.snapshot()))
