"""The shortcuts for large states produce the same bytes as the general encoding."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from functools import cached_property
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import msgpack
import pytest

from pyraft.store.domain import values
from pyraft.store.formats import store_snapshot
from pyraft.store.replicated_state import pack_state


@dataclass
class Mutable:
    first: Any
    second: Any = 0

    @cached_property
    def cache(self):
        return 1


@dataclass(frozen=True)
class Frozen:
    first: Any
    second: Any = field(default_factory=tuple)


@dataclass(slots=True)
class Slotted:
    first: Any
    second: Any = None


class Named(NamedTuple):
    first: Any
    second: Any = False


Color = Enum("Color", "RED BLUE")
RECORDS = Mutable, Frozen, Slotted, Named
LEAVES = [None, False, 0, 0.0, 1 << 70, "$a", b"", Decimal("1.50"), UUID(int=1), *Color]
LEAVES += [datetime(2020, 1, 1, tzinfo=UTC), datetime(2020, 1, 1)]


def random_state(seed):
    rng, made = Random(seed), []

    def leaf():
        return msgpack.ExtType(1, b"x") if rng.random() < 0.01 else rng.choice(LEAVES)

    def value(depth):
        if not depth or rng.random() < 0.4:
            return rng.choice(made) if made and rng.random() < 0.03 else leaf()
        kind, items = rng.choice([Mutable, *RECORDS, list, dict]), [value(depth - 1), value(depth - 1)]
        if kind is dict:
            made.append({rng.choice([leaf(), leaf(), Frozen(leaf(), 1)]): item for item in items})
        else:
            made.append(items if kind is list else kind(*items))
        if kind is Mutable and rng.random() < 0.3:
            attributes = vars(made[-1])
            attributes[rng.choice(["first", "cache", "extra"])] = attributes.pop(
                rng.choice(["first", "second"])
            )
        return made[-1]

    return {"price": Decimal(1), "items": [value(3) for _ in range(8)]}


def packed_states(sharing):
    types = values.TypeTable("State")
    for kind in *RECORDS, Color:
        types.add(kind)
    return [pack_state(random_state(seed), sharing, types) for seed in range(300)]


@pytest.mark.parametrize("sharing", [True, False], ids=["snapshot", "digest"])
def test_flat_records_and_skipped_scans_do_not_change_the_bytes(monkeypatch, sharing):
    class General(values._Encoder):
        def visit(self, value):
            self._flat, self.needs_scan = set(), True
            return super().visit(value)

    quick = packed_states(sharing)
    monkeypatch.setattr(values, "_Encoder", General)

    assert packed_states(sharing) == quick


def test_queue_is_packed_item_by_item():
    items = [(position, bytes(100), 1) for position in range(1000)]
    queue = ["jobs", items, [], [[1, 2]], {"dead": items}]

    pieces = list(store_snapshot._pieces(msgpack.Packer(), queue))

    assert b"".join(pieces) == msgpack.packb(queue)
    assert max(map(len, pieces)) < 200
