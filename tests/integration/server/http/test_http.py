"""Tests for the HTTP API: any member accepts any request and reports its outcome."""

import asyncio
import json
import resource
import socket
import subprocess
import threading
from contextlib import suppress
from http.client import HTTPResponse

import pytest
import uvicorn

from pyraft.server import App
from pyraft.server.http import protocol
from pyraft.server.http.routes import _describe_members
from pyraft.server.http.serving import http_server
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import any_follower, running, send_http

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def servers(tmp_path_factory, http_path):
    with running(tmp_path_factory.mktemp("servers")) as servers:
        yield servers


@pytest.fixture
def server(servers):
    """A follower."""
    return any_follower(servers)


def curl(*arguments):
    done = subprocess.run(["curl", "-sS", *arguments], capture_output=True, timeout=WAIT_TIMEOUT, check=True)
    return done.stdout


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


def raw(server, data, read=True):
    host, port = server.clients.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as sock:
        sock.sendall(data)
        return read_response(sock) if read else b""


def read_response(sock):
    """Read a response and return its status line and body, which may arrive long after the headers."""
    with HTTPResponse(sock) as answer:
        answer.begin()
        return b"HTTP/1.1 %d %b\r\n\r\n%b" % (answer.status, answer.reason.encode(), answer.read())


def put_head(key, *headers):
    return "\r\n".join([f"PUT /v1/keys/{key} HTTP/1.1", "Host: localhost", *headers, "", ""]).encode()


def test_oversized_body_is_rejected_before_it_is_received(server, monkeypatch):
    # Neither body ever ends, so a server that waited for it would never respond.
    monkeypatch.setattr("pyraft.server.http.messages._BODY_SECONDS", 3600.0)
    assert b" 413 " in raw(server, put_head("big", f"Content-Length: {1 << 30}"))
    chunk = b"100000\r\n" + bytes(1 << 20) + b"\r\n"
    assert b" 413 " in raw(server, put_head("big", "Transfer-Encoding: chunked") + chunk * 5)
    assert send_http(server, "GET", "/v1/keys/big").status == 404


def test_value_above_the_command_size_limit_is_rejected(server):
    assert send_http(server, "PUT", "/v1/keys/large", bytes(3 << 20)).status == 413
    assert send_http(server, "PUT", "/v1/keys/large", bytes(900_000)).status == 204
    assert len(send_http(server, "GET", "/v1/keys/large").body) == 900_000


def test_truncated_body_changes_nothing(server):
    raw(server, put_head("half", "Content-Length: 10") + b"half", read=False)
    raw(server, put_head("half", "Transfer-Encoding: chunked") + b"4\r\nhalf\r\n", read=False)
    assert send_http(server, "PUT", "/v1/keys/after", b"x").status == 204
    assert send_http(server, "GET", "/v1/keys/half").status == 404


def test_url_may_contain_unescaped_utf8_as_curl_sends_it(server):
    value = "größer".encode()
    head = put_head("größe", f"Content-Length: {len(value)}")
    with socket.create_connection(server.clients.split(":"), WAIT_TIMEOUT) as sock:
        for request in (
            head + value,
            "GET /v1/keys?prefix=größ HTTP/1.1\r\nHost: localhost\r\n\r\n".encode(),
        ):
            sock.sendall(request)
            answer = read_response(sock)
    assert json.loads(answer.partition(b"\r\n\r\n")[2])["keys"][0]["value"] == "größer"
    assert send_http(server, "GET", "/v1/keys/gr%C3%B6%C3%9Fe").body == value


def test_space_in_a_url_is_rejected_with_advice(server):
    assert b'encode it as %20"}' in raw(server, b"GET /v1/keys/a b HTTP/1.1\r\nHost: localhost\r\n\r\n")


