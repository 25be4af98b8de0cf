"""Run examples/orders.py as three processes, and kill each of them while a client places orders."""

import os
import runpy
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from pyraft import Client, CommandFailedError
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_base
from tests.support.project import PROJECT

EXAMPLE = PROJECT / "examples/orders.py"
NAMES = ("n1", "n2", "n3")


def test_the_example_is_short_and_the_guide_shows_its_schema():
    source = EXAMPLE.read_text(encoding="utf-8")
    assert len(source.splitlines()) < 60
    guide = (PROJECT / "docs/how-to/keep-state-in-sqlite.md").read_text(encoding="utf-8")
    assert source[source.index("class Orders") : source.index("    def execute")] in guide


def stored_orders(directory):
    try:
        with closing(sqlite3.connect(f"{directory.as_uri()}/state/state-1.sqlite?mode=ro", uri=True)) as db:
            return db.execute("SELECT count(*) FROM orders").fetchone()[0]
    except sqlite3.OperationalError:  # The member has not created or recovered its database yet.
        return None


@pytest.mark.nightly
def test_every_order_counts_once_although_each_member_is_killed(tmp_path):
    base = free_base()

    def start(*arguments):
        return subprocess.Popen(
            [sys.executable, str(EXAMPLE), *arguments, "--port", str(base), "--data", str(tmp_path)],
            env={**os.environ, "PYTHONPATH": str(PROJECT)},
            stdout=None if arguments[0] in NAMES else subprocess.PIPE,
            text=True,
        )

    def wait_until_stored(count):
        for name in NAMES:
            eventually(lambda name=name: stored_orders(tmp_path / name) == count, f"{name} has every order")

    orders = runpy.run_path(str(EXAMPLE))["Orders"]
    members = {name: start(name) for name in NAMES}
    try:
        assert start("order", "coffee", "5").communicate(timeout=3 * WAIT_TIMEOUT)[0] == "order 1\n"
        ids = [1]
        with Client([f"127.0.0.1:{base + n}" for n in range(3)], ttl=120, timeout=3 * WAIT_TIMEOUT) as client:
            for name in NAMES:
                wait_until_stored(len(ids))
                placed = [client.apply(b'["tea", 1]') for _ in range(100)]
                placed[0].result()
                placed += [client.apply(b'["tea", 1]') for _ in range(100)]
                members[name].kill()
                members[name].wait()
                ids += [order.result() for order in placed]
                members[name] = start(name)
            assert ids == list(range(1, 602))
            with pytest.raises(CommandFailedError, match="CHECK constraint failed"):
                client.apply(b'["tea", 401]').result()
            assert client.call(orders.in_stock).result() == {"tea": 400, "coffee": 995}
        wait_until_stored(len(ids))
    finally:
        for member in members.values():
            member.kill()
            member.wait()
