"""``dispatch.Service``: the classes that it accepts, its versions, and what two releases do with each other."""

import copy
import logging
import os
import pickle
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal, getcontext
from enum import Enum, Flag, IntEnum
from functools import cached_property
from random import Random
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, NewType, Protocol, TypedDict

import pytest
from pydantic import AwareDatetime, EmailStr

from pyraft import BatchingFSM, CommandFailedError, ConfigError, Log, RetryCache, dispatch
from pyraft._fsm.capabilities import capabilities_of, capture_digest
from pyraft._fsm.checks import check_versioned
from pyraft.dispatch import Service, since
from pyraft.fsm import UpdateNeededError
from pyraft.testing import migration
from tests.support.banks import Bank, call, restored, written
from tests.support.recordings import record, refusal
from tests.support.services import Box, Shelf, Status

type Json = int | str | list[Json]
type Tags = Annotated[frozenset[str], "tags"]
Blob = NewType("Blob", bytearray)
DEFAULTS = {"roles": []}


class Options(TypedDict):
    gift: bool


class Tagged(TypedDict):
    tags: set[str]


class Named(Protocol):
    name: str


@dataclass
class Mutable:
    count: int


UNFIT = [
    set[str],
    Tags,
    Blob,
    Status,
    Literal[Status.NEW],
    Mutable,
    Tagged,
    Iterator[int],
    defaultdict[str, int],
]


@pytest.mark.parametrize("kind", UNFIT, ids=str)
def test_the_class_statement_refuses_an_annotation_that_no_value_fits(kind, monkeypatch):
    monkeypatch.setitem(globals(), "Unfit", kind)
    with pytest.raises(ConfigError, match=r"the parameter order of .*Shop\.mark cannot be replicated"):

        class Shop(Service, version=1):
            @since(1)
            def mark(self, log, other: Undefined, order: dict[str, kind] | None): ...  # noqa: F821

    with pytest.raises(ConfigError, match=r"the result of .*Till\.mark"):

        class Till(Service, version=1):
            @since(1)
            def mark(self, log) -> kind: ...

    with pytest.raises(ConfigError, match=r"the attribute orders of .*Stock"):

        class Stock(Service, version=1):
            def __init__(self):
                self.orders: dict[str, Unfit] = {}  # noqa: F821

    with pytest.raises(ConfigError, match=r"the attribute orders of .*Depot"):

        @dataclass
        class Depot(Service, version=1):
            orders: list[kind] = field(default_factory=list)

    with pytest.raises(ConfigError, match="lines of Order"):
        type(
            "Shop", (Service,), {}, version=1, types=[make_dataclass("Order", [("lines", kind)], frozen=True)]
        )


@pytest.mark.parametrize(
    "kind", [list[str], Any, object, Sequence[str], frozendict[str, Any], Json, Options], ids=str
)
def test_a_record_must_not_admit_a_list_or_dict(kind):
    with pytest.raises(ConfigError, match="labels of Job could hold a list or dict"):
        type(
            "Jobs", (Service,), {}, version=1, types=[make_dataclass("Job", [("labels", kind)], frozen=True)]
        )


def later(default, name="note"):
    return since(1, **{name: 2})(make_dataclass("Seat", [("note", "str", default)], frozen=True))


@pytest.mark.parametrize(
    ("bases", "body", "types", "text"),
    [
        ((), {}, [Mutable], r"types= cannot have Mutable.*frozen=True"),
        ((), {}, [Flag("Rights", "A")], "types= cannot have Rights. Use a tuple of"),
        ((), {}, [Status.NEW], "types= takes classes"),
        ((), {}, [Status, Enum("Status", "A")], "have the name Status"),
        (
            (),
            {},
            [make_dataclass("Slotted", [], bases=(type("Base", (), {"__slots__": ["x"]}),), frozen=True)],
            r"slot Slotted\.x",
        ),
        ((), {}, [later("aisle")], r"Seat\.note must default to None"),
        ((), {}, [later(None, "nose")], "names nose, which Seat does not have"),
        ((), {"restore": since(1)(lambda self, log: None)}, [], r"rename Shop\.restore"),
        ((), {"total": cached_property(len)}, [], r"make Shop\.total a plain"),
        ((type("Mixin", (), {"digest": id}),), {}, [], r"rename Mixin\.digest"),
        ((BatchingFSM,), {}, [], "derive from SqliteFSM"),
    ],
)
def test_the_class_statement_refuses_what_cannot_work(bases, body, types, text):
    with pytest.raises(ConfigError, match=text):
        type("Shop", (*bases, Service), body, version=1, types=types)


