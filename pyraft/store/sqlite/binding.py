"""The error about a parameter that cannot be bound, which ``sqlite3`` sometimes hides."""

from __future__ import annotations

import sqlite3


def binding_error(error: Exception) -> Exception | None:
    """Return the error about a parameter that ``sqlite3`` has replaced with ``error``, or None.

    If a parameter cannot be bound, ``sqlite3`` raises the connection's latest result code instead, if it has one.
    Compiling a statement clears that code, and taking it from the cache does not, so the exception depends on the
    cache.
    """
    replaced = error.__context__
    # Any other context is an exception that Python code has caught, so it has a traceback.
    if (
        isinstance(error, sqlite3.Error)
        and isinstance(replaced, Exception)
        and replaced.__traceback__ is None
    ):
        return replaced
    return None
