"""A ``SqliteFSM`` is upgraded member by member: to cluster version 7 under load, and through repairs of its indexes."""

# ruff: noqa: S608  (the commands are SQL text)

import sys
from contextlib import contextmanager
from runpy import run_path

import pytest

from pyraft import Client
from pyraft.store.versions import BINDING_ERRORS
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.releases import code_of
from tests.support.serve_processes import Process, is_ready, pyraft, settled

pytestmark = pytest.mark.slow

EARLIER = "d863dc96"  # A development version of 0.12, whose highest cluster version is 6.
LEDGER = """
from pyraft import command, query
from pyraft.store import SqliteFSM

class Ledger(SqliteFSM):
    schema = "CREATE TABLE entries (id INTEGER PRIMARY KEY, name)"

    @command
    def add(self, name: int) -> int:
        return self.db.execute("INSERT INTO entries (name) VALUES (?)", [name]).lastrowid

    @command
    def overflow(self) -> str:
        # The second attempt finds the statement in the cache on every member, so that even old members agree.
        for _ in range(2):
            for _ in self.db.execute("SELECT 1 UNION SELECT 2"):
                try:
                    self.db.execute("UPDATE entries SET name = ?", [2**64])
                except Exception as error:
                    name = type(error).__name__
                break
        self.db.execute("UPDATE entries SET name = ? WHERE id = 1", [name])
        return name

    @query
    def all(self):
        return self.reader().execute("SELECT id, name FROM entries WHERE id > 1 ORDER BY id").fetchall()
"""
MAIN = """
import sys
from pyraft.cli.main import main
from pyraft.server.gateway.versions import enabling

enabling._ROLLBACK_SECONDS, enabling._POLL_SECONDS = {hour}, 0.5
sys.exit(main(sys.argv[1:]))
"""


class Member(Process):
    hour = 3600

    def command_line(self):
        script = MAIN.format(hour=self.hour)
        return [sys.executable, "-c", script, *self.command, "--fsm=ledger:Ledger", "--stop-on-divergence"]


def test_rolling_up_back_and_up_again_loses_nothing_and_changes_the_rules_at_once(tmp_path, monkeypatch):
    old = code_of(EARLIER)
    (tmp_path / "ledger.py").write_text(LEDGER)
    monkeypatch.chdir(tmp_path)
    ledger, acknowledged = run_path("ledger.py", run_name="ledger")["Ledger"], []
    peers = {f"n{number}": port for number, port in enumerate(free_ports(3), 1)}
    members = [Member(tmp_path, id, free_ports(1)[0], peers, old) for id in peers]

    @contextmanager
    def during_calls():
        names = range(len(acknowledged), len(acknowledged) + 200)
        futures = [client.call(ledger.add, name) for name in names]
        futures[10].result()
        yield
        acknowledged.extend([future.result(), name] for future, name in zip(futures, names, strict=True))

    def roll(code, hour=3600):
        for member in members:
            with during_calls():
                member.process.terminate()
                member.process.communicate(timeout=WAIT_TIMEOUT)
                member.code, member.hour = code, hour
                member.start()
                eventually(lambda member=member: is_ready(member), "the member is ready", pause=0.1)
            if hour:
                assert client.call(ledger.overflow).result() == "DatabaseError"

    def version():
        return send_http(members[0], "GET", "/v1/status").json["cluster_version"]

    addresses = [member.clients for member in members]
    with settled(members), Client(addresses, ttl=WAIT_TIMEOUT, timeout=WAIT_TIMEOUT) as client:
        client.call(ledger.add, -1).result()
        roll(PROJECT)
        assert version() == BINDING_ERRORS - 1
        roll(old)
        roll(PROJECT, hour=0)
        with during_calls():
            eventually(lambda: version() >= BINDING_ERRORS, "the version rises", pause=0.1)
        assert client.call(ledger.overflow).result() == "OverflowError"
        for address in addresses:
            with Client(address, timeout=WAIT_TIMEOUT, follow=False) as reader:
                assert list(map(list, reader.call(ledger.all).result())) == acknowledged
        assert "3 of 3" in pyraft("verify", "--timeout", WAIT_TIMEOUT, servers=members)


REPAIRING = "d3480bd1"  # A later development version, the first that repairs indexes.
INDEXED_LEDGER = """
from pathlib import Path

from pyraft import command
from pyraft.store import SqliteFSM

class First(SqliteFSM):
    schema = '''
        CREATE TABLE entries (name UNIQUE, round);
        CREATE INDEX current ON entries (name) WHERE is_current(round);
    '''

    def configure(self, connection):
        # The file stands for a release that changes the function on every member.
        connection.create_function("is_current", 1, lambda round: Path(round).exists(), deterministic=True)

    @command
    def run(self, sql: str) -> int:
        return self.db.execute(sql).rowcount

class Ledger(First, version=2, previous=First, compatible_with=1):
    def migrate(self, old):
        self.db.execute("DELETE FROM entries WHERE name = 'migration'")
        self.db.execute("ALTER TABLE entries ADD note")
"""


def test_old_and_new_members_stay_equal_through_a_migration_and_repairs(tmp_path, monkeypatch):
    (tmp_path / "ledger.py").write_text(INDEXED_LEDGER)
    monkeypatch.chdir(tmp_path)
    first = run_path("ledger.py", run_name="ledger")["First"]
    peers = {f"n{number}": port for number, port in enumerate(free_ports(3), 1)}
    members = [Member(tmp_path, id, free_ports(1)[0], peers, code_of(REPAIRING)) for id in peers]
    for member in members:
        member.command.append("--hold-migrations")

    def run(sql):
        return client.call(first.run, sql).result()

    def verify():
        assert "3 of 3" in pyraft("verify", "--timeout", WAIT_TIMEOUT, servers=members)

    addresses = [member.clients for member in members]
    with settled(members), Client(addresses, ttl=WAIT_TIMEOUT, timeout=WAIT_TIMEOUT) as client:
        for repairs, (member, name) in enumerate(
            zip(members, ["command", "migration", "last"], strict=True), 1
        ):
            run(f"INSERT INTO entries (name, round) VALUES ('{name}', '{name}'), ('{name} kept', '{name}')")
            member.process.terminate()
            member.process.communicate(timeout=WAIT_TIMEOUT)
            member.code = PROJECT
            member.start()
            eventually(lambda member=member: is_ready(member), "the member is ready", pause=0.1)
            verify()  # Every member has applied the rows before the function changes.
            (tmp_path / name).touch()
            if name == "migration":
                client.migrate().result()
            assert run(f"DELETE FROM entries WHERE name = '{name}'") == (name != "migration")
            through_index = "UPDATE entries INDEXED BY current SET name = name WHERE is_current(round)"
            assert run(through_index) == repairs
            verify()
        assert run("UPDATE entries SET note = 1") == 3
    assert "rebuilding all indexes" in members[2].log.read_text()
    assert "rebuilding the indexes" in members[0].log.read_text()
