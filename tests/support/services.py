"""Types and seeded values for the tests of ``dispatch.Service``."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import NamedTuple
from uuid import UUID

from pyraft import dispatch


class Color(Enum):
    RED, GREEN = (1, 0), (0, 1)


class Status(StrEnum):
    NEW, PAID = "new", "paid"


class Priority(IntEnum):
    LOW, HIGH = 1, 2


@dataclass(frozen=True)
class Pair[T]:
    second: T
    first: T


@dataclass(frozen=True, slots=True)
class Box[T]:
    item: T


class Row[T](NamedTuple):
    item: T
    count: int = 0


class Nothing(NamedTuple): ...


class Shelf(dispatch.Service, version=1, types=[Color, Status, Priority, Pair, Box, Row, Nothing]):
    def __init__(self):
        self.values = {}

    @dispatch.since(1)
    def put(self, log, name, value):
        self.values[name] = value
        return value


def shelf(**attributes):
    vars(fsm := Shelf()).update(attributes)
    return fsm


ATOMS = [None, True, 0, 1, 1.0, -0.0, float("inf"), 2**64, -(10**700), "", "$", "é\ud800", b"", b"dict\xff"]
ATOMS += [Decimal("1.50"), Decimal("-0E+30"), Decimal("Infinity"), UUID(int=7), UUID(int=2**128 - 1)]
ATOMS += [date.min, datetime.max, datetime(2030, 1, 2, fold=1), datetime(2030, 1, 2, 3, tzinfo=UTC)]
ATOMS += [time(1, 2, 3, 4), time(5, fold=1, tzinfo=timezone(timedelta(seconds=-3601))), timedelta(-1, 2, 3)]
ATOMS += [*Color, *Status, *Priority, Nothing()]


def draw(rng, depth, is_frozen=False):
    """Return a value with up to ``depth`` levels. A frozen one has no list or dict."""
    kinds = [None, tuple, frozendict, Pair, Box, Row, *([] if is_frozen else [list, dict] * 2)]
    if (kind := rng.choice(kinds) if depth else None) is None:
        return rng.choice(ATOMS)
    if kind in (Pair, Box, Row):
        return kind(*(draw(rng, depth - 1, True) for _ in range(1 + (kind is Pair))))
    items = [draw(rng, depth - 1, is_frozen) for _ in range(rng.randrange(5))]
    keys = [draw(rng, rng.randrange(2), True) for _ in items]
    return kind(items if kind in (list, tuple) else zip(keys, items, strict=True))


def contents(value):
    """Return what a container or a record holds."""
    if isinstance(value, Pair | Box):
        return [value.first, value.second] if isinstance(value, Pair) else [value.item]
    if isinstance(value, dict | frozendict):
        return [*value.values()]
    return [*value] if isinstance(value, list | tuple) else []


def scramble(value):
    """Empty every list and dict, as later commands might."""
    for each in contents(value):
        scramble(each)
    if isinstance(value, list | dict):
        value.clear()