@pytest.mark.parametrize(
    ("name", "make", "text"),
    [
        ("tags", set, "attribute tags: .*keys of a dict"),
        ("logger", logging.getLogger, "attribute logger: .*outside the instance"),
        ("version", lambda: 1, "version belong"),
        ("ping", int, "hides the command"),
        ("retries", int, "retries and version belong"),
        ("token", lambda: os.urandom(8), "two new instances differ"),
        ("users", lambda: DEFAULTS, "share a list or dict in the attribute users"),
        ("users", lambda: dict(DEFAULTS), "share a list or dict in the attribute users"),
        ("loop", lambda: (loop := [], loop.append(loop))[0], "contains itself"),
    ],
)
def test_the_start_refuses_a_new_instance_that_cannot_be_replicated(name, make, text):
    class Shop(Service, version=1):
        def __init__(self):
            setattr(self, name, make())

        @since(1)
        def ping(self, log): ...

    with pytest.raises(ConfigError, match=text):
        check_versioned(Shop())


def test_the_start_refuses_arguments_and_a_declaration_that_no_migration_could_enable():
    with pytest.raises(ConfigError, match="takes no arguments"):
        Shelf(5)
    with pytest.raises(ConfigError, match=r"Seat\.note=None needs version 2. Write `version=2`"):
        check_versioned(type("Shop", (Service,), {}, version=1, types=[later(None)])())


def positive(method):
    def wrapper(self, log, count):
        return method(self, log, count) if count > 0 else "refused"

    return wrapper


class Counting:
    @since(1)
    @positive
    def add(self, log, count):
        self.lines.append(Box(count))
        return count


class Ordinary(Counting, Service, version=1, types=[Box]):
    PRICES: ClassVar[Mapping[str, set[int]]] = {"tea": {1}}
    ALLOWED: ClassVar[frozenset[str]]
    logger: logging.Logger = logging.getLogger()

    def __init__(self):
        self.lines: list[Box[int]] = []
        self.other: RetryCache = RetryCache()
        helper = Mutable(1)
        helper.count: set[int] = 0

    @since(1)
    def note(self, log: Log, a: Json, b: Options, c: Sequence[Box], d: Named, e: Annotated[object, set]): ...

    @since(1)
    def mail(self, log: Log, to: EmailStr, at: AwareDatetime, id: Box[Mutable]): ...


class Overriding(Ordinary):
    def add(self, log, count):
        return super().add(log, count + 1)


def test_mixins_decorators_overrides_loose_annotations_and_copies_work():
    check_versioned(fsm := Overriding())

    assert [call(fsm, key, Overriding.add, count) for key, count in (("a", 1), ("b", -1))] == [2, "refused"]
    for other in copy.deepcopy(fsm), pickle.loads(pickle.dumps(fsm)):  # noqa: S301  (our own)
        assert (call(other, "a", Overriding.add, 1), other.lines) == (2, [Box(2)])
    with pytest.raises(TypeError, match="not from its mixin"):
        dispatch.encode("a", Counting.add, 1)


@pytest.mark.parametrize("initial", [None, 5, "a list that two attributes share"])
def test_a_deleted_attribute_stays_deleted_and_a_later_one_gets_its_initial_value(initial):
    class Auction(Service, version=1):
        def __init__(self):
            self.offer, self.bids = initial, []
            self.same = self.bids if isinstance(initial, str) else []

        @since(1)
        def close(self, log):
            del self.offer

        @since(1)
        def reopen(self, log):
            self.offer = 7

    class Later(Auction, version=2):
        def __init__(self):
            super().__init__()
            self.notes = []

    call(fsm := Auction(), None, Auction.close)
    data = written(fsm.snapshot())
    same, later = restored(Auction(), data), restored(Later(), data)

    assert written(same.snapshot()) == data
    assert (hasattr(same, "offer"), hasattr(later, "offer"), later.notes) == (False, False, [])
    call(same, None, Auction.reopen)
    assert restored(later, written(same.snapshot())).offer == 7


