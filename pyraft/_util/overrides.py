"""Optional methods, whose defaults the server replaces with something cheaper than a call."""

from collections.abc import Callable
from typing import Any


def overrides(instance: object, default: Callable[..., Any]) -> bool:
    """Return whether ``instance`` has its own version of the interface's method ``default``."""
    method = getattr(instance, default.__name__, default)
    return getattr(method, "__func__", method) is not default
