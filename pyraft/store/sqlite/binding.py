"""The error about a parameter that cannot be bound, which ``sqlite3`` sometimes hides."""

import sqlite3


def binding_error(error: Exception, handled: BaseException | None) -> Exception | None:
    """Return the error about a parameter that ``sqlite3`` has replaced with ``error``, or None.

    If a parameter cannot be bound, ``sqlite3`` raises the connection's latest result code instead, if it has one.
    Compiling a statement clears that code, and taking it from the cache does not, so the exception depends on the
    cache.

    Args:
        handled: The exception that the caller of ``sqlite3`` was handling, which is the context of any other error.
    """
    replaced = error.__context__
    if not isinstance(error, sqlite3.Error) or not isinstance(replaced, Exception) or replaced is handled:
        return None
    # An exception that Python code has raised, such as a generator of parameters, has a traceback.
    return replaced if replaced.__traceback__ is None else None
