"""Calls the application's ``configure`` without letting it write. Each member would write something else."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Set

from .writer import Writer

Configure = Callable[[sqlite3.Connection], None]
_Authorizer = Callable[..., int]

# Any other statement that writes starts a transaction, which the writer never commits and a reader cannot start.
_WRITING_PRAGMAS = frozenset({"optimize", "incremental_vacuum"})
# These write if they are given a value.
_HEADER_PRAGMAS = frozenset({"application_id", "default_cache_size", "schema_version"})


def configure_writer(connection: Writer, configure: Configure) -> list[str]:
    """Call ``configure`` for an existing database, and return the pragmas that were skipped.

    Refusing them would keep a program from starting in which they have been harmless so far.
    """
    skipped: set[str] = set()

    def set_authorizer(authorizer_callback: _Authorizer | None) -> None:
        def authorize(action: int, first: str | None, *rest: str | None) -> int:
            if _is_writing_pragma(_HEADER_PRAGMAS, action, first, rest[0]):
                skipped.add(f"PRAGMA {first}")
                return sqlite3.SQLITE_IGNORE
            return authorizer_callback(action, first, *rest) if authorizer_callback else sqlite3.SQLITE_OK

        sqlite3.Connection.set_authorizer(connection, authorize)

    set_authorizer(None)
    vars(connection)["set_authorizer"] = set_authorizer  # The application's own must not replace this one.
    connection.is_configuring = True
    try:
        configure(connection)
    finally:
        connection.is_configuring = False
        del vars(connection)["set_authorizer"]
        connection.set_authorizer(None)
    return sorted(skipped)


def configure_reader(connection: sqlite3.Connection, configure: Configure) -> None:
    """Call ``configure`` for a read-only connection, on which setting ``auto_vacuum`` would fail as a write too."""

    def skip_writes(action: int, first: str | None, value: str | None, *_: object) -> int:
        is_skipped = _is_writing_pragma(_HEADER_PRAGMAS | {"auto_vacuum"}, action, first, value)
        return sqlite3.SQLITE_IGNORE if is_skipped else sqlite3.SQLITE_OK

    # It stays installed, because removing it would also remove an authorizer that configure() has set.
    connection.set_authorizer(skip_writes)
    configure(connection)


def _is_writing_pragma(settings: Set[str], action: int, first: str | None, value: str | None) -> bool:
    if action != sqlite3.SQLITE_PRAGMA:
        return False
    name = str(first).lower()
    return name in _WRITING_PRAGMAS or (bool(value) and name in settings)
