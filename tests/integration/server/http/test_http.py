"""Tests for the HTTP API: any member accepts any request and reports its outcome."""

import asyncio
import socket
import threading

import pytest
import uvicorn

from pyraft.server import App
from pyraft.server.http.routes import _describe_members
from pyraft.server.http.serving import http_server
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import any_follower, running, send_http
from tests.support.raw_http import curl, put_head, read_response

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def servers(tmp_path_factory, http_path):
    with running(tmp_path_factory.mktemp("servers")) as servers:
        yield servers


@pytest.fixture
def server(servers):
    """A follower."""
    return any_follower(servers)


def test_curl_reads_and_writes_at_any_member(servers):
    for number, server in enumerate(servers):
        key = f"http://{server.clients}/v1/keys/colour/{number}"
        assert curl("-X", "PUT", "-d", "red", key) == b""
        for other in servers:
            assert curl(f"http://{other.clients}/v1/keys/colour/{number}") == b"red"


def test_keys_may_be_any_string_and_values_any_bytes(server):
    value = bytes(range(256))
    assert send_http(server, "PUT", "/v1/keys/a%20b/%C3%A9/%2525?timeout=10", value).status == 204
    assert send_http(server, "GET", "/v1/keys/a%20b%2F%C3%A9/%2525").body == value
    (entry,) = send_http(server, "GET", "/v1/keys?prefix=a%20b").json["keys"]
    assert entry["key"] == "a b/é/%25"
    assert "value_base64" in entry
    assert send_http(server, "PUT", "/v1/keys/empty", b"").status == 204
    assert send_http(server, "GET", "/v1/keys/empty").body == b""
    assert send_http(server, "HEAD", "/v1/keys/empty").status == 200


def test_conditional_requests_and_increments(server):
    first = send_http(server, "PUT", "/v1/keys/e", b"1", If_None_Match="*")
    assert first.status == 204
    taken = send_http(server, "PUT", "/v1/keys/e", b"2", If_None_Match="*")
    assert (taken.status, taken.json["found"]) == (412, {"e": first.revision})
    second = send_http(server, "PUT", "/v1/keys/e", b"2", If_Match=first.headers["etag"])
    assert second.revision > first.revision
    assert send_http(server, "DELETE", "/v1/keys/e", If_Match=first.headers["etag"]).status == 412
    assert send_http(server, "GET", "/v1/keys/e", If_None_Match=second.headers["etag"]).status == 304
    assert send_http(server, "DELETE", "/v1/keys/e", If_Match=second.headers["etag"]).status == 204
    assert [send_http(server, method, "/v1/keys/e").status for method in ("GET", "DELETE")] == [404, 404]
    assert send_http(server, "POST", "/v1/keys/number?add=5").body == b"5\n"
    assert send_http(server, "POST", "/v1/keys/number").body == b"6\n"


def test_posted_value_is_not_mistaken_for_an_increment(server):
    """``curl -d`` uses POST by default."""
    send_http(server, "PUT", "/v1/keys/balance", b"5")
    assert b"use PUT" in curl("-d", "100", f"http://{server.clients}/v1/keys/balance")
    assert send_http(server, "GET", "/v1/keys/balance").body == b"5"
    assert send_http(server, "POST", "/v1/keys/balance?add=2", b"{}").body == b"7\n"


def test_list_is_paginated(server):
    for key in "abcde":
        send_http(server, "PUT", f"/v1/keys/page/{key}", key.encode())
    found, after = [], ""
    while after is not None:
        page = send_http(server, "GET", f"/v1/keys?prefix=page/&limit=2&after={after}").json
        assert len(page["keys"]) <= 2
        found += [entry["value"] for entry in page["keys"]]
        after = page.get("after")
    assert "".join(found) == "abcde"


@pytest.mark.parametrize(
    ("status", "method", "path", "headers"),
    [
        (404, "GET", "/nothing", {}),
        (405, "POST", "/", {}),
        (404, "GET", "/v1/nothing", {}),
        (404, "GET", "/v1/watch/more", {}),
        (404, "DELETE", "/v1/members/n9", {}),
        (404, "DELETE", "/v1/members/n9%2Flead", {}),
        (404, "POST", "/v1/members/n9/lead", {}),
        (405, "GET", "/v1/members/n9/lead", {}),
        (405, "PUT", "/v1/members/n9/join", {}),
        (405, "PATCH", "/v1/keys/a", {}),
        (405, "PUT", "/v1/status", {}),
        (400, "GET", "/v1/keys/a?max_age=old", {}),
        (400, "GET", "/v1/keys/a?max_age=nan", {}),
        (400, "GET", "/v1/keys/a?timeout=-1", {}),
        (400, "GET", "/v1/keys?limit=1e3", {}),
        (400, "GET", "/v1/keys/%FF", {}),
        (400, "PUT", f"/v1/keys/{'k' * 1025}", {}),
        (400, "PUT", "/v1/keys/a", {"If_Match": "yesterday"}),
        (400, "GET", "/v1/watch?after=now", {}),
        (400, "POST", "/v1/apply", {}),
        (404, "PUT", "/v1/members/n9", {}),
        (400, "PUT", "/v1/members/n9?vote=maybe", {}),
        (400, "PUT", "/v1/members/n9?votes=false", {}),
        (400, "PUT", "/v1/keys/a?tll=60", {}),
        (400, "PUT", "/v1/keys/a?TTL=60", {}),
        (400, "POST", "/v1/keys/a?ad=5", {}),
        (421, "GET", "/v1/keys", {"Host": "rebound.example:7100"}),
        (403, "PUT", "/v1/keys/a", {"Origin": "https://elsewhere.example"}),
        (403, "PUT", "/v1/keys/a", {"Origin": "null"}),
    ],
)
def test_invalid_request_is_rejected_with_a_reason(server, status, method, path, headers):
    answer = send_http(
        server, method, path, b"x" if method == "POST" and "apply" in path else None, **headers
    )
    assert answer.status == status
    assert answer.json["error"]


