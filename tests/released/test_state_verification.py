"""State verification in real processes, beside a member that runs a released version."""

from __future__ import annotations

import json
import os

import pytest

from pyraft import Client
from pyraft.cli.main import main
from pyraft.store.versions import MAX_VERSION
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.releases import STABLE_LEASE_OPTION, code_of
from tests.support.serve_processes import Process, is_ready, settled

IDS = ("n1", "n2", "n3")


@pytest.mark.slow
@pytest.mark.parametrize("release", ["3a9a34c", "4baf5b55"])
def test_a_released_member_is_unchecked_until_it_is_upgraded(tmp_path, capsys, release):
    ports = free_ports(6)
    members = dict(zip(IDS, ports[:3], strict=True))
    servers = [Process(tmp_path, id, port, members) for id, port in zip(IDS, ports[3:], strict=True)]
    new, _, old = servers
    old.code = code_of(release)
    old.command.append(STABLE_LEASE_OPTION)

    def run(*arguments, server=new):
        capsys.readouterr()
        return main([*arguments, "--servers", server.clients]), capsys.readouterr()

    def verify():
        code, output = run("verify", "--json")
        assert code == 0, output
        return json.loads(output.out)

    with settled(servers):
        eventually(lambda: run("members", "lead", "n3")[0] == 0, "the old member leads")
        with Client([new.clients], timeout=WAIT_TIMEOUT) as client:
            client.put("colour", b"red").result()
        assert run("backup", str(tmp_path / "backup"))[0] == 0
        code, output = run("verify")
        assert (code, "Transfer leadership" in output.err) == (2, True)
        code, output = run("verify", server=old)
        assert (code, "older version" in output.err) == (2, True)

        eventually(lambda: run("members", "lead", "n1")[0] == 0, "a new member leads")
        assert verify()["unchecked"] == {"n3": "it runs a version of pyraft without state verification"}
        assert run("restore", str(tmp_path / "backup"), "--yes")[0] == 0
        assert run("put", "size", "7")[0] == 0
        assert sorted(verify()["digests"]) == ["n1", "n2"]
        assert run("get", "size", server=old)[1].out.strip() == "7"

        old.kill()
        assert verify()["unchecked"]["n3"].startswith("it did not respond")
        old.code = PROJECT
        old.start()
        eventually(lambda: is_ready(old), "the upgraded member is ready")
        eventually(lambda: sorted(verify()["digests"]) == list(IDS), "all members are compared")


SQL_APPLICATION = """
from pyraft.store import SqliteFSM

class Sql(SqliteFSM):
    def execute(self, log):
        return [self.db.execute(sql).fetchall() for sql in log.data.decode().split(";")][-1]
"""


@pytest.mark.slow
def test_sqlite_members_of_two_releases_apply_a_cascading_drop_alike(tmp_path, capsys):
    ports = free_ports(6)
    members = dict(zip(IDS, ports[:3], strict=True))
    (tmp_path / "application.py").write_text(SQL_APPLICATION)
    released, current = (f"{code}{os.pathsep}{tmp_path}" for code in (code_of("f95b1a6c"), PROJECT))
    servers = [
        Process(tmp_path, id, port, members, released) for id, port in zip(IDS, ports[3:], strict=True)
    ]
    family = b"CREATE TABLE p (id PRIMARY KEY); INSERT INTO p VALUES (1); INSERT INTO c VALUES (1)"

    def run(*arguments):
        capsys.readouterr()
        return main([*arguments, "--servers", servers[0].clients]), capsys.readouterr().out

    def upgrade(server):
        server.kill()
        server.code = current
        server.start()
        eventually(lambda: all(map(is_ready, servers)), "the cluster is ready")

    def equal_members():
        code, output = run("verify", "--json")
        return code == 0 and sorted(json.loads(output)["digests"])

    for server in servers:
        server.command += ["--fsm", "application:Sql"]
        server.start()
    try:
        with Client([server.clients for server in servers], timeout=WAIT_TIMEOUT, ttl=WAIT_TIMEOUT) as client:
            client.apply(b"CREATE TABLE c (p REFERENCES p ON DELETE CASCADE);" + family).result()
            upgrade(servers[0])
            upgrade(servers[1])
            eventually(lambda: run("members", "lead", "n1")[0] == 0, "a new member leads")
            assert client.apply(b"DROP TABLE p; SELECT * FROM c").result() == []
            eventually(lambda: equal_members() == ["n1", "n2"], "the old member is left out")
            eventually(lambda: run("status")[0] == 0, "the cluster is healthy")

            upgrade(servers[2])
            eventually(lambda: run("status")[1].count(f"4/{MAX_VERSION}") == 3, "the cluster version rises")
            assert "the rows of c" in str(client.apply(family + b"; DROP TABLE p").exception())
            eventually(lambda: equal_members() == list(IDS), "all members are equal")
    finally:
        for server in servers:
            server.kill()
