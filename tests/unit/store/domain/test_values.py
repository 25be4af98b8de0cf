"""Domain types, the command context and exceptions of ``Replicated``."""

import errno
import pickle
from collections import defaultdict
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal, InvalidOperation
from enum import Enum, Flag, StrEnum, auto
from fractions import Fraction
from functools import cached_property
from io import BytesIO
from ipaddress import IPv4Address
from typing import Any, NamedTuple, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgpack
import pydantic
import pytest

from pyraft import (
    CommandFailedError,
    ConfigError,
    Log,
    NotAppliedError,
    Replicated,
    Sessions,
    command,
    command_context,
    query,
)
from pyraft._fsm.capabilities import capture_digest
from pyraft.store import TypeCodec, check_command, encode_call, extensions, read_answer
from pyraft.store.domain.calls import MARK, Call, pack_typed
from pyraft.testing import check_fsm
from tests.support.shop import CAVIAR, TEA, Line, Order, Shop, ShopError, Status, TooExpensiveError

SECOND = 1_000_000_000


class Right(Flag):
    READ = auto()
    WRITE = auto()


class Colour(StrEnum):
    RED = "red"


class Point(NamedTuple):
    x: int
    day: date


@dataclass
class Doubling:
    number: int

    def __post_init__(self):
        self.number *= 2
        self.derived = [self.number]

    @cached_property
    def cached(self):
        return object()


class Address(pydantic.BaseModel, frozen=True):
    city: str


class Customer(pydantic.BaseModel, extra="allow"):
    name: str = pydantic.Field(alias="Name")
    since: datetime | None = None
    address: Address | None = None
    _visits: int = pydantic.PrivateAttr(0)

    @pydantic.field_validator("name")
    @classmethod
    def _decorate(cls, name):
        return f"<{name}>"


Numbers = pydantic.RootModel[list[int]]
ADDRESSES = TypeCodec(IPv4Address, int, IPv4Address)


class Box(Replicated, types=[Right, Colour, Point, Doubling, Customer, Numbers, Order, ADDRESSES]):
    def __init__(self):
        self.value = None

    @command
    def put(self, value: Any) -> Any:
        self.value = value
        return value

    @command
    def draw(self):
        context = command_context()
        return context.now, context.random.random(), context.uuid4(), context.uuid4()


def apply(fsm, method, *args, index=1, at=SECOND):
    return fsm.apply(Log(index, 1, data=encode_call(method, *args), appended_at=at))


def stored(fsm, method, *args):
    return Sessions(fsm).apply(Log(1, 1, data=encode_call(method, *args), extensions=extensions.do()))


def remotely(fsm, method, *args):
    """Return the result and the error as a client decodes them."""
    try:
        outcome = read_answer(stored(fsm, method, *args)), None
    except CommandFailedError as error:
        outcome = None, error
    return getattr(method, MARK).decode_outcome(encode_call(method, *args), *outcome)


def restored(fsm):
    copy = type(fsm)()
    copy.restore(BytesIO(fsm.snapshot()))
    return copy