@pytest.mark.parametrize("path", ["watch", "overview", "sessions/1/news"])
def test_head_is_not_allowed_on_streams(server, path):
    assert send_http(server, "HEAD", f"/v1/{path}").status == 405


def test_status_members_and_health(servers, server):
    status = send_http(server, "GET", "/v1/status").json
    leader = server.raft.leader_id
    assert (status["leader"], status["healthy"]) == (leader, True)
    assert {member["id"]: member["clients"] for member in status["members"]} == {
        one.raft.status().id: one.clients for one in servers
    }
    assert [send_http(server, "GET", f"/v1/{path}").status for path in ("health", "ready", "members")] == [
        200
    ] * 3


def test_leadership_is_transferred_on_request(servers, server):
    follower = next(one for one in servers if one.raft.leader_id not in (None, one.raft.status().id))
    id = follower.raft.status().id
    assert send_http(follower, "POST", f"/v1/members/{id}/lead").status == 204
    eventually(
        lambda: send_http(server, "GET", "/v1/status").json["leader"] == id, "the server is the leader"
    )


# ── limits ──


def test_value_above_the_command_size_limit_is_rejected(server):
    assert send_http(server, "PUT", "/v1/keys/large", bytes(3 << 20)).status == 413
    assert send_http(server, "PUT", "/v1/keys/large", bytes(900_000)).status == 204
    assert len(send_http(server, "GET", "/v1/keys/large").body) == 900_000


@pytest.mark.parametrize("length", ["Content-Length: 4", "Transfer-Encoding: chunked"])
def test_empty_value_is_not_stored_when_the_asgi_server_drops_the_body(server, length):
    """uvicorn with httptools drops the body of a request that offers a protocol upgrade."""
    app = App(server.raft, server.fsm, gateway=server._app.gateway, insecure=True)
    config = uvicorn.Config(app, http="httptools", ws="none", lifespan="off", log_config=None)
    web = uvicorn.Server(config)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=web.run, args=([listening],))
        thread.start()
        try:
            with socket.create_connection(listening.getsockname(), timeout=WAIT_TIMEOUT) as sock:
                sock.sendall(put_head("dropped", "Connection: Upgrade", "Upgrade: h2c", length))
                assert read_response(sock).startswith(b"HTTP/1.1 400 ")
        finally:
            web.should_exit = True
            thread.join()
    assert send_http(server, "GET", "/v1/keys/dropped").status == 404


UVICORN_0_34 = """
app host port uds fd loop http ws ws_max_size ws_max_queue ws_ping_interval ws_ping_timeout ws_per_message_deflate
lifespan env_file log_config log_level access_log use_colors interface reload reload_dirs reload_delay reload_includes
reload_excludes workers proxy_headers server_header date_header forwarded_allow_ips root_path limit_concurrency
limit_max_requests backlog timeout_keep_alive timeout_notify timeout_graceful_shutdown callback_notify ssl_keyfile
ssl_certfile ssl_keyfile_password ssl_version ssl_cert_reqs ssl_ca_certs ssl_ciphers headers factory
h11_max_incomplete_event_size
"""
"""The ``Config`` arguments of the oldest uvicorn that setup.cfg allows, which another package may pin."""


def test_server_uses_only_options_of_the_oldest_supported_uvicorn(server, monkeypatch):
    used_options = set()

    class Config(uvicorn.Config):
        def __init__(self, *arguments, **options):
            used_options.update(options)
            super().__init__(*arguments, **options)

    monkeypatch.setattr(uvicorn, "Config", Config)
    http_server(server._app, None)
    assert used_options
    assert used_options - set(UVICORN_0_34.split()) == set()


# ── concurrency ──


def test_concurrent_status_requests_do_not_make_members_appear_unreachable(servers, server):
    """Members limit concurrent RPCs, and all clients request the member list at once after a membership
    change.
    """

    async def main():
        return await asyncio.gather(*(_describe_members(server._app.gateway) for _ in range(100)))

    for members in asyncio.run(asyncio.wait_for(main(), WAIT_TIMEOUT)):
        assert [one.get("clients") for one in members] == [one.clients for one in servers]
