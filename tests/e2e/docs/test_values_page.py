"""Run each cell of the tables in docs/reference/values.md."""

import io
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from fractions import Fraction
from functools import reduce
from logging import getLogger
from math import inf, nan
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest

from pyraft import ConfigError, Log, Raft, dispatch
from pyraft.testing import check_fsm
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config
from tests.support.http_clusters import running
from tests.support.project import PROJECT
from tests.support.reservations import snapshot_of

pytestmark = pytest.mark.quick

Color, Size, Name = Enum("Color", "RED"), IntEnum("Size", "SMALL"), StrEnum("Name", "ANN")
Unlisted, Rights = Enum("Unlisted", "RED"), Flag("Rights", "READ")


@dataclass(frozen=True)
class Box:
    content: int  # It holds every sample, because annotations do not check values.


@dataclass(frozen=True)
class SmallBox(Box): ...


class Pair(NamedTuple):
    left: int
    right: Color


@dataclass
class Mutable:
    count: int


class Model(pydantic.BaseModel, frozen=True):
    count: int


def nested(depth):
    return reduce(lambda value, _: (value,), range(depth), 0)


def cycle():
    (items := []).append(items)
    return items


NOON = datetime(2030, 1, 2, 12, 0, 0, 5)
SAMPLES = {
    "`None`, `bool`, `int`, `float`, `str`, `bytes`": [None, True, -(2**70), 1.5, inf, "é", b"\xff"],
    "`Decimal`, `UUID`, `date`, `timedelta`": [Decimal("1.50"), UUID(int=7), date.max, timedelta(-1, 2, 3)],
    "A `datetime` or `time` that is naive or has a fixed offset": [
        NOON,
        NOON.replace(tzinfo=UTC),
        NOON.replace(fold=1),
        NOON.time(),
        time(12, tzinfo=timezone(timedelta(hours=2))),
    ],
    "An enum member or a record whose exact class is in `types`": [
        Color.RED,
        Size.SMALL,
        Name.ANN,
        Box(1),
        Pair(1, Color.RED),
    ],
    "A `tuple` or `frozendict` of values": [(), (1, Box(2)), frozendict({Box(1): (2,)}), nested(60)],
    "A `list` or `dict` of values": [[], [1, Box(2)], {"b": 1, "a": 2}, {(1, 2): [Color.RED]}, ([],)],
    "NaN": [nan, Decimal("NaN")],
    "A value that is nested more than 60 deep": [nested(61), nested(198)],
    "A value that is nested more than about 200 deep, or contains itself": [nested(202), cycle()],
    "A time with a `ZoneInfo` or another named zone": [
        NOON.replace(tzinfo=ZoneInfo("UTC")),
        NOON.replace(tzinfo=timezone(timedelta(hours=1), "CET")),
    ],
    "An enum member or a record whose class is not in `types`": [Unlisted.RED, SmallBox(1)],
    "A `Flag`": [Rights.READ],
    "A `set` or `frozenset`": [{1}, frozenset({1})],
    "A `defaultdict`, `Counter`, `OrderedDict`, `deque` or `bytearray`": [
        defaultdict(int),
        Counter("a"),
        OrderedDict(a=1),
        deque([1]),
        bytearray(b"a"),
    ],
    "A dataclass that is not frozen, or a pydantic model": [Mutable(1), Model(count=1)],
    "Any other object, such as a `Path`, a `Fraction` or a logger": [Path("a"), Fraction(1, 3), getLogger()],
}


def table():
    """Return whether the first table accepts each kind of value in each place."""
    text = (PROJECT / "docs/reference/values.md").read_text().partition("\n## ")[0]
    (_, *places, _), _, *rows = (line.split("|")[1:-1] for line in text.splitlines() if line.startswith("|"))
    return {
        (kind.strip(), place.strip()): {"Yes": True, "No": False}[cell.strip()]
        for kind, *cells, _ in rows
        for place, cell in zip(places, cells, strict=True)
    }


def holding(sample):
    """Return a class whose commands use ``sample`` without receiving it as an argument."""

    class Shelf(dispatch.Service, version=1, types=[Color, Size, Name, Box, Pair]):
        def __init__(self):
            self.items = []

        @dispatch.since(1)
        def put(self, log, item: Color):
            self.items.append(item)

        @dispatch.since(1)
        def give(self, log):
            self.items.append("given")
            return sample

        @dispatch.since(1)
        def store(self, log):
            self.item = sample

    return Shelf