VALUES = [
    Decimal("-0.10"),
    Decimal("1E+3"),
    UUID(int=5),
    date(2024, 2, 29),
    timedelta(days=-1, microseconds=1),
    time(1, 2, 3, tzinfo=UTC),
    datetime.max,
    datetime(2024, 1, 1, tzinfo=timezone(timedelta(hours=5, minutes=30), "IST")),
    datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    Right.READ | Right.WRITE,
    Colour.RED,
    Point(1, date.min),
    Doubling(2),
    IPv4Address("10.0.0.1"),
    {
        TEA[0]: [Status.PAID],
        (1, date.max): None,
        Address(city="Oslo"): frozenset({Status.OPEN}),
        "x": 1 << 80,
    },
    {"$Decimal": "a key that looks like a tag"},
    Order(UUID(int=1), datetime.min, TEA, tags={"new"}),
    Customer(Name="Ann", address=Address(city="Oslo"), nickname="A"),
    Numbers([1, 2]),
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_value_is_the_same_as_argument_result_and_restored_state(value):
    box = Box()
    copies = [apply(box, Box.put, value), remotely(Box(), Box.put, value)[0], restored(box).value]

    assert [(type(copy), copy, repr(copy)) for copy in copies] == [(type(value), value, repr(value))] * 3
    assert restored(box).snapshot() == box.snapshot()
    assert capture_digest(restored(box))() == capture_digest(box)()


def test_typed_encoding_is_stable():
    box = Box()
    call = encode_call(Box.put, {TEA[0].price: TEA[0]})
    box.apply(Log(data=call))

    key = msgpack.packb({"$Decimal": "2.50"})
    value = {"$dict": {key: {"$Line": {"item": "tea", "price": {"$Decimal": "2.50"}}}}}
    assert call == msgpack.packb([1, "put (needs a newer pyraft)", [1, 1, [value]]])
    header = b"pyraft-replicated-2 (upgrade pyraft)\n1 0\n"
    assert box.snapshot() == header + msgpack.packb({"(typed)": {"value": value}})


def test_model_keeps_private_attributes_set_fields_and_a_parsed_time_zone():
    customer = Customer(Name="Ann", since="2024-01-01T10:00:00+02:00")
    customer._visits = 3

    copy = apply(Box(), Box.put, customer)

    assert (copy, copy._visits, copy.model_fields_set) == (customer, 3, {"name", "since"})
    assert copy.since.utcoffset() == timedelta(hours=2)


def test_attribute_that_is_no_field_is_kept_and_a_cached_property_is_not():
    box = Box()
    apply(box, Box.put, Doubling(2))
    before = box.snapshot()

    assert box.value.cached
    assert box.snapshot() == before
    assert restored(box).value.derived == [4]


def test_object_that_is_referenced_twice_remains_one_object():
    shop = Shop()
    apply(shop, Shop.place, TEA)
    assert apply(restored(shop), Shop.pay_latest) == [Status.PAID]


def test_deep_state_is_restored_and_a_cycle_is_reported():
    box = Box()
    for _ in range(3000):
        box.value = [Status.OPEN, box.value]
    assert restored(box).snapshot() == box.snapshot()

    box.value = Doubling(1)
    box.value.number = [box.value]
    with pytest.raises(ConfigError, match=r"attribute value.*contains itself"):
        box.snapshot()


def test_domain_model_passes_the_conformance_check():
    calls = [encode_call(Shop.place, TEA), encode_call(Shop.place, CAVIAR), encode_call(Shop.pay_latest)]
    check_fsm(Shop, calls * 2)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ([make_dataclass("Stray", [])()], r"Stray is not registered.*types=\[Stray\]"),
        (make_dataclass("Line", [], bases=(Line,), frozen=True)("tea", 1), "Line is not registered"),
        (defaultdict(lambda: 1), "factory of a defaultdict must be one of list"),
    ],
)
def test_unknown_type_is_rejected_by_the_caller(value, text):
    with pytest.raises(ConfigError, match=text):
        encode_call(Box.put, value)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ({"$os.system": {}}, "no type named 'os.system'"),
        ({"$Status": "LOST"}, "no member 'LOST'"),
        ({"$Line": {"item": "tea"}}, "Line.price is missing"),
        ({"$Line": {"item": "tea", "price": 1, "tax": 2}}, "no field 'tax'"),
        ({"$datetime": ["2024-01-01T00:00:00", 0, "Mars/Olympus"]}, "not installed"),
    ],
)
def test_value_of_other_code_is_rejected_at_admission_and_fatal_in_the_log(value, text):
    box, call = Box(), pack_typed(Call("put", [value]))
    with pytest.raises(ConfigError, match=text):
        check_command(box, call)
    with pytest.raises(Exception, match=text) as raised:
        box.apply(Log(data=call))
    assert box.is_fatal(raised.value)


