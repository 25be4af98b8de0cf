"""A value of a ``Service`` arrives equal and with its types, wherever it travels. Anything else is refused."""

import pickle
import struct
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Context, Decimal, localcontext
from enum import Enum
from functools import cached_property, reduce
from hashlib import sha256
from math import isnan, nan
from random import Random
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import pytest

from pyraft import CommandFailedError, KeyReusedError, Log, dispatch
from pyraft._fsm import record_format, values
from pyraft._fsm.calls import for_client, from_member
from pyraft._fsm.capabilities import capabilities_of, capture_digest
from pyraft._fsm.values import Types, Writer
from pyraft.fsm import UpdateNeededError
from pyraft.store import pack_answer, read_answer
from tests.support.banks import call, restored, written
from tests.support.services import ATOMS, Box, Pair, Row, Shelf, Status, draw, scramble, shelf

TYPES = Shelf._pyraft_types


def test_any_value_is_the_same_as_an_argument_a_result_a_retry_and_an_answer():
    rng, fsm = Random(1), Shelf()
    for number in range(600):
        value = ATOMS[number] if number < len(ATOMS) else draw(rng, 3)
        command = dispatch.encode(f"k{number}", Shelf.put, "a", value)
        result, retried = (fsm.apply(Log(data=command)) for _ in range(2))
        answer = from_member(command, read_answer(pack_answer(for_client(TYPES, result))))
        assert repr(fsm.values["a"]) == repr(value)
        scramble(fsm.values)

        assert {*map(repr, [result, retried, answer, call(fsm, None, Shelf.put, "a", value)])} == {
            repr(value)
        }


@pytest.mark.parametrize("in_parts", [False, True], ids=["whole", "in parts"])
def test_any_state_comes_back_as_it_was_captured(monkeypatch, in_parts):
    for name, limit in {"_CHUNK_VALUES": 3, "CHUNK_ITEMS": 9, "_COLUMN_SIZE": 90, "_CALL_BYTES": 20}.items():
        monkeypatch.setattr(record_format, name, limit if in_parts else getattr(record_format, name))
    rng = Random(2)
    for _ in range(100):
        fsm = shelf(values=[draw(rng, 3) for _ in range(rng.randrange(9))], other=draw(rng, 2))
        before, digest, captured = repr([fsm.values, fsm.other]), capture_digest(fsm)(), fsm.snapshot()
        scramble([fsm.values, fsm.other])
        copy = restored(Shelf(), data := written(captured))

        assert repr([copy.values, copy.other]) == before
        assert (written(copy.snapshot()), capture_digest(copy)()) == (data, digest)


