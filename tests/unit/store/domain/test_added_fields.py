"""Two releases of a class, of which the newer has an additional field with a default, work together."""

import dataclasses
import io
import itertools
import math
import random
from collections import namedtuple
from decimal import Decimal
from enum import Enum
from functools import partial
from uuid import uuid4

import pydantic
import pytest

from pyraft import CommandFailedError, Replicated, command, query
from pyraft._fsm.capabilities import capabilities_of
from pyraft.log import Log
from pyraft.store import Sessions, encode_call, extensions
from pyraft.store._encoding.codec import read_answer
from pyraft.store._sessions.dispatch import answer_query
from pyraft.store.domain.calls import MARK
from pyraft.store.domain.replicated import UpdateNeededError


class Color(Enum):
    RED = 1


@dataclasses.dataclass(frozen=True)
class Box:
    content: object = None


def make_dataclass(field, **options):
    added = [("added", object, dataclasses.field(**field))] if field else []
    return dataclasses.make_dataclass("Item", [("id", int), *added], **options)


def make_named_tuple(field):
    defaults = [field["default"] if "default" in field else field["default_factory"]()] if field else []
    return namedtuple("Item", ["id", "added"] if field else ["id"], defaults=defaults)


def make_model(field):
    added = {"added": (object, pydantic.Field(**field))} if field else {}
    return pydantic.create_model("Item", id=(int, ...), **added)


def make_pydantic_dataclass(field):
    added = {"added": pydantic.Field(**field)} if field else {}
    annotations = {"id": int, **dict.fromkeys(added, object)}
    return pydantic.dataclasses.dataclass(type("Item", (), {"__annotations__": annotations, **added}))


KINDS = {
    "dataclass": make_dataclass,
    "frozen": partial(make_dataclass, frozen=True),
    "slots": partial(make_dataclass, slots=True),
    "named tuple": make_named_tuple,
    "model": make_model,
    "pydantic dataclass": make_pydantic_dataclass,
}
FIELDS = [
    *({"default": value} for value in (None, 0, math.nan, Decimal("1.5"), Color.RED, Box((1,)))),
    *({"default_factory": factory} for factory in (list, dict, set, tuple, Box, lambda: {"b": [], "a": 1})),
]
NESTINGS = [
    lambda x: x,
    lambda x: [x, x],
    lambda x: (1, x),
    lambda x: {"$x": x},
    lambda x: {1: x, "": 2},
    Box,
]
KEY_NESTINGS = [lambda x: {x, 1}, lambda x: frozenset({x}), lambda x: {x: 1}]


class Member:
    """A state machine of one release, which also stands for a client of that release."""

    def __init__(self, item, nestings=(), types=()):
        def build(id=1, **fields):
            value = item(id=id, **fields)
            for nest in nestings:
                value = nest(value)
            return value

        class Shop(Replicated, types=[item, Box, *types]):
            def __init__(self):
                self.values = []

            @command
            def create(self, fields):
                return self.put(build(**fields))

            @command
            def put(self, value):
                self.values.append(value)
                return value

            @command
            def fail(self):
                raise build() if issubclass(item, Exception) else ValueError(build())

            @query
            def echo(self, value):
                return value

        self.build, self.shop, self.sessions = build, Shop, Sessions(Shop())
        self.capabilities = capabilities_of(self.sessions)
        self.sessions.apply(Log(1, extensions=extensions.open_session(10)))
        self.numbers, self.outcomes = itertools.count(1), []

    def apply(self, data, is_remote=True):
        log = Log(2, data=data, extensions=extensions.do(1, next(self.numbers)) if is_remote else b"")
        result = self.sessions.apply(log)
        self.outcomes.append(self.capabilities.encode_result(log, result))
        return result

    def call(self, method, *args):
        data, spec = encode_call(method, *args), getattr(method, MARK)
        answer = answer_query(self.sessions, data) if spec.kind == "query" else self.apply(data)
        try:
            value, error = spec.decode_outcome(data, read_answer(answer), None)
        except CommandFailedError as failure:
            value, error = spec.decode_outcome(data, None, failure)
        return error or value

    def install(self, other):
        snapshot = other.sessions.snapshot()
        if not isinstance(snapshot, bytes):
            snapshot.persist(sink := io.BytesIO())
            snapshot = sink.getvalue()
        self.sessions.restore(io.BytesIO(snapshot))

    def digest(self):
        return self.sessions.digest()()


def check_compatible(old, new):
    for client, member in itertools.product((old, new), repeat=2):
        shop, value = client.shop, client.build()
        results = [member.call(shop.create, {}), member.call(shop.put, value), member.call(shop.echo, value)]
        for result in (*results, *member.call(shop.fail).args):
            assert result == value or repr(result) == repr(value)  # NaN equals nothing.
        member.apply(encode_call(shop.create, {}), is_remote=False)
    assert old.outcomes == new.outcomes
    assert old.capabilities.digest_schema() != new.capabilities.digest_schema()
    replayed = old.digest(), new.digest()
    old.install(new)
    new.install(old)
    assert (old.digest(), new.digest()) == replayed


