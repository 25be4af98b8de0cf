"""Compares two ``Sessions(Store())`` attribute by attribute, including what a snapshot does not store.

A restore rebuilds counters and indexes from the snapshot. If it gets one wrong, later snapshots are still equal,
and results differ only once the state reaches a limit. The comparison covers every attribute that is not
exempted here, so new attributes are covered without any change to this module.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from heapq import heappop
from typing import Any

from pyraft.store import Sessions, Store
from pyraft.store._keys.locks_and_queues import Semaphore, SemaphoreTable
from pyraft.store._keys.table import Cells, KeyTable
from pyraft.store._retries.session_table import SessionTable
from pyraft.testing.conformance.common import _attributes, short

_LOCAL: dict[type, set[str]] = {
    Sessions: {"_epoch", "_store", "_check_upgrade"},
    SessionTable: {"changes", "repeated", "ended"},
    Store: {"_recent_bytes", "_lock", "_watchers", "_replaced_index", "_epoch", "_history"},
    KeyTable: {"emptied_sessions"},  # Between batches, it lists only sessions that have ended.
    SemaphoreTable: {"failing", "_locks", "_queues", "_outdated"},  # See ``_observable`` for the summaries.
}
"""The attributes that may differ between servers."""


def _pop_order(heap: list[Any]) -> list[Any]:
    heap = [*heap]
    return [heappop(heap) for _ in range(len(heap))]


def _scans(cells: Cells) -> list[Any]:
    """Return the keys with their cells, both as listed and as found through the index of the chunks."""
    return [(key, cell, cells.get(key)) for key, cell in cells.items()]


_OBSERVABLE: dict[tuple[type, str], Callable[[Any], Any]] = {
    (KeyTable, "cells"): _scans,
    (Semaphore, "free"): _pop_order,
    (SemaphoreTable, "_delayed"): set,
    (SemaphoreTable, "_grants_by_session"): lambda by_session: {
        session: dict(grants) for session, grants in by_session.items() if grants
    },
}
"""The observable part of each attribute whose layout depends on its history."""


def find_difference(actual: Any, expected: Any, path: str = "fsm") -> str | None:
    """Describe the first difference between two states, or return None if there is none."""
    if isinstance(actual, dict) and isinstance(expected, dict):
        order = list if isinstance(expected, OrderedDict) else set
        if order(actual) != order(expected):
            return f"{path} has the keys {short(repr([*actual]))} instead of {short(repr([*expected]))}"
        parts = [(f"[{key!r}]", actual[key], value) for key, value in expected.items()]
    elif isinstance(actual, list | deque) and isinstance(expected, list | deque):
        if len(actual) != len(expected):
            return f"{path} has {len(actual)} items instead of {len(expected)}"
        parts = [(f"[{number}]", *pair) for number, pair in enumerate(zip(actual, expected, strict=True))]
    elif type(actual) is type(expected) and _has_no_equality(expected):
        theirs = _observable(actual)
        parts = [(f".{name}", theirs.get(name), value) for name, value in _observable(expected).items()]
    else:
        return (
            None
            if actual == expected
            else f"{path} is {short(repr(actual))} instead of {short(repr(expected))}"
        )
    for step, one, other in parts:
        # Equal dicts may still differ in their order.
        is_settled = one == other and not isinstance(other, dict)
        if not is_settled and (difference := find_difference(one, other, path + step)):
            return difference
    return None


def _has_no_equality(value: object) -> bool:
    """Return whether ``value`` is an object that is equal only to itself."""
    return value is not None and not any("__eq__" in vars(kind) for kind in type(value).__mro__[:-1])


def _observable(value: object) -> dict[str, Any]:
    local = {name for kind in type(value).__mro__ for name in _LOCAL.get(kind, ())}
    observable = {
        name: _OBSERVABLE.get((type(value), name), lambda same: same)(attribute)
        for name, attribute in _attributes(value).items()
        if name not in local and not callable(attribute)  # The simulator wraps methods on the instance.
    }
    if isinstance(value, SemaphoreTable):
        # A restore sorts the holders, so only their number is the same.
        summaries = [*value.copy_locks().values(), *value.copy_queues().values()]
        observable["summaries"] = [
            (*summary[:4], len(summary.holders), summary.waiters) for summary in summaries
        ]
    return observable