@pytest.mark.parametrize("value", [{"$Decimal": "x"}, {"$int": 1 << 40}, {"$set": [[]]}, {"$Line": 1}])
def test_malformed_value_is_a_bad_command(value):
    with pytest.raises(CommandFailedError, match="BadCommand"):
        Box().apply(Log(data=pack_typed(Call("put", [value]))))


def test_types_are_found_in_local_annotations_and_in_methods():
    class Size(Enum):
        LARGE = 1

    @dataclass
    class Parcel:
        size: Size | None
        notes: list[str] = field(default_factory=list)

    @dataclass
    class Receipt:
        parcel: Parcel

    class Depot(Replicated):
        @command
        def send(self, parcels: dict[str, Parcel | None]) -> None:
            self.receipt = Receipt(parcels["a"])

    depot = Depot()
    apply(depot, Depot.send, {"a": Parcel(Size.LARGE)})
    assert restored(depot).receipt == Receipt(Parcel(Size.LARGE))

    older_call = pack_typed(Call("send", [{"a": {"$Parcel": {"size": None}}}]))
    depot.apply(Log(data=older_call))
    assert depot.receipt.parcel == Parcel(None, [])


def test_types_with_the_same_name_need_explicit_names():
    first, second = make_dataclass("Item", ["a"]), make_dataclass("Item", ["b"])

    class Clash(Box, types=[first, second]): ...

    class Named(Box, types={"First": first, "Second": second}): ...

    with pytest.raises(ConfigError, match="several types named Item"):
        encode_call(Clash.put, first(1))
    assert apply(Named(), Named.put, [first(1), second(2)]) == [first(1), second(2)]


class Plain(Replicated):
    def __init__(self):
        self.price = None

    @command
    def set_price(self, text: str):
        self.price = Decimal(text)

    @command
    def fail(self, name: str):
        raise {
            "shop": TooExpensiveError(Decimal(5), limit=1),
            "file": FileNotFoundError(errno.ENOENT, "gone", "a.txt"),
            "group": ExceptionGroup("many", [KeyError(1)]),
            "library": NotAppliedError("from the application"),
            "any": Exception("plain"),
        }[name]

    @command
    def paint(self, colour: Colour) -> Colour:
        return colour

    @query
    def now(self):
        return command_context().now


def test_plain_call_keeps_its_released_outcome_and_snapshot():
    plain = Plain()
    assert msgpack.unpackb(stored(plain, Plain.set_price, "1"))[:2] == [1, "ConfigError"]
    assert stored(plain, Plain.fail, "shop") == msgpack.packb([1, "TooExpensiveError", "5 is above 1", None])
    assert plain.snapshot() == b"pyraft-replicated-1\n" + msgpack.packb({"price": None})
    assert apply(plain, Plain.paint, Colour.RED) is Colour.RED


def test_context_depends_only_on_the_entry():
    first, again, later = (apply(Box(), Box.draw, index=index) for index in (1, 1, 2))

    assert first == again
    assert first[0] == datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)
    assert first[1] != later[1]
    assert len({*first[2:], *later[2:]}) == 4
    assert str(first[2]) == "0fae0885-d4c1-454d-9245-19b3264bdc32"


def test_time_does_not_go_back_even_after_a_restore():
    box = Box()
    latest = apply(box, Box.draw, at=9 * SECOND)[0]

    assert [apply(fsm, Box.draw, at=SECOND)[0] for fsm in (restored(box), box)] == [latest, latest]
    assert apply(box, Box.draw, at=10 * SECOND)[0] == latest + timedelta(seconds=1)


def test_context_works_in_a_direct_call_but_not_in_a_query():
    shop = Shop()
    assert shop.place(TEA).id != shop.place(TEA).id
    assert shop.latest.placed_at.year >= 2024
    with pytest.raises(ConfigError, match="only while a @command"):
        Plain().now()