def test_another_class_must_name_its_commands_as_its_entries_do():
    with pytest.raises(ConfigError, match=r"named positive\.<locals>\.wrapper.*functools\.wraps"):
        check_versioned(type("Other", (Bank,), {"add": since(1)(positive(None))})())


def test_a_command_cannot_change_the_decimal_context_of_a_later_one():
    class Ledger(Service, version=1):
        @since(1)
        def share(self, log, digits):
            getcontext().prec = digits or getcontext().prec
            return Decimal(1) / 3

    assert [len(str(call(Ledger(), None, Ledger.share, digits))) for digits in (3, 0)] == [5, 30]


def release(number, default=None, names="HELD SOLD"):
    """Return a class, and a function that encodes a call. Release 2 adds a field, a member and a type."""
    fields = [("owner", str), ("state", Enum)]
    seat = make_dataclass(
        "Seat", [*fields[::-1], ("note", "str", default)] if number > 1 else fields, frozen=True
    )
    state = IntEnum("State", names + " GIVEN" * (number > 1))
    types = [seat, state]
    if number > 1:
        since(1, note=2)(seat), since(1, GIVEN=2)(state)
        types.append(since(2)(make_dataclass("Gift", [], frozen=True)))

    class Seats(Service, version=number, types=types):
        def __init__(self):
            self.seats = {}
            if number > 1:
                self.gifts = []

        @since(1)
        def put(self, log, name, value, count=1):
            self.seats |= {(name, each): value for each in range(count)}
            return self.version, value

    def put(key, name, count=1, member="HELD", is_gift=False, **more):
        value = types[2]() if is_gift else seat(owner=name, state=state[member], **more)
        return Log(data=dispatch.encode(key, Seats.put, name, value, count))

    return Seats, put


def test_a_new_cluster_runs_the_rules_of_its_first_writer_and_a_past_keeps_its_version():
    (old, old_put), (new, new_put) = release(1), release(2)
    (migrated := new()).apply(migration(1))
    (used := new()).apply(old_put("k", "a"))

    assert new().version == new().apply(new_put("k", "a"))[0] == 2
    assert restored(new(), written(old().snapshot())).apply(new_put("k", "a"))[0] == 2
    for fsm in migrated, used, restored(new(), written(used.snapshot())):
        assert fsm.apply(new_put("later", "a"))[0] == 1
    with pytest.raises(UpdateNeededError, match="has version 1"):
        old().apply(new_put("k", "a"))
    with pytest.raises(UpdateNeededError, match="was not a Service"):
        call(new(), "k", Bank.pay, "ann")
    with pytest.raises(UpdateNeededError, match=r"has no command pay\(\$"):
        Bank().apply(Log(data=old_put("k", "a").data.replace(b'"put"', b'"pay"')))


@pytest.mark.parametrize(
    "default", [None, "", 0, Decimal(0), field(default_factory=tuple[str, ...])], ids=str
)
def test_members_of_two_releases_stay_equal_through_any_rollout_and_rollback(default):
    rng, releases = Random(4), [release(1), release(2, default)]
    members = [releases[0][0]() for _ in range(3)]
    for fsm in members:
        fsm.apply(migration(1))
    for _ in range(25):
        number = rng.randrange(3)  # A member restarts or is rebuilt, with either release.
        members[number] = restored(rng.choice(releases)[0](), written(rng.choice(members).snapshot()))
        key = rng.randrange(12)  # Some calls are retries, perhaps through the other release.
        log = rng.choice(releases)[1](str(key), "n" * key, 260 if key == 3 else 2, ["HELD", "SOLD"][key % 2])

        assert len({capabilities_of(fsm).encode_result(log, fsm.apply(log)) for fsm in members}) == 1
        assert len({capture_digest(fsm)() for fsm in members}) == 1