@pytest.mark.parametrize("seed", range(len(FIELDS)))
@pytest.mark.parametrize("kind", KINDS)
def test_added_field_is_compatible_until_it_is_used(kind, seed):
    nestings = random.Random(f"{kind} {seed}").choices(NESTINGS, k=seed % 4)
    old, new = Member(KINDS[kind]({}), nestings), Member(KINDS[kind](FIELDS[seed]), nestings, [Color])
    check_compatible(old, new)
    assert new.call(old.shop.create, {"added": False}) == old.build()
    new.call(new.shop.create, {"id": 2})
    assert len({new.outcomes[0], *new.outcomes[-2:]}) == 3
    with pytest.raises(UpdateNeededError, match="no field 'added'"):
        old.call(new.shop.put, new.build(added=False))
    with pytest.raises(UpdateNeededError, match="no field 'added'"):
        old.install(new)


@pytest.mark.parametrize("nest", KEY_NESTINGS)
@pytest.mark.parametrize("kind", ["frozen", "named tuple"])
def test_added_field_in_a_key(kind, nest):
    check_compatible(Member(KINDS[kind]({}), [nest]), Member(KINDS[kind]({"default": 0}), [nest]))


@pytest.mark.parametrize("collect", [set, dict.fromkeys])
def test_old_client_does_not_merge_keys(collect):
    new = Member(make_named_tuple({"default": 0}), [lambda item: collect([item, item._replace(added=1)])])
    assert "differ only in unknown fields" in str(new.call(Member(make_named_tuple({})).shop.create, {}))


@pytest.mark.parametrize("kind", KINDS)
def test_default_that_the_caller_spells_out(kind):
    old, new = Member(KINDS[kind]({})), Member(KINDS[kind]({"default": 0}))
    for member in old, new:
        member.call(new.shop.put, new.build(added=0))
    check_compatible(old, new)


def test_added_field_that_the_constructor_does_not_assign():
    check_compatible(Member(make_dataclass({})), Member(make_dataclass({"default": 0, "init": False})))


@pytest.mark.parametrize("field", [{"default": 0}, {"default_factory": list}])
def test_added_private_attribute(field):
    class Item(pydantic.BaseModel):
        id: int
        _kept: int = 1

    old = Member(Item)

    class Item(pydantic.BaseModel):
        id: int
        _added: object = pydantic.PrivateAttr(**field)
        _kept: int = 1

    new = Member(Item)
    assert old.call(new.shop.echo, new.build()) == new.build()
    assert old.call(new.shop.create, {}) == new.call(new.shop.create, {}) == new.build()
    check_compatible(old, new)


@pytest.mark.parametrize("options", [{}, {"slots": True}, {"frozen": True}])
def test_added_field_of_an_exception(options):
    fields = {}, {"default_factory": list}
    old, new = (Member(make_dataclass(field, bases=(Exception,), **options)) for field in fields)
    assert new.call(old.shop.fail).id == 1
    assert old.call(new.shop.fail).added == []
    assert (old.outcomes, old.digest()) == (new.outcomes, new.digest())


@pytest.mark.parametrize("kind", KINDS)
def test_changed_default_alters_no_stored_value_and_is_detected(kind):
    old, new = (Member(KINDS[kind]({"default": value})) for value in (1, 2))
    for member in old, new:
        member.call(old.shop.create, {})
    assert old.capabilities.digest_schema() == new.capabilities.digest_schema()
    assert old.digest() != new.digest()
    new.install(old)
    for member in old, new:
        member.call(old.shop.put, old.build())
    assert [item.added for item in new.sessions.fsm.values] == [1, 1]
    assert old.outcomes != new.outcomes


@dataclasses.dataclass
class Stamped:
    stamp: object = None

    def __post_init__(self):
        self.stamp = uuid4()


class Validated(pydantic.BaseModel):
    stamp: object = None

    @pydantic.model_validator(mode="after")
    def fill(self):
        self.stamp = uuid4()
        return self


@pytest.mark.parametrize(
    "factory", [uuid4, lambda: uuid4().hex, lambda make=uuid4: make(), Stamped, Validated]
)
@pytest.mark.parametrize("kind", ["dataclass", "model", "pydantic dataclass"])
def test_factory_that_may_differ_by_member_is_no_default(kind, factory):
    old, new = Member(KINDS[kind]({})), Member(KINDS[kind]({"default_factory": factory}))
    with pytest.raises(UpdateNeededError, match="no constant default"):
        new.call(old.shop.put, old.build())


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[tuple[str, int]], [("a", 1)]),
        ("dict[str, tuple[list[int], tuple]] | None", {"a": ([1], (2,))}),
        (tuple[tuple[int, ...], ...], ((1, 2), (), (3,))),
        (tuple[int] | None, None),
        (tuple[int] | list[int], [1]),
        ("list[Undefined]", [[1]]),
    ],
)
def test_plain_query_returns_the_tuples_of_its_annotation(hint, value):
    def rows(self):
        return value

    rows.__annotations__ = {"return": hint}
    table = type("Table", (Replicated,), {"rows": query(rows)})
    data = encode_call(table.rows)
    received = read_answer(answer_query(table(), data))
    assert getattr(table.rows, MARK).decode_outcome(data, received, None) == (value, None)
