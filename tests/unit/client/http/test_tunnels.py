"""A token without TLS goes to no address beyond loopback that the client has only discovered."""

import json
from types import SimpleNamespace

import pytest

from pyraft import Client
from pyraft.cli.cluster import ClusterClient
from pyraft.cli.exit_codes import ExitError
from pyraft.cli.lock import open_client
from pyraft.cli.main import make_parser
from pyraft.client.http.endpoints import _is_own
from pyraft.client.http.transport import HttpResponse

OWN, REMOTE, LOOPBACK = "192.0.2.1:7100", "192.0.2.2:7100", "127.0.0.1:7101"  # No test here dials them.
MEMBERS = [
    {"id": f"n{number}", "address": "192.0.2.9:7000", "clients": clients, "run": "1"}
    for number, clients in enumerate([OWN, REMOTE, LOOPBACK], 1)
]


@pytest.fixture(autouse=True)
def own_address(monkeypatch):
    monkeypatch.setattr("pyraft.client.http.endpoints._is_own", OWN.startswith)


def options(servers, token):
    return make_parser().parse_args(["get", "key", "--servers", servers, "--token", token])


@pytest.mark.parametrize("is_cli", [False, True])
@pytest.mark.parametrize(
    ("servers", "token", "expected"),
    [
        ("127.0.0.1:9000", "secret", {LOOPBACK}),
        ("unix:/nowhere", "secret", {LOOPBACK}),
        ("127.0.0.1:7100", "secret", {OWN, REMOTE, LOOPBACK}),
        ("http://127.0.0.1:9000", "secret", {OWN, REMOTE, LOOPBACK}),
        ("https://127.0.0.1:9000", "secret", {OWN, REMOTE, LOOPBACK}),
        ("127.0.0.1:9000", "", {OWN, REMOTE, LOOPBACK}),
    ],
)
def test_discovered_addresses(servers, token, expected, is_cli):
    contacted = set()

    def request(endpoint, request, seconds):
        contacted.add(str(endpoint))
        return HttpResponse(200, {}, json.dumps({"members": MEMBERS, "run": "1"}).encode())

    with (
        open_client(options(servers, token), 10) if is_cli else Client(servers, token=token or None) as client
    ):
        context = client._context
        (configured,) = context.endpoints.all
        context.new_transport = lambda: SimpleNamespace(request=request, close=lambda: None)
        context._discover_members(configured)
        context.endpoints.record_leader_hint(REMOTE)

        assert contacted == set(map(str, context.endpoints.all)) == {str(configured), *expected}
        assert (context.endpoints.leader is not None) == (REMOTE in expected)


def test_a_tunnel_on_the_port_of_a_remote_member_is_a_tunnel():
    with Client("127.0.0.1:7100", token="secret") as client:
        assert client._context.endpoints.without_exposed(MEMBERS[1:]) == MEMBERS[2:]


def test_a_command_does_not_follow_the_leader_out_of_a_tunnel(monkeypatch):
    monkeypatch.setattr(ClusterClient, "_member_status", lambda *_: pytest.fail("the token was sent"))
    with pytest.raises(ExitError, match=f"plain text.*http://{REMOTE}"):
        ClusterClient(options("127.0.0.1:9000", "secret"))._advertised_endpoint({"members": MEMBERS}, "n2")


def test_own_address():
    assert _is_own("127.0.0.1") and not _is_own("192.0.2.1")
