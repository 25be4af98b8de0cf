"""The check of foreign keys at the end of a migration, which runs while they are not enforced.

Commands wait while a table is read, so only the keys that the migration can have broken are checked. ``Writer`` passes
each action that SQLite's authorizer reports to ``MigrationChanges.record``, and calls ``check_keys`` with the
``suspect_keys`` at the end. A failed check stops the member, so a change to these rules needs a cluster version.
"""

import sqlite3
from collections import defaultdict

from .._encoding.sql_text import alteration_of, quote, verb_of

_KEYS = """
    SELECT t.name, k.id, k."table", k."from", k."to" FROM sqlite_master t, pragma_foreign_key_list(t.name) k
    WHERE t.type = 'table' AND t.rootpage ORDER BY 1, 2
"""
_UNIQUE_INDEXES = """
    SELECT i.name FROM sqlite_master t, pragma_index_list(t.name) i WHERE t.type = 'table' AND t.rootpage AND i."unique"
"""
_FAILED = "the check of foreign keys after the migration failed"


class MigrationChanges:
    """What the statements of one migration may do, as SQLite's authorizer reports it. All names are in lowercase."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._old_tables = {name.lower() for name, _ in _definitions(cursor, "table")}
        self._unique_indexes = {name.lower() for (name,) in cursor.execute(_UNIQUE_INDEXES)}
        # REPLACE makes an insert or an update delete rows, which the authorizer does not report. It may be in a
        # statement, in a trigger, or in the definition of the table.
        self._may_replace = any("replace" in sql.lower() for _, sql in _definitions(cursor, "trigger"))
        self._replacing = {
            name.lower() for name, sql in _definitions(cursor, "table") if "replace" in sql.lower()
        }
        self._rebuilt: set[str] = set()  # Dropped, renamed, or changed in a way that is not understood.
        self._inserted: set[str] = set()
        self._deleted: set[str] = set()  # Also the tables that have lost a unique index.
        self._updated: defaultdict[str, set[str]] = defaultdict(set)

    def record(self, action: int, first: str, second: str, sql: str) -> None:
        """Record an action of ``sql``. ``first`` and ``second`` name its table, column or index."""
        match action:
            case sqlite3.SQLITE_INSERT:
                self._inserted.add(first)
            case sqlite3.SQLITE_UPDATE:
                self._updated[first].add(second)
            case sqlite3.SQLITE_DELETE:
                self._deleted.add(first)
            case sqlite3.SQLITE_DROP_TABLE:
                self._rebuilt.add(first)
            case sqlite3.SQLITE_DROP_INDEX if first in self._unique_indexes:
                self._deleted.add(second)
            case sqlite3.SQLITE_ALTER_TABLE:
                self._record_alteration(second, alteration_of(sql))
                return
            case _:
                return
        # A read reports writes too, but only if it is the connection's first use of a virtual table.
        if "replace" in sql.lower() and verb_of(sql) not in ("select", "pragma"):
            self._may_replace = True

    def _record_alteration(self, table: str, kind: str) -> None:
        # After a rename, the names of the updated columns would no longer match those in the keys.
        if not (kind == "add column" or (kind == "rename column" and table not in self._updated)):
            self._rebuilt.add(table)

    def suspect_keys(self, cursor: sqlite3.Cursor) -> dict[str, set[int]]:
        """Return the IDs of the foreign keys that may be broken now, by the name of their table."""
        suspects = defaultdict(set)
        existing = {name.lower() for name, _ in _definitions(cursor, "table")}
        changed = self._rebuilt | (existing - self._old_tables)
        for name, id, parent_name, column, parent_column in cursor.execute(_KEYS).fetchall():
            child, parent = name.lower(), parent_name.lower()
            if (
                not changed.isdisjoint((child, parent))
                or child in self._inserted
                or self._may_lose_rows(parent)
                or self._may_update(cursor, name, column)
                or self._may_update(cursor, parent_name, parent_column)
            ):
                suspects[name].add(id)
        return suspects

    def _may_lose_rows(self, table: str) -> bool:
        is_written = table in self._inserted or table in self._updated
        return table in self._deleted or (is_written and (self._may_replace or table in self._replacing))

    def _may_update(self, cursor: sqlite3.Cursor, table: str, column: str | None) -> bool:
        """Return whether ``column`` may have new values. None stands for the primary key.

        ``table`` keeps its case, because SQLite ignores only that of ASCII letters.
        """
        if not (updated := self._updated.get(table.lower())):
            return False
        columns = cursor.execute("SELECT name, pk, hidden FROM pragma_table_xinfo(?)", (table,)).fetchall()
        return any(
            # A generated column may depend on any other, and a primary key may be an alias of the row ID.
            is_generated or name.lower() in updated or (is_primary and "rowid" in updated)
            for name, is_primary, is_generated in columns
            if (is_primary if column is None else name.lower() == column.lower())
        )


def _definitions(cursor: sqlite3.Cursor, kind: str) -> list[tuple[str, str]]:
    return cursor.execute(f"SELECT name, sql FROM sqlite_master WHERE type = '{kind}'").fetchall()  # noqa: S608


def check_keys(cursor: sqlite3.Cursor, suspects: dict[str, set[int]] | None) -> None:
    """Raise ``sqlite3.IntegrityError`` if one of the ``suspects``, or with None any key, is broken."""
    for table, ids in [("", None)] if suspects is None else suspects.items():
        try:
            rows = cursor.execute("PRAGMA foreign_key_check" + (f"({quote(table)})" if table else ""))
            broken = next((row for row in rows if ids is None or row[3] in ids), None)  # row[3]: key ID
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            raise sqlite3.IntegrityError(f"{_FAILED}: {error}") from error  # A parent lacks a unique index.
        if broken is not None:
            child, row_id, parent, _ = broken
            row = "a row" if row_id is None else f"row {row_id}"
            raise sqlite3.IntegrityError(
                f"{_FAILED}: {row} of {child} references a missing row of {parent}. Delete or correct that row, "
                "in the migration or before it"
            )
