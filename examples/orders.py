"""An orders service on three members, with its state in SQLite. It survives `kill -9` of any member."""

import argparse
import json
from contextlib import suppress

from pyraft import Client, Log, query
from pyraft.server import Server
from pyraft.store import SqliteFSM


class Orders(SqliteFSM):
    schema = """
        CREATE TABLE stock (item TEXT PRIMARY KEY, units INTEGER NOT NULL CHECK (units >= 0));
        CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT NOT NULL REFERENCES stock, units INTEGER);
        INSERT INTO stock VALUES ('tea', 1000), ('coffee', 1000);
    """

    def execute(self, log: Log) -> int | None:
        """Place an order and return its ID. If a statement fails, the whole command is undone."""
        item, units = json.loads(log.data)
        if units < 1:
            raise ValueError("an order needs at least one unit")
        self.db.execute("UPDATE stock SET units = units - ? WHERE item = ?", (units, item))
        return self.db.execute("INSERT INTO orders (item, units) VALUES (?, ?)", (item, units)).lastrowid

    @query
    def in_stock(self) -> dict[str, int]:
        return dict(self.reader().execute("SELECT item, units FROM stock"))


def main() -> None:
    parser = argparse.ArgumentParser(description="Run a member (n1, n2 or n3), place an order or list stock.")
    parser.add_argument("action", choices=["n1", "n2", "n3", "order", "stock"])
    parser.add_argument("item", nargs="?", default="tea")
    parser.add_argument("units", nargs="?", type=int, default=1)
    parser.add_argument("--port", type=int, default=8001, help="first client port; member ports are +10")
    parser.add_argument("--data", default="data", help="parent of the members' data directories")
    args = parser.parse_args()
    http = {f"n{n + 1}": f"127.0.0.1:{args.port + n}" for n in range(3)}
    members = {f"n{n + 1}": f"127.0.0.1:{args.port + 10 + n}" for n in range(3)}

    if (id := args.action) in members:
        path = f"{args.data}/{id}"
        server = Server(path, id=id, address=members[id], clients=http[id], bootstrap=members, fsm=Orders())
        with suppress(KeyboardInterrupt), server:
            while not server.raft.wait_stopped(1):
                pass
        return
    with Client(list(http.values()), timeout=60) as client:  # The client retries, and an order counts once.
        if args.action == "order":
            print("order", client.apply(json.dumps([args.item, args.units]).encode()).result())
        else:
            print(client.call(Orders.in_stock).result())


if __name__ == "__main__":
    main()
