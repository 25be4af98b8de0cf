"""``pyraft members set``, leader priority and the failure tolerance, on processes whose leader is killed."""

import json
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException

import pytest

from pyraft.cli import main
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.ports import free_ports
from tests.support.serve_processes import Process, Writer, is_ready

pytestmark = pytest.mark.nightly


def get(server, path):
    try:
        response = send_http(server, "GET", path)
    except OSError, HTTPException:
        return {}
    return response.json


@pytest.fixture
def servers(tmp_path):
    """A cluster of n1 to n3, and the standby servers n4 to n6, of which n5 is preferred as the leader."""
    ports = free_ports(12)
    members = {f"n{number}": port for number, port in enumerate(ports[:6], 1)}
    servers = {}
    for (id, port), clients in zip(members.items(), ports[6:], strict=True):
        servers[id] = server = Process(tmp_path, id, clients, dict(list(members.items())[:3]))
        server.address = f"127.0.0.1:{port}"
        if id > "n3":
            at = server.command.index("--members")
            server.command[at : at + 2] = ["--standby", "--address", server.address]
    servers["n5"].command += ["--leader-priority", "1", "--set", "leader_priority_delay=0.5"]
    for server in servers.values():
        server.start()
    yield servers
    for server in servers.values():
        server.kill()


def test_a_cluster_moves_to_new_machines_although_its_leaders_are_killed(servers, capsys):
    old, new = [servers[id] for id in ("n1", "n2", "n3")], [servers[id] for id in ("n4", "n5", "n6")]
    eventually(lambda: all(get(server, "/v1/health") for server in servers.values()), "all are running")
    eventually(lambda: get(old[0], "/v1/status")["failure_tolerance"] == 1, "the cluster is healthy")
    command = ["members", "set", *(f"{id}={servers[id].address}" for id in ("n4", "n5", "n6"))]
    command += ["--servers", ",".join(server.clients for server in servers.values())]

    def dry_run():
        code, lines = main([*command, "--dry-run"]), capsys.readouterr().out.splitlines()
        return code == 0 and "12. transfer leadership to n5" in lines and lines

    plan = eventually(dry_run, "the plan prefers n5")
    assert plan[0] == f"1. add n4 at {new[0].address} as a non-voter"
    assert plan[-1] == "dry run: nothing was changed"
    assert len(get(old[0], "/v1/members")["members"]) == 3

    writer = Writer(old, "a")
    with ThreadPoolExecutor(1) as pool:
        try:
            writer.start()
            eventually(lambda: writer.acknowledged, "a write is acknowledged")
            first_call = pool.submit(main, command)
            leader = eventually(lambda: get(new[0], "/v1/status?alone")["leader"], "n4 has been added")
            servers[leader].kill()
            if servers[leader] in new:  # The change was faster than this test.
                servers[leader].start()
            assert first_call.result(10 * WAIT_TIMEOUT) in (0, 3, 4)
        finally:
            writer.keep_running = False
    eventually(lambda: main(command) == 0, "the change is complete", 4 * WAIT_TIMEOUT)
    writer.join()
    for server in old:
        server.kill()

    def status():
        found = get(new[0], "/v1/status")
        return [member["id"] for member in found["members"]], found["leader"], found["failure_tolerance"]

    eventually(lambda: status() == (["n4", "n5", "n6"], "n5", 1), "n5 leads the new voters")
    new[1].kill()
    eventually(lambda: status()[1:] in [("n4", 0), ("n6", 0)], "another server leads")
    new[1].start()
    eventually(lambda: status()[1:] == ("n5", 1), "leadership has returned")

    eventually(lambda: is_ready(new[0]), "n4 is up to date")
    for number in {*writer.acknowledged[:100], *writer.acknowledged[-100:]}:
        assert send_http(new[0], "GET", f"/v1/keys/a/{number}?max_age=inf").body == b"%d" % number

    def repeat():
        capsys.readouterr()  # Discard the output of earlier calls.
        return main([*command, "--json"]) == 0

    eventually(repeat, "a repeated call succeeds")
    assert json.loads(capsys.readouterr().out) == {"steps": [], "done": True}


def test_one_list_for_every_member_repairs_grows_and_shrinks_a_cluster(tmp_path):
    ports, running = dict(zip("abcde", free_ports(5), strict=True)), {}

    def start(ids):
        for id in set(ids) - running.keys():
            running[id] = Process(tmp_path, id, *free_ports(1), {id: ports[id] for id in ids})
            running[id].start()

    def run(*command):
        clients = ",".join(server.clients for server in running.values())
        eventually(lambda: main([*command, "--servers", clients]) == 0, f"{command} succeeds")

    def set_voters(ids):
        run("members", "set", *(f"{id}=127.0.0.1:{ports[id]}" for id in ids))
        eventually(lambda: all(is_ready(running[id]) for id in ids), "the voters are ready")

    try:
        start("abc")
        run("put", "colour", "red")
        eventually(lambda: all(map(is_ready, running.values())), "all members are ready")
        running.pop("c").kill()
        set_voters("ab")

        start("abde")
        eventually(lambda: "`pyraft members set`" in running["d"].log.read_text(), "d says how to add it")
        assert not is_ready(running["d"])
        set_voters("abde")

        set_voters("ade")
        running.pop("b").kill()
        eventually(lambda: send_http(running["e"], "GET", "/v1/keys/colour").body == b"red", "e has the key")
        assert [member["id"] for member in get(running["e"], "/v1/members")["members"]] == ["a", "d", "e"]
    finally:
        for server in running.values():
            server.kill()
