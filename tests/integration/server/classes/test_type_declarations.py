"""Tests of the warning about undeclared types, and that following its advice changes no stored outcome."""

import json
import re
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from enum import Enum
from io import BytesIO
from types import new_class
from typing import NamedTuple

import pytest

from pyraft import CommandFailedError, ConfigError, Log, Replicated, command, query
from pyraft.server import Server
from pyraft.store import encode_call
from pyraft.store.domain.replicated import UpdateNeededError
from tests.support.clusters import WAIT_TIMEOUT, config
from tests.support.ports import free_ports


class Status(Enum):
    OPEN = 1


class Line(NamedTuple):
    units: int


@dataclass(frozen=True, slots=True)
class Order:
    line: Line


class EmptyOrderError(Exception):
    pass


def new_order(units):
    if not units:
        raise EmptyOrderError
    return Order(Line(units)), Status.OPEN


def define_shop(*, is_hidden=False, method="", **arguments):
    """Return a new class. With ``is_hidden``, its code reaches the types in a way that pyraft does not search."""
    factory = [new_order] if is_hidden else new_order

    class Base(Replicated):
        def __init__(self):
            self.orders = []

        @command
        def place(self, units: int) -> int:
            self.orders.append((factory[0] if is_hidden else factory)(units))
            return len(self.orders)

        @command
        def pop(self) -> None:
            self.last = self.orders[-1][0]
            self.orders.pop()

    source = method.replace("@query ", "@query\n")
    return new_class("Shop", (Base,), arguments, lambda body: exec(source, globals(), body))


def follow_advice(message, form):
    if form == "query":
        return define_shop(is_hidden=True, method=message.split("`")[1])
    names = re.search(r"types=\[(.*?)\]", message)[1].split(", ")
    return define_shop(is_hidden=True, types=[globals()[name] for name in names])


@pytest.fixture
def warnings_of(caplog):
    def warnings_of(cls):
        caplog.clear()
        cls().snapshot()
        return [message for message in caplog.messages if "does not declare" in message]

    return warnings_of


def test_each_undeclared_type_is_reported_once(warnings_of):
    shop = define_shop()
    (message,) = warnings_of(shop)
    assert "types=[EmptyOrderError, Line, Order, Status]" in message
    assert warnings_of(shop) == []
    (message,) = warnings_of(define_shop(types=[Order]))
    assert "types=[EmptyOrderError, Status]" in message and "@query" not in message


def test_declared_types_and_library_exceptions_are_not_reported(warnings_of):
    class Shop(Replicated, types=[EmptyOrderError]):
        class Size(Enum):
            SMALL = 1

        orders: list[Order]

        @query
        def check(self) -> Status:
            with suppress(json.JSONDecodeError, ConfigError):
                return new_order(self.Size.SMALL.value)[1]

    assert warnings_of(Shop) == []


def test_previous_class_and_migration_are_reported(warnings_of):
    old_line = make_dataclass("Line", [])
    # Declaring this type would make the name "Line" ambiguous.
    old_cart = make_dataclass("Cart", [], namespace={"new_line": lambda self: old_line()})

    class ShopV2(Replicated, version=2, previous=define_shop(), types=[Line]):
        def migrate(self, old):
            self.statuses = [Status.OPEN for order in old.orders if isinstance(order, old_cart)]

    first, second = warnings_of(ShopV2)
    assert first.startswith("Shop does not declare") and "class version 1," in first
    assert second.endswith(f"class version 2, in the module {__name__}")
    assert "types=[Status] to the class statement of ShopV2" in second


def test_unknown_type_in_a_snapshot_gives_the_advice():
    shop = define_shop()()
    shop.place(1)
    with pytest.raises(UpdateNeededError, match=r"no type named 'Order'.*types=\[Order\].*tuple\[Order\]"):
        define_shop(is_hidden=True)().restore(BytesIO(shop.snapshot()))


@pytest.mark.parametrize(("arguments", "form"), [({}, "query"), ({"version": 1}, "types")])
def test_members_agree_during_a_rolling_restart(warnings_of, arguments, form):
    def outcome(member, data):
        try:
            result = member.apply(Log(1, data=data))
        except Exception as error:
            result = repr(error)
        return result, member.snapshot()

    old = define_shop(**arguments)
    new = follow_advice(*warnings_of(old), form)
    assert warnings_of(new) == []
    before, after = old(), new()
    # A plain call of pop fails unless the class has an argument, so adding types= would change its outcome.
    for name, *values in [("place", 1), ("place", 0), ("place", 2), ("pop",)]:
        data = encode_call(getattr(old, name), *values)
        assert encode_call(getattr(new, name), *values) == data
        assert outcome(before, data) == outcome(after, data)


@pytest.mark.parametrize("form", ["query", "types"])
def test_existing_directory_opens_after_the_declaration_and_after_a_rollback(warnings_of, form, tmp_path):
    old = define_shop()
    new = follow_advice(*warnings_of(old), form)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = {"id": "n1", "address": address, "clients": "127.0.0.1:0", "bootstrap": {"n1": address}}
    for restarts, cls in enumerate([old, new, old]):
        shop = cls()
        with Server(tmp_path, fsm=shop, config=config(0.2), **options) as server:
            client = server.client()
            client.call(cls.place, 1).result()
            server.raft.snapshot().result(WAIT_TIMEOUT)
            client.call(cls.place, 2).result()
        assert shop.orders == [new_order(1), new_order(2)] * (restarts + 1)


def test_failed_assignment_stays_failed_after_following_its_advice(tmp_path):
    old = define_shop()

    class ShopV2(old, version=2, previous=old, types=[Order]):
        def migrate(self, old):
            pass

    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = {"id": "n1", "address": address, "clients": "127.0.0.1:0", "bootstrap": {"n1": address}}
    with Server(tmp_path, fsm=old(), config=config(0.2), **options) as server:
        for units in 1, 2:
            server.client().call(old.place, units).result()
        with pytest.raises(CommandFailedError, match="in a new class version"):
            server.client().call(old.pop).result()
    shop = ShopV2()
    with Server(tmp_path, fsm=shop, config=config(0.2), **options) as server:
        server.client().call(ShopV2.pop).result()
    assert (shop.orders, shop.last) == ([new_order(1)], Order(Line(2)))
