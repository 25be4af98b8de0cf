"""The service with its own routes in docs/how-to/run-a-server.md."""

import signal
import subprocess
import sys

import pytest

from pyraft.transport import Tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.doc_pages import FRAGMENTS
from tests.support.frontends import Served
from tests.support.ports import free_addresses
from tests.support.project import environment
from tests.support.tokens import SECRET, line, write_secret

[PROGRAM] = [each.code for each in FRAGMENTS if "run-a-server.md" in each.place and "run(" in each.code]

ORDERS = """
from pyraft import command, query
from pyraft.store import SqliteFSM


class Orders(SqliteFSM):
    schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER CHECK (total > 0))"

    @command
    def place(self, total: int) -> int:
        return self.db.execute("INSERT INTO orders (total) VALUES (?)", [total]).lastrowid

    @query
    def has_overdue(self, now: float) -> bool:
        return self.reader().execute("SELECT count(*) FROM orders WHERE total = 7").fetchone() != (0,)

    @command
    def expire(self) -> None:
        self.db.execute("UPDATE orders SET total = 1 WHERE total = 7")
        self.db.execute("INSERT INTO orders VALUES (1000000, 1)")
"""


@pytest.mark.promise
def test_the_service_takes_keyed_orders_expires_them_and_stops(tmp_path):
    web, [member] = Served(Tls.from_secret(SECRET).ca), free_addresses(1)
    code = PROGRAM.replace("127.0.0.1:7551", member).replace("127.0.0.1:7552", web.address)
    for name, text in {"service.py": code, "orders.py": ORDERS, "callers": line("ann", "write")}.items():
        (tmp_path / name).write_text(text)
    write_secret(tmp_path)

    def place(total, key):
        return web.send(f"POST /orders?total={total}", "ann", **{"idempotency-key": f"{key:016}"})

    with subprocess.Popen([sys.executable, "service.py"], cwd=tmp_path, env=environment()) as process:
        try:
            eventually(lambda: process.poll() is not None or web.is_open())
            first = eventually(lambda: (response := place(7, 1)).status_code != 503 and response)
            assert (first.json(), place(7, 1).json()) == (1, 1)
            assert (place(8, 1).status_code, place(0, 2).status_code) == (422, 500)
            keys = iter(range(3, 1_000_000))
            eventually(lambda: place(5, next(keys)).json() > 1_000_000, "the leader's task has run")
            process.send_signal(signal.SIGTERM)
            assert process.wait(WAIT_TIMEOUT) == 0
        finally:
            process.kill()
