"""The first release of the ledger's state. Later releases keep this class unchanged."""

import json
from dataclasses import asdict, dataclass

from pyraft import command, command_context, query
from pyraft.store import SqliteFSM

BANK = "bank"
"""The account through which money enters and leaves the ledger. No other account can be overdrawn."""


class Refused(Exception):
    """The ledger's rules forbid the request, which has changed nothing."""


@dataclass(frozen=True)
class Transfer:
    source: str
    target: str
    cents: int


class Ledger(SqliteFSM, types=[Refused]):
    schema = """
        CREATE TABLE accounts (name TEXT PRIMARY KEY, cents INTEGER NOT NULL) STRICT;
        CREATE TABLE transfers (id INTEGER PRIMARY KEY, at TEXT, source TEXT, target TEXT, cents INTEGER);
        CREATE TABLE outbox (position INTEGER PRIMARY KEY, id TEXT UNIQUE, event TEXT);
        INSERT INTO accounts VALUES ('bank', 0);
    """

    @command
    def open_account(self, name: str) -> None:
        if not self.db.execute("INSERT OR IGNORE INTO accounts VALUES (?, 0)", [name]).rowcount:
            raise Refused(f"the account {name} exists")

    @command
    def transfer(self, request: str, transfer: Transfer) -> int:
        """Move the money, and return the transfer's ID. A refusal undoes every statement, and the event."""
        if transfer.cents <= 0:
            raise Refused("the amount must be positive")
        self.move(request, transfer)
        context = command_context()  # Unlike a counter, its index does not repeat after a restore.
        row = context.index, context.now.isoformat(), transfer.source, transfer.target, transfer.cents
        self.db.execute("INSERT INTO transfers (id, at, source, target, cents) VALUES (?, ?, ?, ?, ?)", row)
        return context.index

    def move(self, request: str, transfer: Transfer) -> None:
        update = "UPDATE accounts SET cents = cents + ? WHERE name = ? RETURNING cents"
        for name, change in (transfer.source, -transfer.cents), (transfer.target, transfer.cents):
            if not (rows := self.db.execute(update, (change, name)).fetchall()):
                raise Refused(f"there is no account {name}")
            if rows[0][0] < 0 and name != BANK:
                raise Refused(f"the account {name} has too little money")
        self.emit(json.dumps({"request": request, **asdict(transfer)}))

    @query
    def balance(self, name: str) -> int | None:
        row = self.reader().execute("SELECT cents FROM accounts WHERE name = ?", [name]).fetchone()
        return row[0] if row else None

    def emit(self, event: str) -> None:
        self.db.execute("INSERT INTO outbox VALUES (NULL, ?, ?)", (str(command_context().uuid4()), event))

    @command
    def delivered(self, ids: list[str]) -> None:
        self.db.executemany("DELETE FROM outbox WHERE id = ?", [(id,) for id in ids])

    @query
    def pending(self) -> list[tuple[str, str]]:
        return self.reader().execute("SELECT id, event FROM outbox ORDER BY position LIMIT 100").fetchall()
