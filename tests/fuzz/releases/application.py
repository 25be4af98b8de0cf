"""The application that the workload deploys: a ledger in memory or in SQLite, in each of its releases."""

from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

from pyraft.errors import ConfigError
from pyraft.log import Log
from pyraft.store import Replicated, SqliteFSM, command, query

LAST_RELEASE = 3


class Variant(NamedTuple):
    """The properties of the application that a seed chooses.

    Attributes:
        compatible_with: That argument of each class version, starting with version 1.
        converts_twice: Whether version 3 converts the amounts, as version 2 always does.
    """

    is_sqlite: bool
    compatible_with: tuple[int, int, int]
    converts_twice: bool


class DeclinedError(Exception):
    """The ledger does not accept this amount."""


class _InMemory(Replicated):
    def __init__(self) -> None:
        self.amounts = [1]

    def append(self, amount: int) -> int:
        self.amounts.append(amount)
        return sum(self.amounts)

    def convert(self, factor: int) -> None:
        # In place, which exposes a trial migration that shares the list with the live state.
        self.amounts[:] = [amount * factor for amount in self.amounts]


class _WithRefunds(_InMemory):
    def __init__(self) -> None:
        super().__init__()
        self.refunds: list[int] = []

    @command
    def refund(self, amount: int) -> None:
        self.refunds.append(amount)


class _InSqlite(SqliteFSM):
    # A rebuild of ``entries`` with foreign keys enabled would empty ``postings``.
    schema = """
        CREATE TABLE entries (id INTEGER PRIMARY KEY, amount INTEGER);
        CREATE TABLE postings (id INTEGER PRIMARY KEY REFERENCES entries ON DELETE CASCADE);
        INSERT INTO entries VALUES (1, 1);
        INSERT INTO postings VALUES (1);
    """

    @property
    def amounts(self) -> list[int]:
        rows = self.reader().execute("SELECT amount FROM entries JOIN postings USING (id) ORDER BY id")
        return [amount for (amount,) in rows]

    def append(self, amount: int) -> int:
        self.db.execute("INSERT INTO entries (amount) VALUES (?)", (amount,))
        self.db.execute("INSERT INTO postings SELECT max(id) FROM entries")
        return int(self.db.execute("SELECT sum(amount) FROM entries").fetchone()[0])

    def convert(self, factor: int) -> None:
        self.db.execute("CREATE TABLE rebuilt (id INTEGER PRIMARY KEY, amount INTEGER NOT NULL)")
        self.db.execute("INSERT INTO rebuilt SELECT id, amount * ? FROM entries", (factor,))
        self.db.execute("DROP TABLE entries")
        self.db.execute("ALTER TABLE rebuilt RENAME TO entries")


@cache
def ledger_class(variant: Variant, release: int, is_broken: bool = False) -> Any:
    """Return the state machine of a release. Releases share no domain types, as if each were a process.

    Release 0 is the original. Release 1 adds a field to a result and, in memory, an attribute and a command that
    nobody calls. Releases 2 and 3 add those class versions.

    Args:
        is_broken: Whether the newest migration raises an exception after it has changed the state.
    """
    storage = _InSqlite if variant.is_sqlite else _WithRefunds if release else _InMemory
    ledger = _first_version(storage, has_note=release > 0)
    for version in range(2, release + 1):
        ledger = _next_version(ledger, version, variant, is_broken and version == release)
    return ledger


def _first_version(storage: Any, has_note: bool) -> Any:
    @dataclass
    class Receipt:
        total: int
        if has_note:
            note: str = ""

    class Ledger(storage, types=[Receipt, DeclinedError]):  # type: ignore[misc, call-arg]
        fee = 1

        @command
        def deposit(self, amount: int) -> Receipt:
            if amount % 7 == 0:
                raise DeclinedError(amount)
            return Receipt(self.append(amount - self.fee))

        @query
        def statement(self) -> list[int]:
            return list(self.amounts)

        def session_ended(self, session: int, log: Log) -> None:
            self.append(-self.fee)

    return Ledger


def _next_version(previous: Any, version: int, variant: Variant, is_broken: bool) -> Any:
    converts = version == 2 or variant.converts_twice

    def migrate(self: Any, old: Any) -> None:
        if converts:
            self.convert(10**version)
        if is_broken:
            raise ZeroDivisionError("a bug in the migration")

    def declare(**methods: Any) -> Any:
        options = {"previous": previous, "compatible_with": variant.compatible_with[version - 1]}
        body = {"__module__": __name__, "fee": version, **methods}
        return type(previous)(f"LedgerV{version}", (previous,), body, version=version, **options)

    if not converts and not is_broken:
        # A developer who has nothing to convert writes a migration only if the class statement asks for one.
        with suppress(ConfigError):
            return declare()
    return declare(migrate=migrate)
