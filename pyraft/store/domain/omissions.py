"""Warn of changed data that the snapshots of a ``Replicated`` object omit.

Such data cannot be told from a cache, which a snapshot must neither store nor fail for. Nothing in this module
affects a snapshot or a digest. See docs/design/state-machines.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from itertools import chain, count, islice
from types import NoneType, SimpleNamespace
from typing import Any

from ...runtime.logs import GuardedLogger
from .schema import Schema
from .values import is_model_type, is_record_type, is_standard_type, is_stored, slot_names

_log = GuardedLogger(__name__)

_CONTAINERS = (dict, list, tuple, set, frozenset, deque, bytearray)
_SCALARS = (NoneType, bool, int, float, str, bytes)

_OUTLINE_SIZE = 1000
"""The number of objects in an attribute that are watched for changes. The attribute may be a large table."""

_SERVER_CALLS = frozenset({"apply", "apply_batch", "snapshot", "restore"})
"""The methods that the simulator and tests replace on an instance, in order to observe the server."""


class Omissions:
    """A watch on the places where one object can keep data that its snapshots omit."""

    def __init__(self, schema: Schema, tracked: Collection[str], shadowing: Mapping[str, Any]) -> None:
        """Record what those places contain before the first command.

        Args:
            schema: The schema of the object's class.
            tracked: The class attributes that snapshots store once they differ from their present values.
            shadowing: The object's ``shadowing_attributes``.
        """
        self._class = schema.cls
        self._initial_shadowing = {name: _Outline(value) for name, value in shadowing.items()}
        self._initial_class_data: dict[str, _Outline] = {}
        for name, value in _class_data(self._class).items():
            # An earlier instance may have made the changes already, as in check_fsm. Repeating its commands would
            # then reveal nothing. A value that is another object has rather been replaced by a test.
            known = schema.outlines.get(name)
            if known is None or known.value is not value:
                known = schema.outlines[name] = _Outline(value)
            self._initial_class_data[name] = _Outline(value) if name in tracked else known
        self._used_through_class = schema.used_through_class if tracked else set()
        self._reported: set[str] = set()

    def warn(
        self, saved: Collection[str], shadowing: Mapping[str, Any], undeclared: Iterable[tuple[type, str]]
    ) -> None:
        """Log each omission that has not been logged before.

        Args:
            saved: The attributes that a snapshot stores.
            shadowing: The object's ``shadowing_attributes``.
            undeclared: What ``undeclared_attributes`` has collected from the state.
        """
        for model, name in sorted(undeclared, key=lambda each: (each[0].__name__, each[1])):
            self._report(model, name, "declare it in the model, with an annotation and a default")
        for name, value in _class_data(self._class).items():
            # A restore puts a saved class attribute on the instance, where the class does not find it.
            is_safe = name in saved and name not in self._used_through_class
            if not is_safe and _has_changed(value, self._initial_class_data.get(name)):
                remedy = "set it in __init__ to a value of a supported type, and use it only through self"
                self._report(self._class, name, remedy)
        for name, value in shadowing.items():
            is_safe = name in saved or name in _SERVER_CALLS
            if not is_safe and _has_changed(value, self._initial_shadowing.get(name)):
                self._report(self._class, name, "give it only values of supported types")

    def _report(self, owner: type, name: str, remedy: str) -> None:
        if (attribute := f"{owner.__name__}.{name}") not in self._reported:
            self._reported.add(attribute)
            _log.warning(
                "%s has changed, but snapshots omit that, so a restart or a restore resets it. Unless it is a cache, "
                "follow docs/how-to/write-a-state-machine.md#what-a-snapshot-omits before any member restarts. To keep "
                "it, %s",
                attribute,
                remedy,
            )


def _class_data(cls: type) -> dict[str, Any]:
    """Return the attributes of the class and its bases that look like data, unlike a method, lock or logger."""
    members = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).copy().items()}
    found = {}
    for name, value in members.items():
        with suppress(Exception):  # The value's metaclass may raise anything.
            if not name.startswith("__") and _is_data_type(type(value)):
                found[name] = value
    return found


def _is_data_type(kind: type) -> bool:
    is_built_in = issubclass(kind, (*_CONTAINERS, *_SCALARS, count, SimpleNamespace))
    return is_built_in or is_standard_type(kind) or is_model_type(kind)


def _has_changed(value: Any, initial: _Outline | None) -> bool:
    return initial is None or initial.differs_from(_Outline(value))


class _Outline:
    """A record that reveals most changes of a value, at a bounded cost and without calling the value's methods.

    It consists of the first objects in the value, breadth first. A container is represented by its length.
    """

    def __init__(self, value: Any) -> None:
        self.value = value
        self._parts: list[Any] | None = None
        with suppress(Exception):  # Another thread may be changing a cache.
            self._parts = _first_parts(value)

    def differs_from(self, other: _Outline) -> bool:
        """Return whether both outlines could be recorded, and show a difference."""
        if self._parts is None or other._parts is None:
            return False
        return len(self._parts) != len(other._parts) or not all(map(_is_same, self._parts, other._parts))


def _is_same(first: Any, second: Any) -> bool:
    """Compare two parts of outlines. Only scalars use ``==``, because the application may have defined it."""
    kind = type(first)
    return first is second or (kind is type(second) and kind in _SCALARS and first == second)


def _first_parts(value: Any) -> list[Any]:
    objects, parts = [value], []
    for item in objects:
        if type(item) is SimpleNamespace or is_record_type(type(item)):
            item = _record_content(item)
        kind = type(item)
        # The methods of the built-in base class bypass those of a subclass.
        base: Any = next((base for base in _CONTAINERS if issubclass(kind, base)), None)
        if base is None:
            parts.append(repr(item) if kind in (count, Decimal) else item)
        else:
            parts.append(base.__len__(item))
            content = chain.from_iterable(dict.items(item)) if base is dict else base.__iter__(item)
            objects += islice(content, _OUTLINE_SIZE - len(objects))
    return parts


def _record_content(record: object) -> list[Any]:
    """Return the values of a record's attributes, except those of cached properties."""
    kind: type = type(record)
    content = []
    for name in (*slot_names(kind), "__pydantic_extra__", "__pydantic_private__"):
        with suppress(AttributeError):
            content.append(object.__getattribute__(record, name))
    with suppress(AttributeError):
        attributes = islice(object.__getattribute__(record, "__dict__").items(), _OUTLINE_SIZE)
        content += [item for name, item in attributes if is_stored(kind, name)]
    return content
