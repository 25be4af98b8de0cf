"""``check_fsm`` fails for an attribute that a restore does not reproduce, and for nothing else."""

import heapq
import io
import itertools
import json
import logging
import random
import re
import sqlite3
import subprocess
import sys
import threading
import time
import warnings
from array import array
from collections import Counter, UserDict, defaultdict, deque, namedtuple
from collections.abc import Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum
from functools import cached_property
from types import MappingProxyType, SimpleNamespace
from unittest.mock import Mock

import pytest

from pyraft import FSM, Replicated, RetryCache, Sessions, command
from pyraft.store import encode_call
from pyraft.testing import check_fsm
from pyraft.testing.conformance.attributes import check_attributes
from pyraft.testing.conformance.fsm import _FsmFixture
from pyraft.testing.conformance.objects import first_difference
from tests.support.project import environment

ROWS = [["tea", 7], ["milk", 3], ["rice", 5], ["tea", None], ["egg", 3], ["jam", 1]]
COMMANDS = [json.dumps(row).encode() for row in ROWS]


class Shop(FSM):
    """Saves ``prices`` correctly. The attribute ``extra`` is what a test's functions make of it."""

    def __init__(self, build, rebuild=None):
        self.build, self.rebuild = build, rebuild
        self.prices, self.extra = {}, build({})

    def apply(self, log):
        name, price = json.loads(log.data)
        self.prices[name] = price
        if price is None:
            del self.prices[name]
        self.extra = self.build(self.prices)

    def snapshot(self):
        return json.dumps(self.prices, sort_keys=True).encode()

    def restore(self, source):
        self.prices = json.load(source)
        if self.rebuild:
            self.extra = self.rebuild(self.prices)


class Wrapper(FSM):
    def __init__(self, inner):
        self.inner = inner

    def apply(self, log):
        return self.inner.apply(log)

    def snapshot(self):
        return self.inner.snapshot()

    def restore(self, source):
        self.inner.restore(source)


def losses_of(factory, commands=COMMANDS):
    try:
        check_fsm(lambda: factory(), commands)  # A lambda is not run in subprocesses, which take long.
    except AssertionError as error:
        return str(error).splitlines()
    return []


@dataclass
class Item:
    price: int
    note: str = field(default="", compare=False, repr=False)

    @cached_property
    def label(self):
        return f"{self.price} euros"


class Slotted:
    __slots__ = ("unset", "value")

    def __init__(self, value):
        self.value = value


class Hostile:
    def __init__(self, value):
        self.value = value

    def _fail(self, *_):
        pytest.fail("the application's method was called")

    __eq__ = __repr__ = __iter__ = __len__ = __bool__ = __getattr__ = _fail


class HostileDict(dict):
    __eq__ = __repr__ = __iter__ = __len__ = items = Hostile._fail


class HostileText(str):
    __eq__ = __repr__ = __str__ = Hostile._fail


class Endless(Mapping):
    __getitem__ = __len__ = Hostile._fail

    def __iter__(self):
        return itertools.count()


Pair = namedtuple("Pair", "name price")
Level = Enum("Level", "LOW HIGH")


def by_price(prices, kind=dict):
    index = kind()
    for name, price in prices.items():
        index.setdefault(price, []).append(name)
    return index


def heap(prices):
    items = []
    for name, price in prices.items():
        heapq.heappush(items, (price, name, Item(price)))
    return items


def friends(prices):
    people = {name: SimpleNamespace(name=name) for name in prices}
    for person in people.values():
        person.friends = list(people.values())
    return people


def chain(end, length=3000):
    for _ in range(length):
        end = [end]
    return end


def labeled(price):
    item = Item(price)
    assert item.label
    return item


def busy_logger(prices):
    logger = logging.Logger("shop")
    for price in prices.values():
        logger.isEnabledFor(price)
    return logger


def called(prices):
    mock = Mock()
    for name in prices:
        mock(name)
    return mock


def each(make):
    return lambda prices: {name: make(price) for name, price in prices.items()}


