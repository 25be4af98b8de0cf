"""Find the edits of a ``schema`` that an existing database does not have, because the script runs only once."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import lru_cache

from ..domain.fit import ADD_VERSION, Difference, Severity
from .statements import _unquote, tokens

_Clause = tuple[str, str]
"""The name of a table and one of its columns or constraints, or that of another object and its definition."""


class SchemaEdits:
    """The clauses by which a class's script differs from the one that created the database."""

    def __init__(
        self, stored: str, current: str, configure: Callable[[sqlite3.Connection], None], is_restated: bool
    ) -> None:
        """Run both scripts in memory.

        Args:
            is_restated: Whether ``current`` describes the result of migrations, whose wording it need not have.
        """
        self.is_restated = is_restated
        before, after = self._created_by(stored, configure), self._created_by(current, configure)
        self._added, self._removed = after - before, before - after

    def _created_by(self, script: str, configure: Callable[[sqlite3.Connection], None]) -> set[_Clause]:
        with closing(sqlite3.connect(":memory:")) as connection:
            with suppress(Exception):  # The tables that an invalid script does not create count as removed.
                configure(connection)
                connection.executescript(script)
            connection.text_factory = str
            return self._clauses(sqlite3.Cursor(connection))

    def _clauses(self, cursor: sqlite3.Cursor) -> set[_Clause]:
        rows = cursor.execute(
            "SELECT name, sql FROM sqlite_master WHERE sql NOT NULL AND name NOT GLOB 'sqlite_*'"
        )
        count = 1 if self.is_restated else None
        return {(name.lower(), " ".join(words[:count])) for name, sql in rows for words in _split(sql)}

    def differences(self, owner: str, cursor: sqlite3.Cursor) -> Iterator[Difference]:
        """Yield one difference for each object in which the database of ``cursor`` has not followed the edits."""
        actual = self._clauses(cursor)
        places = dict.fromkeys(self._added - actual, "schema") | dict.fromkeys(
            self._removed & actual, "database"
        )
        for name in sorted({name for name, _ in places}):
            found = [
                f"only the {places[key]} has `{key[1][:200]}`" for key in sorted(places) if key[0] == name
            ]
            yield Difference(
                name,
                f"{owner}.schema has changed since the database was created, and is not run again. For {name!r}, "
                f"{', and '.join(found)}. Revert the schema. To change the tables, {ADD_VERSION}",
                Severity.MISFIT,
            )


@lru_cache(1024)
def _split(sql: str) -> list[list[str]]:
    """Return the words of each column and constraint of a table, or those of any other statement."""
    words = [word if word[0] == "'" else _unquote(word).lower() for word in tokens(sql)]
    if words[1] != "table":
        return [words]
    clauses: list[list[str]] = [[]]
    depth = 1
    for word in words[words.index("(") + 1 :]:
        depth += (word == "(") - (word == ")")
        if (word, depth) in ((",", 1), (")", 0)):
            clauses.append([])
        else:
            clauses[-1].append(word)
    return [clause for clause in clauses if clause]