def test_exception_has_its_own_type_and_attributes_locally_and_remotely():
    with pytest.raises(TooExpensiveError, match=r"^250.00 is above 100$") as raised:
        apply(Shop(), Shop.place, CAVIAR)
    remote = remotely(Shop(), Shop.place, CAVIAR)[1]

    for error in raised.value, remote, pickle.loads(pickle.dumps(remote)):  # noqa: S301
        assert isinstance(error, CommandFailedError)
        assert isinstance(error, TooExpensiveError)
        assert (error.kind, error.text, error.value) == ("TooExpensiveError", "250.00 is above 100", None)
        assert (error.total, error.args) == (Decimal(250), ("250.00 is above 100",))
    assert raised.traceback[-1].name == "place"


@pytest.mark.parametrize(
    ("name", "kind"),
    [("shop", ShopError), ("file", FileNotFoundError), ("any", Exception), ("missing", KeyError)],
)
def test_exception_of_a_plain_call_has_both_types(name, kind):
    with pytest.raises(kind) as direct:
        Plain().fail(name)
    with pytest.raises(kind) as local:
        apply(Plain(), Plain.fail, name)
    remote = remotely(Plain(), Plain.fail, name)[1]

    assert isinstance(local.value, CommandFailedError)
    assert str(local.value) == remote.text == str(direct.value)
    assert isinstance(remote, kind)


def test_builtin_exceptions_keep_their_fields_locally():
    with pytest.raises(OSError) as raised:
        apply(Plain(), Plain.fail, "file")
    assert (raised.value.errno, raised.value.filename) == (errno.ENOENT, "a.txt")
    with pytest.raises(ExceptionGroup) as group:
        apply(Plain(), Plain.fail, "group")
    assert isinstance(group.value, CommandFailedError)
    assert [type(error) for error in group.value.exceptions] == [KeyError]


def test_library_error_of_a_command_does_not_tell_the_client_to_retry():
    assert type(remotely(Plain(), Plain.fail, "library")[1]) is CommandFailedError


def test_client_without_the_class_gets_the_nearest_base_and_digests_ignore_the_message():
    class Parser(Replicated, types=[]):
        @command
        def parse(self):
            raise type("Hidden", (ValueError,), {})(str(uuid4()))

    error = remotely(Parser(), Parser.parse)[1]
    assert (isinstance(error, ValueError), error.kind) == (True, "Hidden")

    def digest():
        sessions = Sessions(Parser())
        sessions.apply(Log(1, extensions=extensions.open_session(10)))
        sessions.apply(Log(2, data=encode_call(Parser.parse), extensions=extensions.do(1, 1, 1)))
        return capture_digest(sessions)()

    assert digest() == digest()


def test_class_without_annotations_can_return_the_values_of_the_context():
    class Ids(Replicated):
        @command
        def new(self):
            return command_context().uuid4()

    assert isinstance(remotely(Ids(), Ids.new)[0], UUID)


class Sku(pydantic.BaseModel, frozen=True):
    name: str
    size: int = 0
    _note: str = pydantic.PrivateAttr("")


@dataclass(frozen=True)
class Email:
    text: str

    def __post_init__(self):
        object.__setattr__(self, "domain", self.text.partition("@")[2])


@pytest.mark.parametrize("key", [Sku(name="tea"), Email("ann@example.org"), Fraction(1, 3)], ids=repr)
def test_immutable_key_may_be_stored_with_lists_and_dicts(key):
    fractions = TypeCodec(Fraction, lambda value: {"ratio": [*value.as_integer_ratio()]}, _to_fraction)

    class Index(Box, types=[Sku, Email, fractions]):
        pass

    index = Index()
    apply(index, Index.put, {key: [1]})
    assert restored(index).value == {key: [1]}

    @dataclass(eq=False)
    class Mutable:
        pass

    class Strict(Index, types=[Mutable]):
        pass

    with pytest.raises(ConfigError, match="a dict key contains a mutable Mutable"):
        encode_call(Strict.put, {(key, Mutable()): 1})


