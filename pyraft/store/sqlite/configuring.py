"""Calls the application's ``configure`` without letting it write. Each member would write something else."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Set
from contextlib import closing, suppress
from pathlib import Path

from ...runtime.logs import GuardedLogger
from .statements import READS_ONLY, pragma_name, tokens, verb_of
from .writer import Writer

_log = GuardedLogger(__name__)

Configure = Callable[[sqlite3.Connection], None]
_Authorizer = Callable[..., int]

# Any other statement that writes starts a transaction, which the writer never commits and a reader cannot start.
_WRITING_PRAGMAS = frozenset({"optimize", "incremental_vacuum"})
# These write if they are given a value.
_HEADER_PRAGMAS = frozenset({"application_id", "default_cache_size", "schema_version"})
# SQLite refuses to set these in a transaction.
_AUTOCOMMIT_PRAGMAS = frozenset({"journal_mode", "synchronous"})


def configure_new(connection: Writer, configure: Configure) -> None:
    """Call ``configure`` for an empty file, whose layout it decides."""
    _Transactions(connection, None).run(configure)


def configure_writer(connection: Writer, configure: Configure, path: Path) -> list[str]:
    """Call ``configure`` for the existing database at ``path``, and return the pragmas that were skipped.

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
    try:
        _Transactions(connection, path).run(configure)
    finally:
        del vars(connection)["set_authorizer"]
        connection.set_authorizer(None)
    # Otherwise, no schema could use the date functions that the writer replaces.
    connection.run("PRAGMA trusted_schema = ON")
    return sorted(skipped)


def configure_reader(connection: sqlite3.Connection, configure: Configure) -> None:
    """Call ``configure`` for a read-only connection, on which setting ``auto_vacuum`` would fail as a write too."""

    def skip(action: int, first: str | None, value: str | None, *_: object) -> int:
        is_write = _is_writing_pragma(_HEADER_PRAGMAS | {"auto_vacuum"}, action, first, value)
        is_distrust = action == sqlite3.SQLITE_PRAGMA and str(first).lower() == "trusted_schema"
        is_skipped = is_write or (is_distrust and value not in (None, "ON"))
        return sqlite3.SQLITE_IGNORE if is_skipped else sqlite3.SQLITE_OK

    # It stays installed, because removing it would also remove an authorizer that configure() has set.
    connection.set_authorizer(skip)
    configure(connection)
    # A reader must load every schema that the writer accepts. The application may have got past the authorizer
    # with setconfig(), or with an authorizer of its own, which may also deny this statement.
    with suppress(sqlite3.DatabaseError):
        connection.execute("PRAGMA trusted_schema = ON").close()


class _Transactions:
    """Starts a transaction for each statement of ``configure`` that may write, so that the write can be discarded.

    A statement that follows a comment, and the end of a script, start one too. ``PRAGMA foreign_keys`` has no effect in
    it, and earlier releases start if the application then commits. Such a program must keep the same keys enforced,
    so a transaction without a write is ended only where those releases fail.
    """

    def __init__(self, connection: Writer, path: Path | None) -> None:
        """``path`` is the connection's file, or None if that file is still empty."""
        self._connection = connection
        self._path = path
        self._is_harmless = True
        """Whether the transaction has only reads and pragmas."""
        self._postponed: list[str] = []
        """The pragmas that have had no effect because of the transaction."""

    def run(self, configure: Configure) -> None:
        self._connection.while_configuring = self._before_statement
        try:
            configure(self._connection)
        finally:
            self._connection.while_configuring = None
        self._end_if_harmless()

    def _before_statement(self, sql: str) -> None:
        connection, verb = self._connection, verb_of(str(sql))
        if not connection.in_transaction:
            self._is_harmless, self._postponed = True, []
        needs_transaction = not READS_ONLY.match(sql)
        setting = pragma_name(sql) if {"=", "("} & {*tokens(sql)} else None
        if setting in _AUTOCOMMIT_PRAGMAS:
            self._end_if_harmless()
            if self._path is None and connection.in_transaction:
                # SQLite ignores a new journal mode in a transaction that writes, but fails in any other.
                [(version,)] = connection.run("PRAGMA user_version")
                connection.run(f"PRAGMA user_version = {version}")
            return
        if verb in ("commit", "end") and connection.in_transaction and self._path and _is_locked(self._path):
            connection.run("ROLLBACK")
            _log.warning("SqliteFSM.configure() must not write, so its COMMIT has discarded any changes")
        if needs_transaction and not connection.in_transaction:  # Even a COMMIT needs one to end.
            connection.run("BEGIN")
        if verb not in ("", "select", "pragma") or setting == "user_version":
            self._is_harmless = False
        elif setting == "foreign_keys":
            self._postponed.append(sql)

    def _end_if_harmless(self) -> None:
        if self._connection.in_transaction and self._is_harmless:
            for sql in "COMMIT", *self._postponed:
                self._connection.run(sql)


def _is_locked(path: Path) -> bool:
    """Return whether a transaction has written to ``path``, and not only to temporary or attached databases."""
    with closing(sqlite3.Connection(path, timeout=0)) as other:
        try:
            other.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY:
                raise
            return True
    return False


def _is_writing_pragma(settings: Set[str], action: int, first: str | None, value: str | None) -> bool:
    if action != sqlite3.SQLITE_PRAGMA:
        return False
    name = str(first).lower()
    return name in _WRITING_PRAGMAS or (bool(value) and name in settings)
