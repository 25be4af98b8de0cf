"""The status shows each member's Python and SQLite versions."""

import json
import platform
import sqlite3
import subprocess
import sys

import pytest

from pyraft.cli import main
from pyraft.server import Gateway
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.ports import free_ports

PYTHON, SQLITE = platform.python_version(), sqlite3.sqlite_version


@pytest.mark.parametrize("other", [SQLITE, None, "3.8.0"])
def test_different_sqlite_versions_are_only_a_warning(tmp_path, monkeypatch, capsys, other):
    original = Gateway._extra_fields

    def about(gateway):
        fields = original(gateway)
        if gateway.raft.status().id == "n2":
            fields["sqlite_version"] = other
        if gateway.raft.status().id == "n3":  # An older release.
            fields = {name: fields[name] for name in fields.keys() - {"python_version", "sqlite_version"}}
        return fields

    def status(*options):
        return main(["status", "--servers", servers[0].clients, *options]), *capsys.readouterr()

    monkeypatch.setattr(Gateway, "_extra_fields", about)
    with running(tmp_path) as servers:
        eventually(lambda: json.loads(status("--json")[1])["failure_tolerance"] == 1, "all members follow")
        code, table, errors = status()
        cluster = json.loads(status("--json")[1])

    assert (code, cluster["healthy"]) == (0, True)
    assert "SQLite" not in str(cluster["wrong"])
    cells = [line.split()[-4:-2] for line in table.splitlines()[:4]]
    assert cells == [["PYTHON", "SQLITE"], [PYTHON, SQLITE], [PYTHON, other or "-"], ["-", "-"]]
    assert len(cluster["warnings"]) == (other == "3.8.0")
    assert (f"{SQLITE} on n1; 3.8.0 on n2" in errors) == (other == "3.8.0")


WITHOUT_SQLITE = """
import sys
sys.modules["_sqlite3"] = None
from pyraft.cli import main
from pyraft.server import Server

with Server(sys.argv[1], id="n1", address=sys.argv[2], clients="127.0.0.1:0", bootstrap={"n1": sys.argv[2]}) as server:
    server.raft.wait_for_leader(60)
    main(["status", "--json", "--servers", server.clients])
"""


@pytest.mark.nightly
def test_member_runs_on_a_python_without_sqlite(tmp_path):
    command = [sys.executable, "-c", WITHOUT_SQLITE, str(tmp_path), f"127.0.0.1:{free_ports(1)[0]}"]

    (member,) = json.loads(subprocess.check_output(command, timeout=2 * WAIT_TIMEOUT))["members"]

    assert (member["python_version"], member["sqlite_version"]) == (PYTHON, None)