MISTAKES = {
    "a forgotten table": (dict, None, "extra['milk'] is 3, but in a restored instance it is missing"),
    "a forgotten number": (len, None, "extra is 4, but in a restored instance it is 0"),
    "a forgotten list": (list, None, "extra[0] is 'milk'"),
    "a forgotten set": (set, None, "extra[0] is 'egg'"),
    "a forgotten array": (lambda p: array("q", [len(p)]), None, "extra[0] is 4"),
    "a forgotten enum": (lambda p: Level.HIGH if p else Level.LOW, None, "extra is Level.HIGH"),
    "a forgotten object": (lambda p: Item(1) if p else None, None, "extra is Item(note='', price=1), but"),
    "a forgotten slot": (lambda p: Slotted(len(p)), None, "extra.value is 4"),
    "a forgotten counter": (lambda p: Counter(p.values()), None, "extra[3] is 2"),
    "a forgotten proxy": (lambda p: MappingProxyType(dict(p)), None, "extra['milk'] is 3"),
    "a forgotten UserDict": (UserDict, None, "extra.data['milk'] is 3"),
    "a forgotten empty group": (each(lambda _: []), None, "extra['milk'] is []"),
    "a table that is emptied again": (lambda p: {"tea": 1} if "tea" in p else {}, None, "after 3 commands"),
    "a table with local times": (each(lambda price: (price, time.time())), None, "extra['milk'] is [3, "),
    "a field that == and repr omit": (each(lambda n: Item(n, "new")), each(Item), "['milk'].note is 'new'"),
    "a field in a list": (
        lambda p: [Item(n, "new") for n in p.values()],
        lambda p: [*map(Item, p.values())],
        "extra[0].note",
    ),
    "keys that become text": (
        by_price,
        lambda p: json.loads(json.dumps(by_price(p))),
        "extra[3] is ['milk', 'egg']",
    ),
    "keys that are tuples": (lambda p: dict.fromkeys(p.items(), 1), None, "extra['milk', 3] is 1"),
    "decimals that become text": (
        each(Decimal),
        each(str),
        "is Decimal('3'), but in a restored instance it is '3'",
    ),
    "named tuples that become lists": (
        each(lambda n: Pair("a", n)),
        each(lambda n: ["a", n]),
        "['milk'].name",
    ),
    "a lost duplicate": (
        lambda p: [*p.values()],
        lambda p: [*{*p.values()}],
        "is 3, but in a restored instance it is missing",
    ),
    "an invented item": (
        list,
        lambda p: [*p, "x"],
        "extra[4] is missing, but in a restored instance it is 'x'",
    ),
    "objects whose methods fail": (
        lambda p: Hostile(HostileDict(a=HostileText(len(p)))),
        None,
        "extra.value['a'] is '4'",
    ),
}