def test_malformed_http_and_oversized_headers_are_rejected(server):
    assert b" 400 " in raw(server, b"\x16\x03\x01 nonsense\r\n\r\n")
    assert b" 400 " in raw(server, b"CONNECT localhost:1 HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert b" 400 " in raw(server, put_head("a", "Content-Length: 1", "Content-Length: 2") + b"xx")
    assert b" 431 " in raw(server, put_head("a", "X: " + "y" * 200_000)[:-4])


def test_oversized_trailers_and_chunk_extensions_are_rejected(server):
    """The server would otherwise buffer them without limit."""
    chunk = put_head("a", "Transfer-Encoding: chunked") + b"1\r\nx\r\n"
    assert b" 431 " in raw(server, chunk + b"0\r\n" + b"X: y\r\n" * 60_000)
    assert b" 431 " in raw(server, chunk + b"1;" + b"y" * 400_000)
    assert send_http(server, "GET", "/v1/keys/a").status == 404


@pytest.mark.parametrize(
    "behind", [b"GET /v1/keys/" + b"y" * 400_000, b"nonsense\r\n\r\n"], ids=["endless", "not HTTP"]
)
def test_invalid_data_after_a_complete_request_does_not_reject_it(server, behind):
    """The request is applied, so a 4xx response would mislead the client."""
    ahead = put_head("ahead", "Content-Length: 1") + b"1" + behind
    host, port = server.clients.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as sock:
        answer = b""
        with suppress(ConnectionError):
            sock.sendall(ahead)
            while piece := sock.recv(65536):
                answer += piece
    assert not answer.startswith(b"HTTP/1.1 4")


def test_long_body_does_not_count_toward_the_next_requests_header_limit(server, monkeypatch):
    monkeypatch.setattr(protocol, "_MAX_HEAD_BYTES", 1000)
    size = 5000  # small enough to arrive in one read with its headers and the start of the next request
    ahead = put_head("long", f"Content-Length: {size}") + bytes(size) + b"GET /v1/keys/lo"
    host, port = server.clients.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as sock:
        sock.sendall(ahead)
        assert read_response(sock).startswith(b"HTTP/1.1 204 ")
        sock.sendall(b"ng HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert read_response(sock).startswith(b"HTTP/1.1 200 ")


def test_body_is_kept_when_curl_offers_an_http2_upgrade(server):
    """curl and Java offer an HTTP/2 upgrade on their first request, regardless of its method."""
    address = f"http://{server.clients}/v1/keys/offer"
    assert curl("--http2", "-X", "PUT", "-d", "red", address) == b""
    assert curl("--http2", address) == b"red"


@pytest.mark.parametrize(
    ("length", "body"),
    [("Content-Length: 4", b"blue"), ("Transfer-Encoding: chunked", b"4\r\nblue\r\n0\r\n\r\n")],
    ids=["length", "chunks"],
)
def test_upgrade_request_is_parsed_like_any_other(server, length, body):
    offer = (
        "Connection: keep-alive, Upgrade, HTTP2-Settings",
        "Upgrade: h2c",
        "HTTP2-Settings: AAMAAABkAAQAAP__",
    )
    then = b"GET /v1/keys/offer HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    host, port = server.clients.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        head = put_head("offer", *offer, length)
        for piece in (head[:40], head[40:], body[:2], body[2:] + then):
            sock.sendall(piece)
        answers = b"".join(iter(lambda: sock.recv(65536), b""))
    assert answers.startswith(b"HTTP/1.1 204 ")
    assert answers.endswith(b"\r\n\r\nblue")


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


def test_pipelined_requests_get_responses_in_order(server):
    ahead = put_head("ahead", "Content-Length: 1") + b"1"
    ahead += b"GET /v1/keys/ahead HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    host, port = server.clients.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as sock:
        sock.sendall(ahead)
        answers = b"".join(iter(lambda: sock.recv(65536), b""))
    assert answers.startswith(b"HTTP/1.1 204 ")
    assert answers.endswith(b"\r\n\r\n1")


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


def test_connections_are_rejected_before_file_descriptors_run_out(server, monkeypatch):
    """Without file descriptors, the server could neither accept a connection nor tell the client why."""
    monkeypatch.setattr(resource, "getrlimit", lambda what: (8, 8))
    refused = send_http(server, "GET", "/v1/keys")
    assert (refused.status, refused.headers["connection"]) == (503, "close")
    monkeypatch.undo()
    assert send_http(server, "GET", "/v1/keys").status == 200


def test_concurrent_status_requests_do_not_make_members_appear_unreachable(servers, server):
    """Members limit concurrent RPCs, and all clients request the member list at once after a membership
    change.
    """

    async def main():
        return await asyncio.gather(*(_describe_members(server._app.gateway) for _ in range(100)))

    for members in asyncio.run(asyncio.wait_for(main(), WAIT_TIMEOUT)):
        assert [one.get("clients") for one in members] == [one.clients for one in servers]


def test_client_that_stops_reading_is_disconnected(server, monkeypatch):
    monkeypatch.setattr(protocol, "_STALLED_SECONDS", 0.1)
    send_http(server, "PUT", "/v1/keys/slow", bytes(900_000))
    host, port = server.clients.rsplit(":", 1)
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.settimeout(WAIT_TIMEOUT)
        sock.connect((host, int(port)))
        request = b"GET /v1/keys/slow HTTP/1.1\r\nHost: localhost\r\n\r\n"
        sock.sendall(request * 20)
        with suppress(ConnectionResetError):  # Either outcome shows that the connection was accepted.
            sock.recv(1, socket.MSG_PEEK)
        name = sock.getsockname()
        eventually(
            lambda: name not in {one.client for one in open_connections(server)}, "the connection is closed"
        )


@pytest.mark.parametrize(
    ("request_line", "answer", "late"),
    [("GET /v1/keys", b" 200 ", b"\r\n"), ("PUT /v1/nothing", b" 404 ", b"the body")],
    ids=["an empty line", "a rejected body"],
)
def test_idle_client_is_disconnected_regardless_of_its_last_bytes(
    server, monkeypatch, request_line, answer, late
):
    """The client's machine may vanish without closing the connection, which would then stay open forever."""
    monkeypatch.setattr(server._http.config, "timeout_keep_alive", 0.2)
    host, port = server.clients.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as sock:
        length = len(late) if request_line.startswith("PUT") else 0
        sock.sendall(
            f"{request_line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n".encode()
        )
        assert answer in read_response(sock)
        with suppress(ConnectionError):  # on a slow machine the connection is already closed
            sock.sendall(late)
            while sock.recv(65536):
                pass


def open_connections(server):
    return list(server._http.server_state.connections)


def test_accepted_sockets_disable_nagles_algorithm(server):
    """A body that waits for the ACK of the headers arrives 40 ms late."""
    host, port = server.clients.rsplit(":", 1)
    with socket.create_connection((host, int(port)), WAIT_TIMEOUT) as sock:
        (connection,) = eventually(
            lambda: [one for one in open_connections(server) if one.client == sock.getsockname()],
            "the connection is accepted",
        )
        sock.sendall(b"GET /v1/health HTTP/1.1\r\nHost: localhost\r\n\r\n")
        read_response(sock)  # The server has finished setting up the connection.
        accepted = connection.transport.get_extra_info("socket")
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
