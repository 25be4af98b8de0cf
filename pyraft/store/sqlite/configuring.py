"""Calls the application's ``configure`` without letting it write. Each member would write something else."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Set

Configure = Callable[[sqlite3.Connection], None]

# Any other statement that writes starts a transaction, which the writer refuses and a reader cannot do.
_WRITING_PRAGMAS = frozenset({"optimize", "incremental_vacuum"})
# These write if they are given a value.
_HEADER_PRAGMAS = frozenset({"application_id", "default_cache_size", "schema_version"})


def configure_writer(connection: sqlite3.Connection, configure: Configure) -> list[str]:
    """Call ``configure`` for an existing database, and return the pragmas that were skipped.

    Refusing them would keep a program from starting in which they have been harmless so far.
    """
    return _configure(connection, configure, _HEADER_PRAGMAS)


def configure_reader(connection: sqlite3.Connection, configure: Configure) -> None:
    """Call ``configure`` for a read-only connection, on which setting ``auto_vacuum`` would fail as a write too."""
    _configure(connection, configure, _HEADER_PRAGMAS | {"auto_vacuum"})


def _configure(connection: sqlite3.Connection, configure: Configure, settings: Set[str]) -> list[str]:
    skipped: set[str] = set()

    def skip_writes(action: int, first: str | None, value: str | None, *_: object) -> int:
        name = str(first).lower()
        if action == sqlite3.SQLITE_PRAGMA and (name in _WRITING_PRAGMAS or (value and name in settings)):
            skipped.add(name)
            return sqlite3.SQLITE_IGNORE
        return sqlite3.SQLITE_OK

    # It stays installed, because removing it would also remove an authorizer that configure() has set.
    connection.set_authorizer(skip_writes)
    configure(connection)
    return sorted(skipped)