@pytest.mark.parametrize(
    "news", [{"note": "aisle"}, {"note": Decimal("0.00")}, {"member": "GIVEN"}, {"is_gift": 1}]
)
def test_a_later_field_member_or_type_waits_for_the_migration(news):
    (old, _), (new, put) = release(1), release(2, Decimal(0))
    for fsm in old(), new():
        fsm.apply(migration(1))
        with pytest.raises(CommandFailedError, match="needs version 2"):
            fsm.apply(put("k", "a", **news))

    fsm.apply(migration(2))
    value = fsm.apply(put("k", "a", **news))[1]
    fsm.apply(put("other", "b"))
    assert repr(restored(new(), written(fsm.snapshot())).seats["a", 0]) == repr(value)
    assert repr(getattr(value, "note", 0)) == repr(news.get("note", 0 if "is_gift" in news else Decimal(0)))


def test_a_later_argument_is_left_out_only_if_it_is_exactly_the_default():
    class Refunds(Service, version=2):
        @since(1, fee=2)
        def refund(self, log, fee=Decimal(0)):
            return str(fee)

    assert b"fee" not in dispatch.encode("k", Refunds.refund, Decimal(0))
    assert call(Refunds(), "k", Refunds.refund, Decimal("0.00")) == "0.00"


def edited(fields=("owner",), members="LOW HIGH", fee=Decimal(1), limit=None, version=1):
    seat = make_dataclass("Seat", [(name, str) for name in fields], frozen=True)

    class Seats(Service, version=version, types=[seat, IntEnum("Rank", members)]):
        def __init__(self):
            vars(self).update({"limit": limit} if limit else {}, seats=[1])

        @since(1)
        def ping(self, log): ...

        @since(1)
        def put(self, log, fee=fee): ...

    return Seats


@pytest.mark.parametrize(
    ("edit", "text"),
    [
        ({"fields": ["owner", "note"], "version": 2}, "lacks Seat.note"),
        ({"fields": ["holder"]}, "has Seat.owner"),
        ({"members": "LOW HIGH TOP"}, "lacks Rank.TOP=3"),
        ({"members": "HIGH LOW"}, "has Rank.HIGH=2"),
        ({"fee": Decimal(2)}, "a default fee="),
        ({"limit": 5}, "let it start as None, zero or empty."),
    ],
)
def test_check_release_refuses_an_undeclared_edit(tmp_path, edit, text):
    calls = [dispatch.encode("k", edited().ping)]
    record(edited(), calls, tmp_path)

    assert text in refusal(edited(**edit), calls, tmp_path)


def test_check_release_refuses_another_order_of_fields_that_sort(tmp_path):
    def release(*names):
        return type("Queue", (edited(),), {}, types=[NamedTuple("Job", [(name, int) for name in names])])

    record(release("rank", "id"), calls := [dispatch.encode("k", edited().ping)], tmp_path)
    assert "has Job.id at position 2" in refusal(release("id", "rank"), calls, tmp_path)


def started(fsm, now=10**18):
    capabilities_of(fsm).on_start(now)
    return lambda value, age=1: fsm.apply(
        Log(data=dispatch.encode(None, Storing.put, "a", value), appended_at=now + age)
    )


class Storing(Shelf):
    def put(self, log, name, value):
        self.values[name] = {1} if value == "set" else [self.values.get(name), value]


def test_a_stored_mistake_stops_only_a_new_cluster(caplog):
    put = started(fsm := Storing())
    put(1)
    data = written(fsm.snapshot())
    with pytest.raises(
        UpdateNeededError, match="attribute values: it contains a value of type set"
    ) as raised:
        put("set")
    assert raised.value.is_unstorable and not caplog.text

    started(Storing())("set", age=-1)  # A replay.
    started(restored(fsm, data))
    restored(fsm, data).apply(
        Log(data=dispatch.encode(None, Storing.put, "a", "set"), appended_at=2 * 10**18)
    )
    assert not caplog.text
    started(restored(Storing(), data))("set")
    started(Storing())("set", age=601 * 10**9)
    assert caplog.text.count("every snapshot of Storing will fail") == 2


def test_no_input_stops_a_new_cluster(caplog):
    class Jobs(Storing):
        def put(self, log, name, value):
            self.job = Box(value)  # The author expects a str.
            super().put(log, name, value)

    put = started(Jobs())
    put({"a": []})
    assert not caplog.text
    for _ in range(200):
        put(1)
    assert caplog.text.count("nested more than 200 deep") == 1
