"""Tests for the requests that proxies and load balancers send, and for sharing a process with uvicorn."""

import asyncio
import hashlib
import logging

import pytest

from pyraft.server import AccessList, App
from pyraft.server.http import protocol
from tests.support.http_clusters import running, send_http
from tests.support.raw_http import exchange


@pytest.fixture(scope="module")
def server(tmp_path_factory, http_path):
    with running(tmp_path_factory.mktemp("server"), 1) as (server,):
        yield server


def call_app(server, method, path, headers=(), /, **scope):
    """Call the ASGI application as another web server would, and return the status."""
    sent = []

    async def receive():
        return {"type": "http.request"}

    async def send(message):
        sent.append(message)

    app = App(server.raft, server.fsm, gateway=server._app.gateway, insecure=True)
    asyncio.run(
        app({"type": "http", "method": method, "path": path, "headers": headers, **scope}, receive, send)
    )
    return sent[0]["status"]


@pytest.mark.parametrize("host", ["", "Host: backend\r\n"])
def test_health_checks_need_no_known_host(server, host):
    for line in ("GET /ready", "HEAD /v1/ready", "OPTIONS /ready", "GET /health", "OPTIONS /v1/health"):
        assert exchange(server, f"{line} HTTP/1.0\r\n{host}\r\n").startswith("HTTP/1.1 200 "), line
    for line in ("GET /status", "GET /metrics", "GET /v1/keys"):
        assert exchange(server, f"{line} HTTP/1.0\r\n{host}\r\n").startswith("HTTP/1.1 421 "), line


def test_busy_member_is_alive_but_not_ready(server, monkeypatch):
    monkeypatch.setattr(protocol, "MAX_CONNECTIONS", 0)
    smuggled = "PUT /v1/keys/smuggled HTTP/1.1\r\nHost: localhost\r\n\r\n"
    response = exchange(server, f"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n{smuggled}")
    assert response.startswith("HTTP/1.1 200 ")
    assert send_http(server, "GET", "/ready").status == 503
    monkeypatch.undo()
    assert send_http(server, "GET", "/v1/keys/smuggled").status == 404


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "localhost", "Origin": "https://localhost:8443"}, 204),
        ({"Host": "[::1]", "Origin": "http://[::1]:8080", "Sec_Fetch_Site": "same-origin"}, 204),
        ({"Host": "localhost", "Origin": "http://localhost:3000", "Sec_Fetch_Site": "same-site"}, 403),
        ({"Host": "localhost", "Origin": "http://elsewhere.example:8080"}, 403),
        ({"Host": "localhost:8080", "Origin": "http://localhost:3000"}, 403),
    ],
)
def test_origin_behind_a_proxy_that_drops_the_port_from_the_host(server, headers, status):
    assert send_http(server, "PUT", "/v1/keys/origin", b"1", **headers).status == status


def test_host_without_a_port_is_exact_on_the_default_port(server):
    headers = [(b"host", b"db.example"), (b"origin", b"http://db.example:3000")]
    assert call_app(server, "PUT", "/v1/keys/origin", headers, server=("127.0.0.1", 80)) == 403


@pytest.mark.parametrize(
    ("root_path", "path", "status"),
    [
        ("/api/store", "/api/store/v1/keys", 200),
        ("/api/store", "/store/v1/keys", 200),
        ("/api/store", "/v1/keys", 200),
        ("/api/store", "/store/", 200),
        ("/v1", "/v1/v1/keys", 200),
        ("/v1", "/v1/keys", 200),
        ("/s", "/status", 200),
        ("/api/store", "/other/v1/keys", 404),
    ],
)
def test_mounted_app_behind_a_proxy_that_strips_a_prefix(server, root_path, path, status):
    assert call_app(server, "GET", path, root_path=root_path) == status


def test_unauthenticated_client_learns_nothing_about_the_cluster(tmp_path):
    rights = AccessList([("ann", "read", hashlib.sha256(b"token").hexdigest())])
    with running(tmp_path, 1, rights=rights) as (server,):
        allowed = send_http(server, "GET", "/v1/members", Authorization="Bearer token")
        assert "pyraft-members" in allowed.headers
        for method, path in (("GET", "/v1/members"), ("PATCH", "/v1/members"), ("GET", "/v1/read/more")):
            headers = send_http(server, method, path).headers
            assert [name for name in headers if name.startswith("pyraft-")] == ["pyraft-receipts"]


def test_server_leaves_the_logging_of_the_host_application_alone(tmp_path, monkeypatch, caplog):
    access, handlers, level_names = logging.getLogger("uvicorn.access"), [caplog.handler], []
    monkeypatch.setattr(access, "handlers", [*handlers])
    monkeypatch.setattr(access, "propagate", True)
    monkeypatch.setattr(logging, "addLevelName", lambda level, name: level_names.append(name))
    monkeypatch.setenv("WEB_CONCURRENCY", "auto")
    with caplog.at_level(logging.INFO, access.name), running(tmp_path, 1) as (server,):
        assert send_http(server, "GET", "/health").status == 200
    assert (access.handlers, access.propagate, level_names) == (handlers, True, [])
    assert [record for record in caplog.records if record.name == access.name] == []