def call(fsm, name, *arguments, key=None):
    return fsm.apply(Log(data=dispatch.encode(key, getattr(type(fsm), name), *arguments)))


def restarted(fsm):
    (copy := type(fsm)()).restore(io.BytesIO(snapshot_of(fsm)))
    return copy


def as_argument(sample):
    call(fsm := holding(None)(), "put", sample)
    return fsm.items[0]


def as_result(sample):
    return call(holding(sample)(), "give")


def as_cached_result(sample):
    fsm = holding(sample)()
    call(fsm, "give", key="k1")
    result = call(fsm := restarted(fsm), "give", key="k1")
    assert fsm.items == ["given"]
    return result


def as_attribute(sample):
    call(fsm := holding(sample)(), "store")
    return restarted(fsm).item


PLACES = {
    "Argument": as_argument,
    "Result": as_result,
    "Cached result": as_cached_result,
    "Attribute": as_attribute,
    "Field of a record": lambda sample: as_attribute(Box(sample)).content,
}
# A command may store such a record, as the page says below its tables.
REFUSING = {("A `list` or `dict` of values", "Field of a record"): lambda sample: as_argument(Box(sample))}


def test_the_table_has_the_rows_and_columns_of_this_test():
    assert [*table()] == [(kind, place) for kind in SAMPLES for place in PLACES]


@pytest.mark.parametrize(("kind", "place"), table())
def test_a_cell_of_the_table(kind, place):
    for sample in SAMPLES[kind]:
        if table()[kind, place]:
            # Unlike equality, the text shows each part's type, the digits of a Decimal, and NaN.
            assert repr(PLACES[place](sample)) == repr(sample)
        else:
            with pytest.raises((TypeError, ValueError), match="cannot be replicated|no snapshot can keep"):
                REFUSING.get((kind, place), PLACES[place])(sample)


@pytest.mark.parametrize("kind", [Rights, Mutable, Model])
def test_types_cannot_list_a_class_that_the_table_refuses(kind):
    with pytest.raises(ConfigError, match=kind.__name__):

        class Shelf(dispatch.Service, version=1, types=[kind]): ...


@pytest.mark.parametrize("annotation", [set[int], list[int], Any, object, Sequence[int]])
def test_the_class_statement_refuses_the_annotation_of_a_record(annotation):
    with pytest.raises(ConfigError, match="content"):

        class Shelf(dispatch.Service, version=1, types=[NamedTuple("Crate", [("content", annotation)])]): ...


def test_the_class_statement_refuses_the_annotation_of_a_command():
    with pytest.raises(ConfigError, match="tags"):

        class Shelf(dispatch.Service, version=1):
            @dispatch.since(1)
            def put(self, log, tags: set[str]): ...


def test_the_class_statement_refuses_the_annotation_of_an_attribute():
    with pytest.raises(ConfigError, match="tags"):

        class Shelf(dispatch.Service, version=1):
            def __init__(self):
                self.tags: dict[str, set[str]] = {}


def test_the_start_refuses_an_attribute(tmp_path):
    class Shelf(dispatch.Service, version=1):
        def __init__(self):
            self.tags = set()

    with pytest.raises(ConfigError, match="tags"):
        open_alone(tmp_path, Shelf())


def open_alone(directory, fsm):
    options = {"transport": InmemTransport(InmemNetwork(), "n1:1"), "bootstrap": {"n1": "n1:1"}}
    return Raft.open(directory, id="n1", fsm=fsm, config=config(SINGLE_SERVER_TIMEOUT), **options)


def test_a_command_with_another_result_takes_effect():
    with pytest.raises(TypeError):
        call(fsm := holding({1})(), "give")
    assert fsm.items == ["given"]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", ["give", "store"])
def test_check_fsm_finds_a_result_or_a_stored_value(name):
    shelf = holding({1})
    with pytest.raises((AssertionError, UserWarning), match="type set"):
        check_fsm(shelf, [dispatch.encode(None, getattr(shelf, name))])


def test_a_stored_record_keeps_a_list():
    assert as_attribute(Box([1])) == Box([1])


def test_an_annotation_does_not_convert_an_argument():
    assert as_argument("RED") == "RED"


def test_a_client_receives_the_same_results(tmp_path):
    samples = [each for kind in SAMPLES if table()[kind, "Result"] for each in SAMPLES[kind]]
    shelf = holding(samples)
    with running(tmp_path, 1, fsm=shelf()) as (server,):
        result = server.client(timeout=WAIT_TIMEOUT).apply(dispatch.encode(None, shelf.give)).result()
    assert repr(result) == repr(samples)
