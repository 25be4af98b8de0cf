"""Only the server's own rules decide about the Host header, whichever version of uvicorn is installed."""

import socket

import pytest

from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running

pytestmark = pytest.mark.quick


def status_of(server, path, *hosts):
    host, port = server.clients.rsplit(":", 1)
    head = f"GET {path} HTTP/1.1\r\n" + "".join(f"Host: {each}\r\n" for each in hosts)
    with socket.create_connection((host, int(port)), WAIT_TIMEOUT) as sock, sock.makefile("rb") as lines:
        sock.sendall(head.encode() + b"\r\n")
        return int(lines.readline().split()[1])


def test_a_health_check_needs_no_host_and_other_routes_need_a_known_one(tmp_path):
    with running(tmp_path, 1) as (server,):
        assert status_of(server, "/health") == 200
        assert status_of(server, "/v1/status", "localhost", "localhost") == 200
        assert status_of(server, "/v1/status") == 421
        assert status_of(server, "/v1/status", "other.example") == 421
