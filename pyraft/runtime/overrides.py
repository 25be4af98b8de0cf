"""Optional methods that an interface declares with a default."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

_defaults: set[object] = set()


def optional(method: F) -> F:
    """Mark ``method`` as a default, which ``find_override`` skips."""
    _defaults.add(method)
    return method


def find_override(owner: Any, name: str) -> Any:
    """Return the attribute that ``owner`` would have if its interface had no default for ``name``, or None.

    Applications wrote their classes before the default existed. It must not hide the method of a later base
    class, or one that a wrapper forwards with ``__getattr__``.
    """
    for scope in (owner, *(super(base, owner) for base in type(owner).__mro__)):
        with suppress(AttributeError):
            found = getattr(scope, name)
            if getattr(found, "__func__", None) not in _defaults:
                return found
    with suppress(AttributeError):
        found = owner.__getattr__(name)
        if getattr(found, "__func__", None) in _defaults:  # The wrapped object may be a wrapper too.
            return find_override(found.__self__, name)
        return found
    return None
