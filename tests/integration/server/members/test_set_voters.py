"""Invalid and failing requests to ``POST /v1/members`` and ``pyraft members set``."""

import pytest

from pyraft import ConfigError, Replicated
from pyraft.cli import main
from pyraft.server import Server
from tests.support.clusters import EXPIRING_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.ports import free_ports


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), size=1) as (server,):
        eventually(lambda: send_http(server, "GET", "/v1/ready").status == 200, "the server is ready")
        yield server


@pytest.mark.parametrize(
    ("query", "body", "text"),
    [
        ("", b"", "JSON object"),
        ("", b'[["n1", "a:1"]]', "JSON object"),
        ("", b'{"n1": "a:1", "n1": "b:1"}', "each voter once"),
        ("", b"{}", "no voter"),
        ("", b'{"n1": {}}', "str ID and address"),
        ("", b'{"n1": "a:1", "n2": "a:1"}', "same address"),
        ("", b'{"n2": "no port"}', "n2"),
        ("?dry_run=maybe", b'{"n1": "a:1"}', "dry_run must be"),
        ("?dryrun", b'{"n1": "a:1"}', "did you mean 'dry_run'"),
    ],
)
def test_an_invalid_request_changes_nothing(server, query, body, text):
    response = send_http(server, "POST", f"/v1/members{query}", body)
    assert (response.status, text in response.json["error"]) == (400, True), response.json
    assert len(server.raft.status().configuration.servers) == 1


@pytest.mark.parametrize("voters", ["", "n1", "n1=a:1,n1=b:1"])
def test_a_malformed_list_is_a_usage_error(server, voters):
    assert main(["members", "set", voters, "--servers", server.clients]) == 2


@pytest.mark.usefixtures("specific_timeouts")
def test_an_unreachable_server_is_named(server, capsys):
    (port,) = free_ports(1)
    assert (
        main(
            [
                "members",
                "set",
                f"n2=127.0.0.1:{port}",
                "--servers",
                server.clients,
                "--timeout",
                str(EXPIRING_TIMEOUT),
            ]
        )
        == 3
    )
    assert f"n2 (127.0.0.1:{port}) is unreachable" in capsys.readouterr().err


def test_standby_excludes_the_other_ways_to_start(tmp_path):
    with pytest.raises(ConfigError, match="standby cannot be combined"):
        Server(tmp_path, id="n1", standby=True, bootstrap={"n1": "127.0.0.1:1"})


def test_a_standby_server_rejects_the_request_without_waiting_for_a_leader(tmp_path):
    (port,) = free_ports(1)
    with Server(
        tmp_path, id="n4", address=f"127.0.0.1:{port}", clients="127.0.0.1:0", standby=True
    ) as server:
        response = send_http(server, "POST", "/v1/members?timeout=1", b'{"n4": "127.0.0.1:%d"}' % port)
    assert (response.status, "stopped" in response.json) == (503, False)
    assert "n4 is not a member of a cluster yet" in response.json["error"]


def dry_run(server, voter):
    return main(["members", "set", voter, "--servers", server.clients, "--dry-run"])


def test_a_dry_run_prints_but_does_not_approve_a_plan_with_an_unreachable_server(server, capsys):
    (port,) = free_ports(1)
    assert dry_run(server, f"n2=127.0.0.1:{port}") == 3
    output = capsys.readouterr()
    assert "1. add n2" in output.out
    assert f"n2 (127.0.0.1:{port}) is unreachable" in output.err


def test_a_dry_run_rejects_a_server_of_another_cluster(server, tmp_path, capsys):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with Server(
        tmp_path, id="n2", address=address, clients="127.0.0.1:0", bootstrap={"n2": address}
    ) as other:
        other.raft.wait_for_leader(30)
        other.raft.barrier().result(30)  # A cluster has no ID before its first commit.
        assert dry_run(server, f"n2={address}") != 0
    assert "another cluster answers" in capsys.readouterr().err


@pytest.mark.usefixtures("patient_probes")
def test_a_server_without_the_clusters_state_machine_is_rejected(tmp_path, capsys):
    class Custom(Replicated):
        pass

    old, new = (f"127.0.0.1:{port}" for port in free_ports(2))
    with (
        Server(
            tmp_path / "n1", id="n1", address=old, clients="127.0.0.1:0", bootstrap={"n1": old}, fsm=Custom()
        ) as server,
        Server(tmp_path / "n2", id="n2", address=new, clients="127.0.0.1:0", standby=True),
    ):
        assert dry_run(server, f"n2={new}") == 2
        assert main(["members", "add", "n2", new, "--servers", server.clients]) == 2
    assert capsys.readouterr().err.count("--fsm") == 2