def _to_fraction(stored):
    return Fraction(*stored["ratio"])


T = TypeVar("T")


class Page[T](pydantic.BaseModel):
    items: list[T]


def test_generic_model_is_found_in_a_postponed_annotation():
    class Catalogue(Replicated):
        @command
        def first(self, page: Page[Sku] | NotImported) -> dict[str, Page[int]]:  # noqa: F821
            return {"sizes": Page[int](items=[sku.size for sku in page.items])}

    result, _ = remotely(Catalogue(), Catalogue.first, Page[Sku](items=[Sku(name="tea", size=2)]))

    assert (type(result["sizes"]), result["sizes"].items) == (Page[int], [2])


@dataclass(frozen=True)
class FrozenError(Exception):
    missing: Decimal


class RejectedError(CommandFailedError):
    def __init__(self, missing):
        super().__init__("rejected", f"{missing} is missing")
        self.missing = missing


class Till(Replicated, types=[FrozenError, RejectedError]):
    @command
    def pay(self, error: str, missing: Decimal):
        raise globals()[error](missing)

    @command
    def parse(self, text: str):
        return Decimal(text)


@pytest.mark.parametrize(
    ("kind", "stored_kind"), [(FrozenError, "FrozenError"), (RejectedError, "rejected")], ids=str
)
def test_frozen_exception_and_subclass_of_command_failed_error_keep_their_types(kind, stored_kind):
    with pytest.raises(kind):
        Till().pay(kind.__name__, Decimal(2))
    with pytest.raises(kind) as local:
        apply(Till(), Till.pay, kind.__name__, Decimal(2))

    for error in local.value, remotely(Till(), Till.pay, kind.__name__, Decimal(2))[1]:
        assert isinstance(error, kind)
        assert isinstance(error, CommandFailedError)
        assert (error.kind, error.missing) == (stored_kind, Decimal(2))


def test_error_of_decimal_arithmetic_keeps_its_type():
    assert isinstance(remotely(Till(), Till.parse, "ten")[1], InvalidOperation)


OldLine = make_dataclass("Line", ["item"])


def test_migration_may_name_the_old_class_of_a_type_that_keeps_its_name():
    class First(Replicated, types=[OldLine]):
        @command
        def put(self, line: Any):
            self.line = line

    class Second(Replicated, version=2, previous=First):
        def migrate(self, old):
            assert isinstance(old.line, OldLine)
            self.line = Line(old.line.item, Decimal(1))

        @command
        def get(self) -> Line:
            return self.line

    fsm = Second()
    apply(fsm, First.put, OldLine("tea"))

    assert apply(fsm, Second.get, index=2) == restored(fsm).line == Line("tea", Decimal(1))


def test_model_that_is_defined_on_the_class_and_modified_is_part_of_the_state():
    def define():
        @dataclass
        class Limits:
            daily: int = 0

        class Account(Replicated, types=[]):
            limits = Limits()
            status = Status.OPEN

            @command
            def raise_limit(self):
                self.limits.daily += 5

        return Account

    account, other = define()(), define()()
    apply(account, type(account).raise_limit)
    other.restore(BytesIO(account.snapshot()))

    assert other.limits.daily == 5
    assert vars(other).keys() == {"limits"}


@dataclass
class Stock:
    count: int

    @property
    def count(self):
        return self._count

    @count.setter
    def count(self, count):
        self._count = abs(count)


def test_field_that_is_a_property_is_restored_from_its_attribute():
    class Shelf(Box, types=[Stock]):
        pass

    shelf = Shelf()
    apply(shelf, Shelf.put, Stock(-2))

    assert restored(shelf).value.count == 2