def test_the_formats_are_permanent():
    order = Pair(Status.PAID, (Decimal("1.50"), None, UUID(int=1), frozendict(a=Row(2**64))))
    command = dispatch.encode("k", Shelf.put, "a", order)
    (fsm := Shelf()).apply(log := Log(data=command))
    large = shelf(values={number: Box((number, "x" * number * 20)) for number in range(600)})
    column = [
        "record",
        "Row",
        1,
        {"count": ["", [0]], "item": ["list", [2], ["enum", "Status", ["NEW"] * 2]]},
    ]

    assert Types([Row, Status]).read(column) == [Row([Status.NEW] * 2)]
    assert command == (
        b'{"call":"put","with":{"$":1,"name":"a","$value":"lKZyZWNvcmSkUGFpcgGCpWZpcnN0k6V0dXBsZZEElqVtaXh'
        b"lZJQAAQIDkqdEZWNpbWFskaQxLjUwkqCRwJKkVVVJRJHEEAAAAAAAAAAAAAAAAAAAAAGUqmZyb3plbmRpY3SRAZKgkaFhlKZ"
        b'yZWNvcmSjUm93AYKlY291bnSSoJEApGl0ZW2SoJHHCQABAAAAAAAAAACmc2Vjb25kk6RlbnVtplN0YXR1c5GkUEFJRA=="},'
        b'"key":"k","since":1}'
    )
    assert written(fsm.snapshot()).hex() == (
        "007079726166742076657273696f6e200000000000000001707972616674207265636f72647320320a01000000000000"
        "00129292a772657472696573a676616c756573900c00000000000000f372657472792d63616368652d310a0000000002"
        "00000000000000000000d58254c329a92850f6d539dd376f48167343179d044bcd5e5c8366548de817000000b381c0c4"
        "af94a67265636f7264a4506169720182a5666972737493a57475706c65910496a56d69786564940001020392a7446563"
        "696d616c91a4312e353092a091c092a45555494491c4100000000000000000000000000000000194aa66726f7a656e64"
        "696374910192a091a16194a67265636f7264a3526f770182a5636f756e7492a09100a46974656d92a091c70900010000"
        "000000000000a67365636f6e6493a4656e756da653746174757391a4504149440d00000000000000bc94a46469637491"
        "0192a091a16194a67265636f7264a4506169720182a5666972737493a57475706c65910496a56d697865649400010203"
        "92a7446563696d616c91a4312e353092a091c092a45555494491c4100000000000000000000000000000000194aa6672"
        "6f7a656e64696374910192a091a16194a67265636f7264a3526f770182a5636f756e7492a09100a46974656d92a091c7"
        "0900010000000000000000a67365636f6e6493a4656e756da653746174757391a450414944"
    )
    assert capabilities_of(fsm).encode_result(log, order) == for_client(TYPES, order).data
    assert msgpack.packb(for_client(TYPES, (1,))).hex() == "c70d0393a57475706c65910192a09101"
    assert (
        sha256(Writer(TYPES).pack(ATOMS)).hexdigest()
        == "ee89140c767f3ffdd4eea5b7c4a7e0da08e388efcc2832223630fa0856133e90"
    )
    assert (
        sha256(written(large.snapshot())).hexdigest()
        == "4e5b1418d894f160b5cd74fccd722bdc0cbaf144eaa457ec7725379d035146c7"
    )
    assert capture_digest(fsm)().hex() == "98dbaaa3992737dd85810815bb1783c4ad885e07bd5c7563546bc6017876db79"


def test_equal_values_have_equal_bytes_on_every_machine():
    (negative_nan,) = struct.unpack(">d", bytes.fromhex("fff8000000000000"))
    for make in lambda odd: odd, lambda odd: [odd, 1], lambda odd: {"a": Box(odd)}:
        states = [written(shelf(values=make(odd)).snapshot()) for odd in (nan, negative_nan)]
        assert states[0] == states[1]
    assert isnan(restored(Shelf(), states[0]).values["a"].item)
    with localcontext(Context(capitals=0, prec=1)):
        in_context = Writer(TYPES).pack(Decimal("1.23E+30"))
    assert in_context == Writer(TYPES).pack(Decimal("1.23E+30"))


