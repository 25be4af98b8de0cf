"""Tell whether a store implements an optional method of its interface, such as ``LogStore.check_files``.

If it does not, the server skips the call, or uses a cheaper way than the interface's default.
"""

from collections.abc import Callable
from typing import Any


def overrides(instance: object, default: Callable[..., Any]) -> bool:
    """Return whether ``instance`` has its own version of the interface's method ``default``."""
    method = getattr(instance, default.__name__, default)
    return getattr(method, "__func__", method) is not default
