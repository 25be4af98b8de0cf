"""A ``SqliteFSM`` that keeps its own table of keys, and the modules with which it switches to ``call_once``."""

TABLE = '''
import json

from pyraft import command
from pyraft.store import SqliteFSM


class SqlLedger(SqliteFSM):
    schema = """
        CREATE TABLE accounts (name TEXT PRIMARY KEY, balance INTEGER NOT NULL);
        CREATE TABLE results (
            id INTEGER PRIMARY KEY, caller TEXT NOT NULL, key TEXT NOT NULL, request TEXT, result TEXT,
            UNIQUE (caller, key)
        );
    """

    @command
    def add(self, caller: str, key: str, amount: int):
        return self._once(caller, key, ["add", amount], lambda: self._add(caller, amount))

    def _add(self, account, amount):
        row = self.db.execute("SELECT balance FROM accounts WHERE name = ?", (account,)).fetchone()
        balance = (row[0] if row else 0) + amount
        if balance < 0:
            return {"error": "not enough credit"}
        self.db.execute("REPLACE INTO accounts VALUES (?, ?)", (account, balance))
        return {"balance": balance}

    def _once(self, caller, key, request, run):
        if not key:
            return {"error": "the request needs a key"}
        request = json.dumps(request, sort_keys=True)
        find = "SELECT request, result FROM results WHERE caller = ? AND key = ?"
        row = self.db.execute(find, (caller, key)).fetchone()
        if row is None:
            row = request, json.dumps(run())
            self.db.execute("INSERT INTO results VALUES (NULL, ?, ?, ?, ?)", (caller, key, *row))
            self.db.execute("DELETE FROM results WHERE id <= (SELECT max(id) FROM results) - ?", (1_000_000,))
        return json.loads(row[1]) if row[0] == request else {"error": "another request used this key"}
'''
VIEWS = """
import cluster
from ledger import SqlLedger


def add(user, key, amount):
    return cluster.client.call_once(user, key, SqlLedger.add, user, key, amount).result()
"""
SECOND = """
import ledger
from pyraft import command


class SqlLedger(ledger.SqlLedger, version=2, previous=ledger.SqlLedger, compatible_with=1):
    def migrate(self, old):
        self.db.execute("DROP TABLE results")

    @command
    def add(self, caller: str, key: str, amount: int):
        return self._add(caller, amount)
"""
