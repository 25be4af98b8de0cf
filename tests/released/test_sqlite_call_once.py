"""``Client.call_once`` for a ``SqliteFSM``, in a cluster that also has members without it."""

import runpy
import shutil
import subprocess
import sys
from uuid import uuid4

import pytest

from pyraft import Client, ClusterUnavailableError
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses, free_ports
from tests.support.project import PROJECT, environment
from tests.support.releases import code_of
from tests.support.serve_processes import Process, find_leader, is_ready, pyraft, settled

pytestmark = [pytest.mark.slow, pytest.mark.version_dependent]

WITHOUT_KEYS = "67f0aa87"
TALLY = """
from pyraft import command, query
from pyraft.store import SqliteFSM

class Tally(SqliteFSM):
    schema = "CREATE TABLE runs (id INTEGER PRIMARY KEY)"

    @command
    def add(self):
        return self.db.execute("INSERT INTO runs VALUES (NULL)").lastrowid

    @query
    def count(self):
        return self.reader().execute("SELECT count(*) FROM runs").fetchone()[0]

class Migrated(Tally, version=2, previous=Tally, compatible_with=1):
    def migrate(self, old):
        self.db.execute("ALTER TABLE runs RENAME COLUMN id TO number")
"""
DESCRIBE_STATES = """
import hashlib, importlib.util, io, tempfile, pyraft, tally
from pyraft.fsm import digest_schema
from pyraft.store import encode_call

print(importlib.util.find_spec("pyraft.store.sqlite.keys") is not None)
with tempfile.TemporaryDirectory() as directory:
    state = tally.Migrated()
    print(state.open(directory))
    for method in tally.Tally.add, tally.Migrated.add:
        state.apply(pyraft.Log(1, data=encode_call(method), appended_at=10**15))
        state.commit({b"a": b"1"})
        (captured := state.snapshot()).persist(sink := io.BytesIO())
        captured.release()
        print(hashlib.sha256(sink.getvalue()).digest(), state.digest()(), digest_schema(state))
    state.close()
    print(state.open(directory))
    state.close()
"""


@pytest.fixture
def tally(tmp_path, monkeypatch):
    """Write the module into the working directory, where the members find it, and return its first class."""
    (tmp_path / "tally.py").write_text(TALLY)
    monkeypatch.chdir(tmp_path)
    return runpy.run_path("tally.py", run_name="tally")["Tally"]


@pytest.mark.usefixtures("tally")
def test_database_without_keys_has_the_same_bytes_and_digest():
    old, new = (
        subprocess.check_output(
            [sys.executable, "-c", DESCRIBE_STATES],
            env=environment(PYTHONPATH=str(code)),
            text=True,
            timeout=WAIT_TIMEOUT,
        ).splitlines()
        for code in (code_of(WITHOUT_KEYS), PROJECT)
    )
    assert (old[0], new[0]) == ("False", "True")
    assert old[1:] == new[1:]


def test_old_member_blocks_calls_but_keeps_restored_keys_and_stops_after_the_upgrade(tally, tmp_path):
    restored_key, key, [address] = uuid4(), uuid4(), free_addresses(1)
    options = {"id": "n1", "address": address, "bootstrap": {"n1": address}, "clients": "127.0.0.1:0"}
    with Server("source", fsm=tally(), **options) as source:
        assert source.client(timeout=WAIT_TIMEOUT).call_once(1, restored_key, tally.add).result() == 1
        pyraft("backup", "keys.backup", "--timeout", WAIT_TIMEOUT, servers=[source])

    peers = {f"n{number}": port for number, port in enumerate(free_ports(3), 1)}
    members = [Process(tmp_path, id, free_ports(1)[0], peers) for id in peers]
    for member in members:
        member.command += ["--fsm=tally:Tally", "--stop-on-divergence"]
    new, old = members[0], members[2]
    old.code = code_of(WITHOUT_KEYS)

    def cli(*words, code=0):
        return pyraft(*words, "--timeout", WAIT_TIMEOUT, servers=members, code=code)

    def connect():
        return Client([member.clients for member in members], timeout=WAIT_TIMEOUT, fail_fast=True)

    def stop_old():
        old.process.terminate()
        old.process.communicate(timeout=WAIT_TIMEOUT)

    def lead(id, member):
        if eventually(lambda: find_leader(members), "there is a leader") is not member:
            cli("members", "lead", id)
        eventually(lambda: find_leader(members) is member, f"{id} leads")

    def add_once(key):
        return client.call_once(1, key, tally.add).result()

    with settled(members):
        lead("n1", new)  # The old release cannot read a backup of a later cluster version.
        cli("restore", "keys.backup", "--yes")
        with connect() as client:
            for runs, (id, leader) in enumerate([("n3", old), ("n1", new)], 2):
                lead(id, leader)
                with pytest.raises(ClusterUnavailableError, match=r"once|cluster version 6"):
                    add_once(key)
                assert client.call(tally.add).result() == runs
                assert "2 of 3" in cli("verify", code=None)  # The old member's digest omits the keys.
            assert all(map(is_ready, members))

            stop_old()
            with pytest.raises(ClusterUnavailableError, match="cluster version 6"):
                add_once(key)
            old.code = PROJECT
            old.start()
            eventually(lambda: is_ready(old), "the upgraded member is ready", pause=0.1)
            lead("n3", old)
            assert [add_once(restored_key), add_once(key), add_once(key)] == [1, 4, 4]
            assert "3 of 3" in cli("verify")

            lead("n1", new)
            stop_old()
            shutil.rmtree(tmp_path / "n3")  # Otherwise, it would stop before it had received anything.
            old.log.write_text("")
            old.code = code_of(WITHOUT_KEYS)
            old.start()
            assert old.process.wait(WAIT_TIMEOUT) != 0
            assert "version 6" in old.log.read_text()
            assert add_once(key) == client.call(tally.count).result() == 4