def test_a_retry_may_reorder_the_keys_of_a_dict_but_change_nothing_else():
    fsm = Shelf()
    for key, (first, same, other) in {
        "json": [{"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 1.0, "b": 2}],
        "typed": [{2: b"", (1,): b""}, {(1,): b"", 2: b""}, frozendict({2: b"", (1,): b""})],
        "record": [Box(frozendict(a=1, b=2)), Box(frozendict(b=2, a=1)), Box(frozendict(a=2, b=1))],
    }.items():
        assert repr(call(fsm, key, Shelf.put, "a", first)) == repr(call(fsm, key, Shelf.put, "a", same))
        with pytest.raises(KeyReusedError):
            call(fsm, key, Shelf.put, "a", other)


class Changing(tzinfo):
    def utcoffset(self, moment):
        return moment and timedelta(hours=moment.month // 6)


(LOOP := []).append(LOOP)
(FORK := []).extend([FORK, FORK])
REFUSED = {
    "the keys of a dict": {1},
    "plain dict": type("Counter", (dict,), {})(),
    r"Add Other to types=\[": Enum("Other", "A").A,
    "frozen=True": make_dataclass("Mutable", [])(),
    "type bytearray": bytearray(),
    "type Text": type("Text", (str,), {})(),
    "type Inherited": type("Inherited", (Box,), {})(1),
    r"astimezone\(UTC\)": datetime(2030, 1, 1, tzinfo=ZoneInfo("UTC")),
    "a named zone": datetime(2030, 1, 1, tzinfo=timezone(timedelta(), "UTC")),
    "named zone": datetime(2030, 1, 1, tzinfo=Changing()),
    "nested more than": reduce(lambda inner, _: Box(inner), range(201), 0),
    "contains itself": LOOP,
    " contains itself": FORK,
}


@pytest.mark.parametrize("cure", REFUSED)
def test_what_is_no_value_is_refused_everywhere_with_its_cure(monkeypatch, cure):
    class Returning(Shelf):
        def put(self, log, name, value):
            return odd

    monkeypatch.setattr(values, "_MAX_ITEMS", 50_000)
    odd = [datetime(2030, 1, 1, tzinfo=UTC), REFUSED[cure]]
    with pytest.raises((TypeError, ValueError), match=f"the argument value .*{cure}"):
        dispatch.encode("k", Shelf.put, "a", odd)
    with pytest.raises(TypeError, match=f"put has taken effect.*{cure}"):
        call(Returning(), "k", Returning.put, "a", 1)
    with pytest.raises((TypeError, ValueError), match=f"the attribute values: .*{cure}"):
        written(shelf(values=odd).snapshot())


@pytest.mark.parametrize(
    "odd", [nan, [1.0, nan], Decimal("NaN"), {Decimal("sNaN").is_nan(): Box(nan)}, Box([])]
)
def test_an_argument_has_no_nan_and_no_record_that_could_change(odd):
    with pytest.raises((TypeError, ValueError), match=r"NaN|holds a list or dict"):
        dispatch.encode("k", Shelf.put, "a", odd)


@pytest.mark.parametrize("wrap", [lambda inner: [inner], lambda inner: Row(inner), lambda inner: (inner, 0)])
def test_the_deepest_argument_can_be_stored_and_the_deepest_state_comes_back(wrap):
    def nested(depth):
        return reduce(lambda inner, _: wrap(inner), range(depth), 0)

    assert call(Shelf(), "k", Shelf.put, "a", nested(60)) == nested(60)
    with pytest.raises(ValueError, match="more than 60 deep"):
        dispatch.encode("k", Shelf.put, "a", nested(61))
    fsm = shelf(values=[Status.NEW, nested(198)])
    assert restored(Shelf(), written(fsm.snapshot())).values == fsm.values


def test_a_record_comes_back_without_its_constructor_and_only_with_its_fields():
    @dataclass(frozen=True)
    class Line:
        count: int

        def __post_init__(self):
            made.append(self)
            if self.count == 13:
                object.__setattr__(self, "is_odd", True)

        @cached_property
        def double(self):
            return 2 * self.count

    @dataclass(frozen=True)
    class Hiding(Line):
        unset: int = field(default=0, init=False)

    made, types = [], Types([Line, Hiding])
    lines = [Line(1), Line(2), Hiding(3)]
    assert lines[1].double == 4

    assert types.unpack(Writer(types).pack(lines)) == made == lines
    vars(opened := Line(13))
    for odd in [Line(1), Line(13)], [opened], [Hiding(13)]:
        with pytest.raises(TypeError, match=r"\.is_odd, which is not a field"):
            Writer(types).pack(odd)


@pytest.mark.parametrize(
    ("column", "what"),
    [
        (["record", "Gone", 1, {}], "the type Gone"),
        (["enum", "Box", ["A"]], "the type Box"),
        (["enum", "Status", ["LOST"]], "the member Status.LOST"),
        (["record", "Box", 1, {}], "another Box, which differs in the field item"),
        (["record", "Nothing", 1, {"note": ["", [1]]}], "another Nothing, which differs in the field note"),
        (["Fraction", [[1, 2]]], "a type of a newer pyraft"),
        (["", [msgpack.ExtType(9, b"")]], "a type of a newer pyraft"),
    ],
)
def test_data_of_another_release_stops_a_member_and_fails_a_client(column, what):
    with pytest.raises(UpdateNeededError, match=f"the data has {what}"):
        TYPES.unpack(data := msgpack.packb(column))
    with pytest.raises(CommandFailedError, match=r"was applied, but .* this process lacks"):
        from_member(dispatch.encode(None, Shelf.put, "a", 1), msgpack.ExtType(3, data))


def test_a_copied_command_is_plain_bytes_and_another_class_keeps_its_extension():
    command = pickle.loads(pickle.dumps(dispatch.encode(None, Shelf.put, "a", 1)))  # noqa: S301  (our own)
    answer = for_client(TYPES, (Decimal(1),))

    assert (type(command), from_member(command, answer)) == (bytes, (Decimal(1),))
    assert from_member(b"other", answer) is answer
    assert for_client(TYPES, plain := {"a": [1, "b", None]}) is plain
