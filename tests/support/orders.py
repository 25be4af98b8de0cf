"""An SQLite state machine for tests, which ``pyraft serve --fsm tests.support.orders:Orders`` can run."""

from pyraft import query
from pyraft.store import SqliteFSM


class Orders(SqliteFSM):
    """Stores each command as a row, so a command that is applied twice is visible."""

    schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT NOT NULL)"

    def execute(self, log):
        return self.db.execute("INSERT INTO orders (item) VALUES (?)", (log.data.decode(),)).lastrowid

    @query
    def items(self):
        return [item for (item,) in self.reader().execute("SELECT item FROM orders ORDER BY id")]
