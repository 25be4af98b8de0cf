"""A new leader restores a backup while the other members still run the released version."""

from __future__ import annotations

import time

import pytest

from pyraft import Client
from pyraft.cli.main import main
from tests.released.make_data import IDS
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.releases import STABLE_LEASE_OPTION, code_of
from tests.support.serve_processes import Process, settled


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_an_old_leader_enforces_the_delay_and_all_members_agree(tmp_path):
    old, ports = code_of("3a9a34c"), free_ports(6)
    members = dict(zip(IDS, ports[:3], strict=True))
    servers = [
        Process(tmp_path, id, port, members, code)
        for id, port, code in zip(IDS, ports[3:], (PROJECT, old, old), strict=True)
    ]
    for server in servers:
        server.command.append(STABLE_LEASE_OPTION)
    addresses = [server.clients for server in servers]

    def lead(id):
        eventually(
            lambda: main(["members", "lead", id, "--servers", ",".join(addresses)]) == 0, f"{id} leads"
        )

    def state_of(server):
        return (
            send_http(server, "GET", "/v1/backup")
            .body.partition(b"pyraft-sessions-1\n")[2]
            .rpartition(b"crc64")[0]
        )

    with settled(servers):
        lead(IDS[0])
        with Client(addresses, ttl=5) as first, Client(addresses, ttl=600, timeout=WAIT_TIMEOUT) as second:
            first.put("owner", b"first", bound=True).result()
            backup = send_http(servers[0], "GET", "/v1/backup").body
            hold = first.lock("payroll").acquire().result()
            relies_until = time.monotonic() + hold.left
            assert send_http(servers[0], "PUT", "/v1/backup", backup).status == 204
            lead(IDS[1])

            with second.lock("payroll"):
                assert hold.is_lost and time.monotonic() > relies_until
                eventually(lambda: second.get("owner").result() is None, "the ephemeral key expires")
                states = [state_of(server) for server in servers]
                assert b"payroll" in states[0] and len(set(states)) == 1
