"""Find the error about an invalid SQL parameter, which ``sqlite3`` sometimes hides behind an unrelated error.

If a parameter cannot be bound, ``sqlite3`` raises the connection's latest result code instead, if it has one, and
keeps the real error as ``__context__``. Compiling a statement clears that code, and taking the statement from the
cache does not. Members with different caches would therefore raise different exceptions for the same call.
"""

import sqlite3


def binding_error(error: Exception, handled: BaseException | None) -> Exception | None:
    """Return the error about a parameter that ``sqlite3`` has replaced with ``error``, or None.

    Args:
        handled: The exception that the caller of ``sqlite3`` was handling. It is the usual ``__context__``.
    """
    replaced = error.__context__
    if not isinstance(error, sqlite3.Error) or not isinstance(replaced, Exception) or replaced is handled:
        return None
    # An exception that Python code has raised, such as a generator of parameters, has a traceback.
    return replaced if replaced.__traceback__ is None else None
