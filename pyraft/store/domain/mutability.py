"""Tell the objects that can hold changing data from constants and resources, without running their methods.

A restart resets a value that snapshots omit, such as one in the body of a state machine's class. That is harmless for a
*constant*, which here includes a resource such as a lock or a logger, but not for a counter. pyraft uses these
heuristics to refuse a class or a snapshot. ``is_constant`` and ``changing_type`` judge a value alone. ``is_modified``
also consults ``Writes``, which lists what methods change, by ``Place``, such as ``self.name``. ``Outline`` detects a
change at run time, and ``unshared`` finds the values that are safe to copy.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from io import IOBase
from itertools import chain
from types import (
    BuiltinMethodType,
    MappingProxyType,
    MethodType,
    MethodWrapperType,
    NoneType,
    SimpleNamespace,
)
from typing import Any

from ...retry_cache.cache import RetryCache
from .sources import _is_standard
from .values import is_pydantic, is_record_type, own_attributes
from .writes import Place, Writes, changes_container, members_of

_STATELESS_TYPES = frozenset(
    {"builtins.type", "builtins.module", "enum.Enum"}
    | {"datetime.tzinfo", "decimal.Context", "_contextvars.ContextVar"}
    | {"_thread.lock", "_thread.RLock", "threading.Condition"}
    | {"operator.itemgetter", "operator.attrgetter", "operator.methodcaller"}
)
_STATELESS_MODULES = (
    *("logging", "structlog", "loguru", "logbook", "logfire", "sentry_sdk"),
    *("prometheus_client", "opentelemetry", "statsd", "datadog", "ddtrace", "aioprometheus"),
    *("re", "regex", "re2", "_struct", "typing", "unittest.mock", "json", "textwrap", "gettext"),
    *("pydantic.type_adapter", "pydantic_core"),
    *("jsonschema", "marshmallow", "cerberus", "voluptuous", "cattrs"),
    *("string", "jinja2", "mako", "django.template", "django.core.validators"),
)
"""The homes of loggers, metrics, patterns, validators and templates. What they record is never replicated state."""

_BASES_WITHOUT_DATA = ("abc", "collections.abc", "typing")
_CONTAINERS = (OrderedDict, dict, MappingProxyType, list, tuple, set, frozenset, deque, bytearray)
_SCALARS = (NoneType, bool, int, float, str, bytes)
_WRITTEN_IN_C = 1 << 8  # Py_TPFLAGS_IMMUTABLETYPE
_CONSTRUCTORS = frozenset(
    {"__init__", "__new__", "__post_init__", "__attrs_post_init__", "model_post_init", "__init_subclass__"}
    | {"__setstate__", "__set_name__", "__setattr__", "__delattr__"}
)


def is_constant(value: Any) -> bool:
    """Return whether a value cannot hold changing state. As in ``dataclasses``, a custom ``__hash__`` implies that."""
    kind: Any = type(value)
    if kind is partial or kind in (MethodType, BuiltinMethodType, MethodWrapperType):
        bound = value.args if kind is partial else [value.__self__]  # As in ``count().__next__``.
        return not any(is_sequence_source(each) for each in bound)
    return _is_stateless(kind) or kind.__hash__ not in (None, object.__hash__)


def is_sequence_source(value: Any) -> bool:
    """Return whether a value is an iterator or a random generator, which every use advances. A file is neither."""
    kind = type(value)
    return "random.Random" in _base_names(kind) or (
        issubclass(kind, Iterator) and not issubclass(kind, IOBase)
    )


def _base_names(kind: type) -> set[str]:
    return {f"{base.__module__}.{base.__name__}" for base in kind.__mro__}


def is_deeply_constant(value: Any) -> bool:
    """Return whether everything in ``value`` is constant. A tuple or a frozen record can hold a list."""
    return all(is_constant(item) for item, _ in walk(value))


@lru_cache(1024)
def _is_stateless(kind: type) -> bool:
    is_listed = kind in (object, *_SCALARS) or not _STATELESS_TYPES.isdisjoint(_base_names(kind))
    if is_listed or hasattr(kind, "__get__"):  # The latter is a function or another descriptor.
        return True
    # A base from ``typing`` does not count, or every subclass of ``Generic`` would be stateless.
    modules = [f"{base.__module__}." for base in kind.__mro__ if base.__module__ != "typing" or base is kind]
    return any(module.startswith(f"{home}.") for module in modules for home in _STATELESS_MODULES)


@lru_cache(1024)
def _is_transparent(kind: type) -> bool:
    """Return whether all that an instance holds is in its attributes, and its source can be searched."""
    bases = [base for base in kind.__mro__[:-1] if base.__module__ not in _BASES_WITHOUT_DATA]
    is_opaque = any(_is_standard(base.__module__) or base.__flags__ & _WRITTEN_IN_C for base in bases)
    return kind is SimpleNamespace or not (is_opaque or kind is RetryCache)


def _content(item: Any) -> list[Any] | None:
    """Return what a container or a plain Python object holds, or None for any other value."""
    kind: Any = type(item)
    if _is_stateless(kind):
        return None
    with suppress(Exception):  # An attribute may be a property, and another thread may be changing a cache.
        # The methods of the built-in base class bypass those of a subclass.
        base: Any = next((base for base in _CONTAINERS if issubclass(kind, base)), None)
        if base is not None:
            is_map = hasattr(base, "items")
            return [*chain.from_iterable([*base.items(item)])] if is_map else [*base.__iter__(item)]
        if is_pydantic(kind):
            return [*own_attributes(item).values(), item.__pydantic_extra__, item.__pydantic_private__]
        if is_record_type(kind) or _is_transparent(kind):
            return [*own_attributes(item).values()]
    return None


def walk(value: Any) -> Iterator[tuple[Any, list[Any] | None]]:
    """Yield each object in ``value``, with its content if it is a container or a plain Python object."""
    pending, seen = [value], set()
    while pending:
        item = pending.pop()
        yield item, (content := _content(item))
        if content and id(item) not in seen:
            seen.add(id(item))
            pending += content


class Outline:
    """A record of the objects in a value, which reveals a later change.

    It leaves out listeners (constant callables), which a program may add at any time. A container counts as its size.
    """

    def __init__(self, value: Any) -> None:
        self.value = value
        self._parts: list[Any] = []
        for item, content in walk(value):
            if content is not None:
                self._parts.append(sum(not _is_listener(each) for each in content))
            elif not _is_listener(item):
                self._parts.append(item)

    def matches(self, value: Any) -> bool:
        """Return whether ``value`` has the recorded objects. Only scalars use ``==``, which a class may define."""
        parts = Outline(value)._parts
        return len(parts) == len(self._parts) and all(
            new is old or (type(new) is type(old) and type(new) in _SCALARS and new == old)
            for new, old in zip(parts, self._parts, strict=True)
        )


def _is_listener(item: Any) -> bool:
    return callable(item) and is_constant(item)


@lru_cache(1024)
def _changes_itself(kind: type, methods: frozenset[str] | None = None) -> bool:
    """Return whether these methods of a class, by default all but its constructors, change the instance."""
    names = {name for name, _ in members_of(kind)} - _CONSTRUCTORS
    writes = Writes(kind, sorted(names if methods is None else names & methods))
    changed = {*writes.assigned, *writes.modified}
    changed.update(place for place, called in writes.calls.items() if changes_container(called))
    return any(place.owner is None for place in changed)  # An attribute of ``self``.


def is_modified(writes: Writes, place: Place, value: Any) -> bool:
    """Return whether the code evidently changes ``value``, which is the value of ``place``, in place."""
    called = frozenset(writes.calls.get(place, ()))
    if place not in writes.modified and not called:
        return False
    # The types of the changeable objects in the value, each with whether it is a plain object and not a container.
    kinds: dict[Any, bool] = {
        type(item): content is not None and not issubclass(type(item), _CONTAINERS)
        for item, content in walk(value)
        if not is_constant(item)
    }
    # A name such as ``add`` means a change only on a container. If the value is a plain object with such a method, its
    # source decides instead. If it lacks the method, the call was on something inside it, as in ``self.a.b.add(x)``.
    may_call_container = bool(kinds) and (
        not kinds.get(type(value)) or not any(hasattr(type(value), each) for each in called)
    )
    return (
        (bool(kinds) and place in writes.modified)
        or (may_call_container and changes_container(called))
        or any(_changes_itself(kind, called) for kind in kinds)
    )


def changing_type(value: Any) -> type | None:
    """Return the type of an object in ``value`` that mere use can change, such as an iterator, or None."""
    for item, content in walk(value):
        kind: Any = type(item)
        if content is None:  # The walk cannot look inside, so assume that it changes unless it is a constant.
            if not is_constant(item):
                return type(item)
        elif issubclass(kind, defaultdict) or (not is_record_type(kind) and _changes_itself(kind)):
            return type(item)
    return None


def unshared(values: dict[str, Any], names: Iterable[str], others: Iterable[Any]) -> set[str]:
    """Return those of ``names`` whose values share no object with another of ``values``, and contain no ``others``."""
    ids = {
        name: {id(item) for item, content in walk(value) if content is not None and type(item) is not tuple}
        for name, value in values.items()
    }
    outside = set(map(id, others))
    return {
        name
        for name in names
        if ids[name].isdisjoint(outside.union(*(ids[other] for other in ids if other != name)))
    }
