"""Find state that a ``SqliteFSM`` keeps outside its database. A member that restarts would lose it, and diverge.

``SqliteFSM`` refuses to open if anything is found that ``__transient__`` does not list. Attributes are found by the
static analysis in domain/writes.py, where a *place* is an attribute of ``self`` or, if it has an owner, of a class.
"""

import sqlite3
from collections.abc import Iterator
from inspect import getattr_static
from typing import Any

from .._encoding.sql_text import quote
from ..domain.class_body import changed_through_class
from ..domain.counters import outside_counters
from ..domain.mutability import is_modified, is_sequence_source
from ..domain.writes import changes_container

REMEDY = "keep it in a table that the schema or a migration creates"


def changed_attributes(fsm: Any) -> dict[str, str]:
    """Return a description, by name, of each attribute or iterator that the commands change, judging by their code."""
    writes = fsm.__pyraft_schema__.writes
    found = outside_counters(fsm.__pyraft_schema__) | changed_through_class(writes)
    for place in {*writes.assigned, *writes.modified, *writes.calls}:
        value, called = getattr_static(fsm, place.name, None), writes.calls.get(place, ())
        if place.owner is not None or place.name == "db" or isinstance(value, property):
            continue
        if value is None:  # The type is not known yet, so judge only by how the commands use the attribute.
            is_changed = place in writes.modified or changes_container(called)
        else:
            is_changed = is_modified(writes, place, value) or (is_sequence_source(value) and bool(called))
        if is_changed or place in writes.assigned:
            found[place.name] = "is changed by a command"
    return found


def other_objects(cursor: sqlite3.Cursor) -> Iterator[tuple[str, str, str]]:
    """Yield the database, the kind and the definition of everything in the temporary and attached databases."""
    # Query only listed databases. Querying an unused ``temp`` would create it, and later transactions would lock it.
    for _, database, _ in cursor.execute("PRAGMA database_list").fetchall():
        if database not in ("main", "_pyraft"):  # ``Writer`` attaches the latter for its own use.
            rows = cursor.execute(f"SELECT type, sql FROM {quote(database)}.sqlite_master ORDER BY name")  # noqa: S608
            yield from ((database, kind, sql) for kind, sql in rows.fetchall())
