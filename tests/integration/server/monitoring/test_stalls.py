"""Every view of a cluster reports a stuck state machine, and none of them waits for its lock."""

import json
import threading
from urllib.request import urlopen

import pytest

from pyraft import Client, Replicated, command, query
from pyraft.cli.main import main
from pyraft.core.monitors import progress
from pyraft.store import SqliteFSM
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.mounted_apps import running_apps

RELEASE = threading.Event()


class Orders(Replicated):
    @command
    def place(self, hangs_on: str) -> None:
        if threading.current_thread().name == f"pyraft-{hangs_on}-fsm":
            RELEASE.wait(100)

    @query
    def count(self) -> int:
        return 0


class NewOrders(Orders, version=2, previous=Orders, compatible_with=1):
    def migrate(self, old):
        RELEASE.wait(100)


@pytest.fixture(autouse=True)
def quick_samples(monkeypatch):
    monkeypatch.setattr(progress, "_INTERVAL", 0.1)
    RELEASE.clear()


def check_views(server, capsys, state):
    eventually(lambda: server.raft.status().is_stalled, "the stall is reported")
    id = server.raft.status().id
    assert main(["status", "--servers", server.clients]) == 1
    output = capsys.readouterr().out
    assert f"{id} is stalled" in output
    assert "`RELEASE.wait(100)`" in output
    health = send_http(server, "GET", "/health")
    assert (health.status, health.json["healthy"]) == (200, False)
    ready = send_http(server, "GET", "/ready?timeout=0.2")
    assert ready.status == 503
    assert ready.json == {"error": "this member is not ready. Run `pyraft status` for details"}
    with urlopen(f"http://{server.clients}/metrics", timeout=WAIT_TIMEOUT) as response:
        assert f'pyraft_is_stalled{{server="{id}"}} 1' in response.read().decode()
    with urlopen(f"http://{server.clients}/v1/overview", timeout=WAIT_TIMEOUT) as response:
        overview = json.loads(next(line for line in response if line.startswith(b"data:"))[5:])
    assert (overview["state"], overview["stalled"]) == (state, [id])


def test_probes_do_not_quote_a_fatal_error(tmp_path):
    with running(tmp_path, 1) as (server,):
        server.raft._node.context.spawn("crash", lambda: int("secret"))
        eventually(lambda: send_http(server, "GET", "/health").status == 503, "the member has stopped")
        assert "secret" in " ".join(server.raft.status().problems)
        for path in ("/health", "/ready"):
            assert "secret" not in str(send_http(server, "GET", path).json)


def test_a_stuck_leader_is_replaced_and_stays_reported(tmp_path, capsys):
    with running(tmp_path, each=lambda id: {"fsm": Orders()}) as servers:
        id = servers[0].raft.wait_for_leader(WAIT_TIMEOUT).id
        leader = next(server for server in servers if server.raft.status().id == id)
        with Client(leader.clients, timeout=WAIT_TIMEOUT) as client:
            try:
                client.call(Orders.place, id).result()
                eventually(lambda: leader.raft.leader_id not in (None, id), "another member leads")
                check_views(leader, capsys, "ill")
            finally:
                RELEASE.set()
        eventually(lambda: main(["status", "--servers", leader.clients]) == 0, "the report ends")


def test_a_mounted_app_reports_a_stall(tmp_path, capsys):
    with (
        running_apps(tmp_path, 1, new_fsm=Orders) as (member,),
        Client(member.url, timeout=WAIT_TIMEOUT) as client,
    ):
        try:
            client.call(Orders.place, "n1")
            check_views(member, capsys, "down")
        finally:
            RELEASE.set()


def test_a_stuck_migration_is_reported(tmp_path, capsys):
    with running(tmp_path, 1, fsm=Orders()) as (server,), server.client(timeout=WAIT_TIMEOUT) as client:
        client.call(Orders.place, "").result()
    with running(tmp_path, 1, fsm=NewOrders()) as (server,), Client(server.clients) as client:
        try:
            client.call(NewOrders.place, "")
            eventually(lambda: server.raft.status().is_stalled, "the migration is stuck")
            problems = " ".join(server.raft.status().problems)
            assert "A migration is in progress" in problems and "restart" not in problems
            assert " s in the trial of a migration after entry" in problems
            client.call(Orders.place, "")
            client.call(Orders.count)
            check_views(server, capsys, "down")
        finally:
            RELEASE.set()


class Numbers(SqliteFSM):
    schema = """
        CREATE TABLE numbers (value);
        CREATE INDEX chosen ON numbers (value) WHERE is_chosen(value);
        INSERT INTO numbers VALUES (1), (2);
    """
    is_upgraded = False

    def configure(self, connection):
        def is_chosen(value):
            if self.is_upgraded and value == 2:  # Only the repair reads this row.
                RELEASE.wait(100)
            return self.is_upgraded

        connection.create_function("is_chosen", 1, is_chosen, deterministic=True)

    @command
    def remove_first(self) -> int:
        return self.db.execute("DELETE FROM numbers WHERE rowid = 1").rowcount

    @command
    def hang(self) -> None:
        RELEASE.wait(100)


def test_only_a_running_repair_of_indexes_gets_the_advice_to_wait(tmp_path):
    numbers = Numbers()
    with running(tmp_path, 1, fsm=numbers) as (server,), server.client(timeout=WAIT_TIMEOUT) as client:
        numbers.is_upgraded = True

        def report_during(method):
            RELEASE.clear()
            future = client.call(method)
            try:
                eventually(lambda: "`RELEASE.wait(100)`" in str(server.raft.status().problems), "it is stuck")
                return " ".join(server.raft.status().problems)
            finally:
                RELEASE.set()
                future.result()

        report = report_during(Numbers.remove_first)
        assert "A repair of the indexes is in progress" in report and "restart" not in report
        assert "restart this server" in report_during(Numbers.hang)
