"""Tell the indexes that an upgrade can leave stale from those that only damage can."""

import sqlite3

from .._encoding.sql_text import quote

_EXPRESSION = -2
"""The column number that ``PRAGMA index_xinfo`` reports for an expression."""
_VIRTUAL = 2
"""The kind that ``PRAGMA table_xinfo`` reports for a generated column that is not stored."""


def computed_indexes(cursor: sqlite3.Cursor, with_defaults: bool = False) -> list[str]:
    """Return the names of the indexes that depend on a function or a collation, and so can become stale.

    If any other index disagrees with its table, the file is damaged, and the index may be the only sign of a lost row.

    Args:
        with_defaults: Whether to include the indexes on a column with a default. The rows from before such a column
            was added do not store it, so each version of SQLite converts the default again.
    """
    indexes = cursor.execute("SELECT name, tbl_name FROM main.sqlite_master WHERE type = 'index' ORDER BY 1")
    return [index for index, table in indexes.fetchall() if _is_computed(cursor, index, table, with_defaults)]


def _is_computed(cursor: sqlite3.Cursor, index: str, table: str, with_defaults: bool) -> bool:
    # A table of the application could hide the table-valued forms of these pragmas.
    indexes = cursor.execute(f"PRAGMA main.index_list({quote(table)})").fetchall()
    if any(name == index and is_partial for _, name, _, _, is_partial in indexes):
        return True
    columns = cursor.execute(f"PRAGMA main.table_xinfo({quote(table)})").fetchall()
    computed = {_EXPRESSION, *(number for number, *_, kind in columns if kind == _VIRTUAL)}
    computed |= {number for number, _, _, _, default, *_ in columns if with_defaults and default is not None}
    keys = cursor.execute(f"PRAGMA main.index_xinfo({quote(index)})").fetchall()
    return any(number in computed or collation.upper() != "BINARY" for _, number, _, _, collation, _ in keys)
