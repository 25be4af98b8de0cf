"""Rolling upgrades from the previous release and back, one server at a time, while clients write."""

import json
import os
import threading
from itertools import product

import pytest

from pyraft import Client
from pyraft.cli.main import main
from tests.released.make_data import IDS, Server, write
from tests.released.make_server_data import APPLICATIONS, ZONES
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.pacing import Pace
from tests.support.ports import free_addresses, free_ports
from tests.support.project import PROJECT
from tests.support.releases import PREVIOUS, code_of
from tests.support.serve_processes import Process, is_ready


@pytest.mark.promise
@pytest.mark.parametrize("is_upgraded", [False, True])
def test_empty_member_rejoins_beside_the_previous_release(tmp_path, is_upgraded):
    """A leader of either release takes the empty member back, which then elects a leader with an old member."""
    old, members = code_of(PREVIOUS), dict(zip(IDS, free_addresses(len(IDS)), strict=True))
    first, second, third = IDS
    codes = {first: PROJECT if is_upgraded else old, second: old, third: PROJECT}
    servers = {id: Server(id, tmp_path / id, members, code=codes[id]) for id in IDS}

    def kill(id):
        server = servers.pop(id)
        server.process.kill()
        server.process.wait(WAIT_TIMEOUT)

    try:
        write(servers, range(3))
        for server in servers.values():
            server.ask("wait", 3)
        kill(third)
        write(servers, range(3, 6))
        servers[third] = Server(third, tmp_path / "empty", members, code=PROJECT)
        assert servers[third].ask("wait", 6) == 6
        write(servers, range(6, 9))
        assert servers[third].ask("wait", 9) == 9
        kill(first)
        assert len(write(servers, range(9, 10))) == 10
    finally:
        for id in list(servers):
            kill(id)


@pytest.mark.promise
@pytest.mark.timeout(300)
def test_rolling_upgrade_and_rollback_of_embedded_raft_servers(tmp_path):
    """Old and new servers exchange entries, votes and snapshots in both directions."""
    old, members = code_of(PREVIOUS), dict(zip(IDS, free_addresses(len(IDS)), strict=True))
    servers = {id: Server(id, tmp_path / id, members, code=old) for id in IDS}
    try:
        count = len(write(servers, range(10)))
        # A server that was late for the first election may not vote until it has caught up.
        for server in servers.values():
            server.ask("wait", count)
        for number, (code, id) in enumerate(product([PROJECT, old], IDS), 1):
            servers[id].process.kill()
            servers[id].process.wait(WAIT_TIMEOUT)
            left = {other: server for other, server in servers.items() if other != id}
            write(left, range(10 * number, 10 * number + 9))
            for server in left.values():
                server.ask("snapshot")  # forces a snapshot transfer to the restarted server
            servers[id] = Server(id, tmp_path / id, members, code=code)
            count += 9
            assert servers[id].ask("wait", count) == count
        ledger = write(servers, range(100, 101))
        assert len(ledger) == len(set(ledger)) == count + 1
    finally:
        for server in servers.values():
            server.process.kill()
            server.process.wait(WAIT_TIMEOUT)


@pytest.mark.promise
@pytest.mark.timeout(300)
def test_rolling_upgrade_and_rollback_of_key_value_store_members(tmp_path):
    """Each client command is applied exactly once, whichever version the leader runs."""
    old, ports = code_of(PREVIOUS), free_ports(6)
    members = dict(zip(IDS, ports[:3], strict=True))
    servers = [Process(tmp_path, id, port, members, old) for id, port in zip(IDS, ports[3:], strict=True)]
    for server in servers:
        server.start()
    counted, is_over, pace = [0], threading.Event(), Pace(0.1)

    def count():
        with Client([server.clients for server in servers], timeout=WAIT_TIMEOUT) as client:
            while not is_over.is_set():
                counted.append(client.add("visits").result())
                pace.pause()

    writer = threading.Thread(target=count)
    writer.start()
    try:
        for code, server in product([PROJECT, old], servers):
            seen = len(counted)
            with pace.full_speed():
                eventually(lambda seen=seen: len(counted) > seen + 3, "the client writes")
            server.process.terminate()
            server.process.wait(WAIT_TIMEOUT)
            server.code = code
            server.start()
            eventually(lambda server=server: is_ready(server), "the restarted server is ready")
    finally:
        is_over.set()
        writer.join(2 * WAIT_TIMEOUT)
        for server in servers:
            server.kill()
    assert counted == list(range(len(counted)))


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["replicated", "bookings"])
def test_members_with_a_manifest_stay_equal_and_healthy_during_an_upgrade(tmp_path, capsys, kind):
    application, ports = APPLICATIONS[kind], free_ports(6)
    old = f"{code_of(PREVIOUS)}{os.pathsep}{PROJECT}"  # The project supplies only the application.
    members = dict(zip(IDS, ports[:3], strict=True))
    servers = [Process(tmp_path, id, port, members, old) for id, port in zip(IDS, ports[3:], strict=True)]

    def succeeds(*arguments):
        capsys.readouterr()
        return main([*arguments, "--servers", servers[0].clients]) == 0

    def are_equal():
        return succeeds("verify", "--json") and len(json.loads(capsys.readouterr().out)["digests"]) == 3

    def write_under(leader, name):
        eventually(lambda: all(map(is_ready, servers)), "the cluster is ready")
        eventually(lambda: succeeds("members", "lead", leader), f"{leader} leads")
        with Client([server.clients for server in servers], timeout=WAIT_TIMEOUT) as client:
            application.write(client, name)
        eventually(are_equal, "all members are compared and equal")
        assert not any("refuses reads" in server.log.read_text() for server in servers)

    for server in servers:
        server.command += ["--fsm", f"{application.fsm.__module__}:{application.fsm.__name__}"]
        server.command += ["--store"] if application.store else []
        server.start()
    try:
        write_under("n3", "before")
        # An old leader changes the manifest for a new member, and then a new leader for an old member.
        for server, leader, name in zip(servers, ["n3", "n1", "n1"], [*ZONES, "after"], strict=True):
            server.kill()
            server.code = PROJECT
            server.start()
            write_under(leader, name)
        eventually(lambda: succeeds("status", "--strict"), "the cluster is healthy")
    finally:
        for server in servers:
            server.kill()
