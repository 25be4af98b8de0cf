"""Tests of fields that are added to a pydantic type with ``validate_default``."""

from datetime import date
from decimal import Decimal
from enum import Enum
from io import BytesIO
from typing import Annotated
from uuid import uuid4

import pytest
from pydantic import AfterValidator, BaseModel, Field, field_validator, model_validator
from pydantic.dataclasses import dataclass

from pyraft import Log, Replicated, Sessions, command
from pyraft.store import encode_call
from pyraft.store._encoding.codec import pack
from pyraft.store.domain.values import TypeTable
from pyraft.store.versions import raise_version

STORED = {"$Order": {"id": 1}}


class Status(Enum):
    OPEN = "open"


class Price(BaseModel, validate_default=True):
    amount: Decimal = 0


class Old(BaseModel):
    id: int


def table(order):
    types = TypeTable("Shop")
    types.add(order, "Order")
    types.add(Status)
    types.add(Price)
    return types


@pytest.mark.parametrize("is_dataclass", [False, True])
@pytest.mark.parametrize(
    ("on_class", "on_field"), [(True, None), (False, True), (True, False), (False, None)]
)
@pytest.mark.parametrize(
    ("hint", "arguments"),
    [
        (Status, {"default": Status.OPEN}),
        (float, {"default": 1, "alias": "other"}),
        (date, {"default": "2020-01-02"}),
        (str, {"default": " padded "}),
        (set[int], {"default_factory": list}),
        (Price, {"default_factory": Price}),
        (tuple[Price, Price], {"default": [{}, {"amount": "2"}]}),
        (Annotated[str, AfterValidator(lambda text: text + "!")], {"default": "a"}),
    ],
)
def test_missing_field_gets_what_the_constructor_stores(hint, arguments, on_class, on_field, is_dataclass):
    config = {
        "validate_default": on_class,
        "use_enum_values": True,
        "str_strip_whitespace": True,
        "frozen": True,
    }
    body = {"__annotations__": {"id": int, "new": hint}, "new": Field(**arguments, validate_default=on_field)}
    if is_dataclass:
        order = dataclass(type("Order", (), body), config=config)
    else:
        order = type("Order", (BaseModel,), body | {"model_config": config, "__module__": __name__})
    types, created = table(order), order(id=1)

    assert repr(types.decode(STORED)) == repr(created)
    assert pack(types.encode(types.decode(STORED), "digest")) == pack(types.encode(created, "digest"))
    assert table(Old).decode(types.encode(created, "storage")).id == 1


def test_only_the_validators_of_the_missing_field_run():
    class Order(BaseModel, validate_default=True, defer_build=True):
        id: Annotated[int, AfterValidator(lambda id: id + 1)]
        label: str = "no. "
        parts: list[Order] = ()

        @field_validator("label")
        @classmethod
        def number(cls, label, info):
            return f"{label}{info.data['id']}"

        @model_validator(mode="after")
        def fail(self):
            raise ValueError

    assert vars(table(Order).decode(STORED)) == {"id": 1, "label": "no. 1", "parts": []}


def test_stored_value_opens_if_a_validator_fails_or_varies(caplog):
    class Order(Old, validate_default=True):
        invalid: int = None
        random: Annotated[str, AfterValidator(lambda _: uuid4().hex)] = ""

    assert vars(table(Order).decode(STORED)) == {"id": 1, "invalid": None, "random": ""}
    assert "Order.random is not constant" in caplog.text


def test_results_and_digests_keep_the_form_that_older_members_compare():
    class Order(Old):
        price: Price = Field(default_factory=Price)

    types, price = table(Order), {"amount": {"$Decimal": "0"}}

    assert types.comparable(pack(types.encode(Order(id=1)))) == pack(
        {"$Order": {"id": 1, "price": {"$Price": price}}}
    )
    assert types.encode(Order(id=1), "digest") == {
        "$Order": {"id": 1, "price": {"$Price": price | {"(unset)": ["amount"]}}, "(unset)": ["price"]}
    }


@pytest.mark.parametrize(("version", "expected"), [(4, int), (5, float)])
def test_cluster_version_decides_for_calls_and_snapshots(version, expected):
    class New(Old, validate_default=True):
        weight: float = 1

    def release(order):
        class Shop(Replicated, types={"Order": order}):
            @command
            def place(self, order):
                self.order = order

        return Sessions(Shop())

    old, replayed, restored, snapshot = release(Old), release(New), release(New), BytesIO()
    for fsm in old, replayed:
        fsm.apply(Log(1, extensions=raise_version(version)))
        fsm.apply(Log(2, data=encode_call(type(old.fsm).place, Old(id=1))))
    old.snapshot().persist(snapshot)
    restored.restore(BytesIO(snapshot.getvalue()))

    assert type(replayed.fsm.order.weight) is type(restored.fsm.order.weight) is expected
