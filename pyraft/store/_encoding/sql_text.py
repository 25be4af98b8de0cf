"""Classify an SQL statement by its words, so that ``SqliteFSM`` can check it before it runs, or normalize a schema."""

import re
from functools import lru_cache
from itertools import takewhile

# Matches a comment or a byte order mark, or else captures a token: a quoted text, a word or one other character.
_TOKEN = re.compile(
    r"""--[^\n]* | /\*.*?(?:\*/|\Z) | \ufeff
    | ( (?:'[^']*')+ | (?:"[^"]*")+ | (?:`[^`]*`)+ | \[[^]]*] | [\w$\x80-\U0010ffff]+ | \S )""",
    re.ASCII | re.DOTALL | re.VERBOSE,
)

READS_ONLY = re.compile(r"\s*(SELECT|PRAGMA(?!.*user_version))\b", re.IGNORECASE | re.DOTALL)
"""Matches the statements that need no transaction outside a command."""


def tokens(sql: str) -> list[str]:
    """Return the words, quoted texts and punctuation of a statement, without its comments and semicolons."""
    return [token for token in _TOKEN.findall(sql) if token and token != ";"]  # noqa: S105


@lru_cache(maxsize=128)  # As many as sqlite3 keeps compiled.
def verb_of(sql: str) -> str:
    """Return the first word of a statement in lowercase, or "select" for any statement that only returns rows."""
    verb = next((match[1].lower() for match in _TOKEN.finditer(sql) if match[1] not in (None, ";")), "")
    is_select = verb == "with" and {"into", "update", "delete"}.isdisjoint(tokens(sql.lower()))
    return "select" if is_select or verb == "values" else verb


def may_change_schema(sql: str) -> bool:
    """Return whether a statement can change the schema, or the statistics that SQLite loads with it."""
    verb = verb_of(sql)
    return verb in ("create", "alter", "drop") or (verb != "select" and "sqlite_stat" in sql.lower())


def quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def has_deferred_key(sql: str) -> bool:
    """Return whether a table definition has a foreign key that is checked only at the commit."""
    words = tokens(sql.lower())
    return any(
        word != "not" and words[n : n + 3] == ["deferrable", "initially", "deferred"]
        for n, word in enumerate(words, 1)  # ``word`` is the one before ``words[n]``.
    )


def dropped_table(sql: str) -> str | None:
    """Return the table that a ``DROP TABLE`` statement names, or None for any other statement."""
    if "drop" not in sql.lower():  # This runs for every statement, and splitting it is much slower.
        return None
    words = tokens(sql)
    return _unquote(words[-1]) if [word.lower() for word in words[:2]] == ["drop", "table"] else None


def alteration_of(sql: str) -> str:
    """Return what an ``ALTER TABLE`` statement does: "add column", "rename column" or "other".

    A new column that is a foreign key counts as "other".
    """
    words = tokens(sql.lower())
    rest = words[5:] if words[3:4] == ["."] else words[3:]  # Skip "alter table [schema.]name".
    if rest[:1] == ["add"] and "references" not in rest:
        return "add column"
    return "rename column" if rest[:1] == ["rename"] and rest[1:2] != ["to"] else "other"


def pragma_name(sql: str) -> str | None:
    """Return the lowercase name of the pragma that a ``PRAGMA`` statement runs, or None for any other."""
    words = list(takewhile(lambda word: word not in ("(", "="), tokens(sql.lower())))
    return _unquote(words[-1]) if words[:1] == ["pragma"] else None


def _unquote(name: str) -> str:
    if name[0] == "[":
        return name[1:-1]
    return name[1:-1].replace(2 * name[0], name[0]) if name[0] in "'\"`" else name