HARMLESS = {
    "an index in another order": (by_price, by_price),
    "a heap in another order": (heap, heap),
    "tuples that become lists": (lambda p: deque(p.items()), lambda p: [[*item] for item in p.items()]),
    "sets that become lists": (set, list),
    "integers that become floats": (each(int), each(float)),
    "not a number": (each(lambda _: float("nan")),) * 2,
    "the lookups of a defaultdict": (
        lambda p: by_price(p, lambda: defaultdict(list, {-len(p): []})),
        by_price,
    ),
    "nested lookups": (lambda p: defaultdict(dict, {len(p): defaultdict(int, a=0)}), None),
    "a count of zero": (lambda p: Counter({len(p): 0}), None),
    "a cached property": (each(labeled), each(Item)),
    "a local time": (lambda p: p and time.time(), None),
    "a local time in whole days": (lambda p: len(p) and time.time() // 86400, None),
    "a local time in each record": (each(lambda price: [price, time.time()]),) * 2,
    "an index by a local number": (lambda p: Item(len(p), {random.random(): name for name in p}),) * 2,
    "keys that are objects": (lambda p: {Slotted(name): price for name, price in p.items()},) * 2,
    "keys that look alike": (lambda p: {Slotted(Slotted(Slotted(name))): n for name, n in p.items()},) * 2,
    "what only a restore changes": (lambda _: False, lambda _: True),
    "cycles": (friends, friends),
    "a lock": (lambda _: threading.Lock(), None),
    "a logger": (busy_logger, None),
    "a mock": (called, None),
    "a generator": (lambda p: (len(p) for _ in itertools.count()), None),
    "an endless iterable": (lambda p: (itertools.count(len(p)), Endless()), None),
    "objects whose methods fail": (lambda p: [Hostile(HostileDict(p)), HostileText(len(p))],) * 2,
}


@pytest.mark.parametrize(("build", "rebuild", "evidence"), MISTAKES.values(), ids=MISTAKES)
def test_mistake_is_named_with_its_first_part(build, rebuild, evidence):
    [text] = losses_of(lambda: Shop(build, rebuild))
    assert text.startswith("Shop.extra differs after a restore: ") and evidence in text


@pytest.mark.parametrize(("build", "rebuild"), HARMLESS.values(), ids=HARMLESS)
def test_harmless_difference_passes(build, rebuild, recwarn, request):
    assert losses_of(lambda: Shop(build, rebuild)) == []
    is_hidden = request.node.callspec.id in ("keys that look alike", "a generator", "an endless iterable")
    assert any("not fully compared" in str(each.message) for each in recwarn) == is_hidden


@pytest.mark.parametrize(
    "wrap",
    [Sessions, lambda fsm: Sessions(fsm, store=True), Wrapper, lambda fsm: Wrapper(Sessions(Wrapper(fsm)))],
)
def test_wrapped_class_is_checked_and_named(wrap):
    [text] = losses_of(lambda: wrap(Shop(dict)))
    assert text.startswith("Shop.extra differs")
    assert losses_of(lambda: wrap(Shop(dict, dict))) == []


@pytest.mark.parametrize("commands", [COMMANDS, COMMANDS[:1]])
def test_index_that_restore_does_not_clear_is_named(commands):
    def factory():
        shop = Shop(dict, lambda prices: shop.extra | prices)
        return shop

    [text] = losses_of(factory, commands)
    assert "in a used instance, extra[" in text and "but in a new instance it is missing" in text


def test_writer_that_is_not_flushed_is_named():
    class Unflushed(Shop):
        def snapshot(self):
            writer = io.TextIOWrapper(buffer := io.BytesIO())
            writer.writelines(json.dumps(row) + "\n" for row in sorted(self.prices.items()))
            return buffer.getvalue()

        def restore(self, source):
            self.prices = dict(map(json.loads, source))

    [text] = losses_of(lambda: Unflushed(lambda _: None))
    assert text.startswith("Unflushed.prices differs")


def test_flags_and_a_full_retry_cache_get_no_warning():
    class Careful(Shop):
        is_busy = False

        def __init__(self):
            super().__init__(dict, dict)
            self.retries, self.is_dirty, self.snapshots = RetryCache(), False, 0

        def apply(self, log):
            self.retries.resize(100)
            self.retries.once(str(log.index), None, lambda: Shop.apply(self, log))
            self.is_busy, self.is_dirty = False, True

        def snapshot(self):
            self.is_dirty, self.snapshots = False, self.snapshots + 1
            return self.retries.snapshot() + super().snapshot()

        def restore(self, source):
            self.retries.restore(source)
            super().restore(source)

    assert losses_of(Careful) == []


def test_each_attribute_has_its_own_warning_despite_references_to_the_state_machine():
    class Two(Shop):
        def apply(self, log):
            super().apply(log)
            self.retries = getattr(self, "retries", None) or RetryCache()
            self.helper, self.myself = SimpleNamespace(owner=self), self

        def restore(self, source):
            super().restore(source)
            self.helper = SimpleNamespace(owner=self)

    assert [text.split()[0] for text in losses_of(lambda: Two(dict))] == ["Two.extra", "Two.retries"]


def test_class_whose_snapshots_pyraft_writes_is_not_compared():
    class Tally(Replicated):
        def __init__(self):
            self.total = 0

        @command
        def add(self) -> None:
            self.total += 1

    factory = Mock(side_effect=Tally)
    check_attributes(_FsmFixture(factory, [encode_call(Tally.add)] * 3), 60)
    assert factory.call_count <= 3


def shared_levels(end):
    for _ in range(100):
        end = [end, end]
    return end


LARGE = {
    "deep nesting": (chain, True),
    "shared levels": (shared_levels, True),
    "a long number": (lambda n: 10**5000 + n, True),
    "a large table": (lambda n: dict.fromkeys(range(20_000), 0) | {19_999: n}, True),
    "the length of a huge table": (lambda n: [0] * (1_000_000 + n), True),
    "an item of a huge table": (lambda n: [0] * 1_000_000 + [n], False),
    "an item of a huge array": (lambda n: array("q", [n]) * 1_000_000, False),
    "a proxy": (lambda n: MappingProxyType(UserDict(a=n)), True),
    "a connection": (lambda _: sqlite3.Connection.__new__(sqlite3.Connection), False),
}


@pytest.mark.parametrize(("make", "is_seen"), LARGE.values(), ids=LARGE)
def test_any_object_can_be_compared(make, is_seen):
    expected = make(1)
    assert first_difference(expected, expected, make(1), []) is None
    skipped = []
    difference = first_difference(expected, expected, make(2), [], lambda *part: skipped.append(part))
    assert (difference is not None) == is_seen != bool(skipped)
    assert len("".join(difference or ())) < 500


def test_comparison_gives_up_after_a_limited_amount_of_work(monkeypatch):
    expected = chain(1)
    monkeypatch.setattr("pyraft.testing.conformance.objects._MAX_PARTS", 1000)
    on_skip = Mock()
    assert first_difference(expected, expected, chain(2), [], on_skip) is None
    on_skip.assert_called_once_with("", "has more than 1,000 parts")


def test_part_that_cannot_be_compared_gets_a_warning():
    def connect(_):
        return {"orders": sqlite3.Connection.__new__(sqlite3.Connection)}

    with pytest.warns(
        UserWarning, match=r"Shop.extra was not fully compared.*extra\['orders'\] is a Connection"
    ):
        assert losses_of(lambda: Shop(connect, connect)) == []


@pytest.mark.parametrize("pattern", ["", ".*differs after", r"Shop\.", "Shop.other differs"])
def test_filter_that_does_not_name_the_attribute_does_not_count(pattern):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", pattern)
        assert losses_of(lambda: Shop(dict))
        warnings.filterwarnings("ignore", "Shop.extra differs")
        assert not losses_of(lambda: Shop(dict))


def count_calls(on_call):
    """Run the check of a forgetful class, and call ``on_call`` with the number of each call of its factory."""
    numbers = itertools.count()

    def factory():
        on_call(next(numbers))
        return Shop(dict)

    return losses_of(factory), next(numbers)


@pytest.mark.parametrize("error", [RuntimeError, SystemExit, pytest.fail.Exception])
def test_failure_of_a_further_run_keeps_the_earlier_findings(error):
    def fail_at_the_end(number):
        if number == total - 1:
            raise error("no more instances")

    expected, total = count_calls(lambda _: None)
    with pytest.warns(UserWarning, match="not fully compared.*no more instances"):
        assert count_calls(fail_at_the_end) == (expected, total)


def test_interrupt_is_not_swallowed():
    def interrupt():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        check_attributes(_FsmFixture(interrupt, COMMANDS), 60)


def test_only_the_final_state_is_tried_once_the_time_is_up():
    restore = Mock(return_value={})
    with pytest.raises(AssertionError, match="after 6 commands"):
        check_attributes(_FsmFixture(lambda: Shop(dict, restore), COMMANDS), -1)
    assert restore.call_count == 1


SUITE = """
from pyraft import FSM
from pyraft.testing import check_fsm

class Forgetful(FSM):
    def apply(self, log):
        vars(self).update({"cache": 1, "cache_2": 1, "odd: (name": 1})
    def snapshot(self):
        return b""
    def restore(self, source):
        pass

def test_it():
    check_fsm(lambda: Forgetful(), [b"a"])
"""


def test_filter_in_the_message_excuses_only_that_attribute(tmp_path):
    exec(SUITE, names := {})
    cache, _, odd = (text.partition("setting: ")[2] for text in losses_of(names["Forgetful"]))
    (tmp_path / "test_suite.py").write_text(SUITE)
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nfilterwarnings =\n  error\n  {cache}\n  {odd}\n")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--tb=short"],
        cwd=tmp_path,
        env=environment() | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
    )
    assert "1 failed" in done.stdout, done.stdout
    assert set(re.findall(r"Forgetful\.(\w+) differs after", done.stdout)) == {"cache_2"}
