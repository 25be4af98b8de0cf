"""The edits from which a careless release is drawn, and the class that each one produces."""

from dataclasses import make_dataclass
from enum import Enum
from functools import cache
from random import Random
from typing import Any, NamedTuple

from pyraft.store import Replicated, SqliteFSM, command, encode_call
from pyraft.store.domain.edits import same_effect_entries

ROW_SCALE = 100
"""A command stores and returns one row: its order's ID times this number, plus the price."""
MIGRATED = -1
"""The row that a migration adds."""


class Code(NamedTuple):
    """One release of a shop. The defaults describe the original.

    Attributes:
        parameters: The optional parameters of each command, after the order.
        fields: The optional fields of an order.
        members: The members of an enum in the order.
        stored: The attributes, or the columns in SQLite. The first one holds the rows.
        previous: The preceding class version, if this is version 2.
    """

    is_sqlite: bool
    commands: tuple[str, ...] = ("place", "book")
    parameters: tuple[str, ...] = ("tip",)
    fields: tuple[str, ...] = ("wrapping",)
    members: tuple[str, ...] = ("SMALL", "LARGE")
    stored: tuple[str, ...] = ("orders", "notes")
    fee: int = 1
    has_migrate: bool = False
    previous: Code | None = None
    compatible_with: int = 1

    @property
    def features(self) -> set[str | int]:
        """Whatever a call can use. A parameter is known by its position."""
        return {*self.commands, *range(len(self.parameters)), *self.fields, *self.members}


EDITS: dict[str, dict[str, Any]] = {
    "add a command": {"commands": ("place", "book", "reserve")},
    "rename a command": {"commands": ("place", "reserve")},
    "remove a command": {"commands": ("place",)},
    "add a parameter": {"parameters": ("tip", "gift")},
    "rename a parameter": {"parameters": ("gift",)},
    "remove a parameter": {"parameters": ()},
    "add a field": {"fields": ("wrapping", "postage")},
    "rename a field": {"fields": ("postage",)},
    "remove a field": {"fields": ()},
    "add an enum member": {"members": ("SMALL", "LARGE", "HUGE")},
    "rename an enum member": {"members": ("SMALL", "HUGE")},
    "remove an enum member": {"members": ("SMALL",)},
    "add an attribute or column": {"stored": ("orders", "notes", "refunds")},
    "rename an attribute or column": {"stored": ("purchases", "notes")},
    "remove an attribute or column": {"stored": ("orders",)},
    "change a rule": {"fee": 2},
    "add a migration": {"fee": 2, "has_migrate": True},
}
"""The changes to ``Code``. A release makes one of them, with or without a class version."""


class _InMemory(Replicated):
    stored: tuple[str, ...]

    def __init__(self) -> None:
        for name in self.stored:
            setattr(self, name, [])

    def rows(self) -> list[int]:
        return list(getattr(self, self.stored[0]))

    def append(self, row: int) -> int:
        getattr(self, self.stored[0]).append(row)
        return row

    def convert(self, old: Any) -> None:
        setattr(self, self.stored[0], [*old.rows(), MIGRATED])
        delattr(old, old.stored[0])


class _InSqlite(SqliteFSM):
    stored: tuple[str, ...]

    def rows(self) -> list[int]:
        return [row[0] for row in self.reader().execute("SELECT * FROM shop ORDER BY rowid")]

    def append(self, row: int) -> int:
        self.db.execute(f"INSERT INTO shop ({self.stored[0]}) VALUES (?)", (row,))  # noqa: S608
        return row

    def convert(self, old: Any) -> None:
        self.db.execute(f"ALTER TABLE shop RENAME COLUMN {old.stored[0]} TO {self.stored[0]}")
        self.append(MIGRATED)


@cache
def build(code: Code) -> tuple[Any, Any, Any]:
    """Return the state machine class, the order class and the enum of a release."""
    size: Any = Enum("Size", code.members)  # type: ignore[misc]
    order = make_dataclass("Order", [("id", int), ("size", size), *((name, int, 0) for name in code.fields)])
    base: Any = _InSqlite if code.is_sqlite else _InMemory
    body: dict[str, Any] = {"__module__": __name__, "stored": code.stored}
    options: dict[str, Any] = {"types": [order, size]}
    signature = ", ".join(["self", "order", *(f"{name}=0" for name in code.parameters)])
    price = " + ".join([str(code.fee), *code.parameters, *(f"order.{name}" for name in code.fields)])
    for name in code.commands:
        exec(f"def {name}({signature}): return self.append(order.id * {ROW_SCALE} + {price})", {}, body)
        body[name] = command(body[name])
    if code.has_migrate:
        body["migrate"] = base.convert
    if code.previous:
        options.update(version=2, previous=build(code.previous)[0], compatible_with=code.compatible_with)
    elif code.is_sqlite:
        body["schema"] = f"CREATE TABLE shop ({', '.join(code.stored)})"
    shop = type(base)("Shop", (base,), body, **options)
    # The author declares every edit harmless, so the release reaches the guards behind that refusal.
    shop.__same_effect__ = [*same_effect_entries(shop.__pyraft_schema__, code.has_migrate).values()]
    return shop, order, size


def draw_call(rng: Random, code: Code, id: int) -> tuple[bytes, set[str | int], int]:
    """Return a call of a program with ``code``, the features that it uses, and its price without the fee."""
    shop, order, size = build(code)
    name, member = rng.choice(code.commands), rng.choice(code.members)
    fields = {field: 10 for field in code.fields if rng.random() < 0.4}
    passed = [10] * rng.randint(0, len(code.parameters))
    data = encode_call(getattr(shop, name), order(id, size[member], **fields), *passed)
    return data, {name, member, *fields, *range(len(passed))}, sum([*passed, *fields.values()])
