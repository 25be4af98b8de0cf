"""Tests that the HTTP API either honors every parameter, condition and body, or rejects the request."""

import hashlib
import socket
from base64 import b64encode
from contextlib import contextmanager

import pytest

from pyraft.server.http.routes import _ROUTES
from pyraft.store import commands
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running, send_http

KEY = "/v1/keys/counter"
ROUTES = [
    (method, "/v1/" + resource.replace("//", "/7/") + "7" * resource.endswith("/"))
    for resource, methods in _ROUTES.items()
    for method in methods
]


@pytest.fixture(scope="module")
def server(tmp_path_factory, http_path):
    with running(tmp_path_factory.mktemp("server"), 1) as (server,):
        yield server


@pytest.fixture
def revision(server):
    """The revision of KEY, which holds 1."""
    return send_http(server, "PUT", KEY, b"1").revision


def test_every_route_rejects_unknown_parameters_and_conditions(server):
    for method, path in ROUTES:
        response = send_http(server, method, f"{path}?timeout=5&receipt={'a' * 16}&recurse")
        assert (response.status, "'recurse'" in response.json["error"]) == (400, True), (method, path)
        assert send_http(server, method, f"{path}?timeout=soon").status == 400, (method, path)
        if method == "POST" or not path.startswith("/v1/keys/"):
            response = send_http(server, method, path, If_Match='"1"')
            assert (response.status, "If-Match" in response.json["error"]) == (400, True), (method, path)


@pytest.mark.parametrize(
    ("method", "query", "body", "headers", "advice"),
    [
        ("PUT", "expect=0", b"2", {}, "If-Match"),
        ("PUT", "prevExist=false", b"2", {}, "If-Match"),
        ("PUT", "expire=5", b"2", {}, "accepts ttl"),
        ("PUT", "ttl=5&ttl=60", b"2", {}, "more than one value"),
        ("PUT", "receipt=short", b"2", {}, "hexadecimal"),
        ("PUT", "add=1", b"2", {}, "'add'"),
        ("PUT", "", b"2", {"Content_Range": "bytes 0-0/9"}, "Content-Range"),
        ("PUT", "", b"2", {"Content_Encoding": "gzip"}, "compression"),
        ("PUT", "", b"2", {"If_Unmodified_Since": "Sat, 01 Jan 2000 00:00:00 GMT"}, "ETag"),
        ("PUT", "", b"2", {"If_Match": '"1" "2"'}, "list of ETags"),
        ("PUT", "", b"2", {"If_Match": ""}, "list of ETags"),
        ("PUT", "", b"2", {"Content_Digest": "crc32c=:AAAAAA==:"}, "sha-256"),
        ("PUT", "", b"2", {"Content_MD5": "not base64"}, "base64"),
        ("PUT", "_=1", b"2", {}, "'_'"),
        ("DELETE", "cas=9", None, {}, "If-Match"),
        ("DELETE", "ttl=5", None, {}, "'ttl'"),
        ("DELETE", "", b"prevValue=9", {}, "no request body"),
        ("POST", "by=5", None, {}, "accepts add"),
        ("POST", "add=1&max_age=5", None, {}, "'max_age'"),
        ("POST", "add=1", b"ttl=5", {}, "no body"),
        ("POST", "add=1", None, {"If_None_Match": "*"}, "conditional"),
        ("POST", "add=1", None, {"Idempotency_Key": "a"}, "session"),
        ("POST", "", None, {"X_HTTP_Method_Override": "DELETE"}, "intended method"),
        ("GET", "maxage=5", None, {}, "did you mean 'max_age'"),
    ],
)
def test_unsupported_option_leaves_the_key_unchanged(server, revision, method, query, body, headers, advice):
    response = send_http(server, method, f"{KEY}?{query}", body, **headers)
    assert response.status == 400
    assert advice in response.json["error"]
    assert send_http(server, "GET", KEY).revision == revision


@pytest.mark.parametrize(
    ("header", "template", "algorithm"),
    [
        ("Content_MD5", "{}", "md5"),
        ("Digest", "UNIXsum=30637, SHA-256={}", "sha256"),
        ("Content_Digest", "sha-256=:{}:", "sha256"),
        ("Repr_Digest", "sha-512=:{}:", "sha512"),
    ],
)
def test_body_must_match_its_checksum(server, revision, header, template, algorithm):
    value = b"7" * 300_000  # Arrives in several chunks.
    headers = {header: template.format(b64encode(hashlib.new(algorithm, value).digest()).decode())}
    backup = send_http(server, "GET", "/v1/backup").body
    for path, body in ((KEY, value[1:]), (KEY, b""), ("/v1/backup", backup)):
        response = send_http(server, "PUT", path, body, **headers)
        assert (response.status, "does not match" in response.json["error"]) == (400, True)
    assert send_http(server, "GET", KEY).revision == revision
    assert send_http(server, "PUT", KEY, value, **headers).status == 204
    assert send_http(server, "GET", KEY).body == value


@pytest.mark.usefixtures("revision")
def test_dashboard_links_and_cache_busters_are_accepted(server):
    assert send_http(server, "GET", "/?utm_source=chat").status == 200
    assert send_http(server, "GET", f"{KEY}?_=1700000000").body == b"1"


@pytest.mark.parametrize("path", ["/ready", "/v1/ready", "/health", "/v1/health"])
def test_health_checks_reveal_nothing_about_the_cluster(server, path):
    response = send_http(server, "GET", path, Host="other.example")
    assert (response.status, [name for name in response.headers if name.startswith("pyraft")]) == (200, [])


def test_alone_is_a_boolean(server):
    assert "members" in send_http(server, "GET", "/v1/status?alone=false").json
    assert "headline" not in send_http(server, "GET", "/v1/status?alone").json
    assert send_http(server, "GET", "/v1/status?alone=perhaps").status == 400


@pytest.mark.usefixtures("specific_timeouts")
def test_watch_with_a_timeout_fails_without_a_leader(tmp_path):
    with running(tmp_path, 2) as (first, second):
        second.stop()
        assert send_http(first, "GET", "/v1/watch?timeout=0.05").status == 503


@pytest.mark.parametrize(
    ("headers", "read_status", "write_status"),
    [
        ({"If_Match": "*"}, 200, 204),
        ({"If_Match": "{}"}, 200, 204),
        ({"If_Match": '"1", "{}"'}, 200, 204),
        ({"If_Match": '"a,b",, "{}"'}, 200, 204),
        ({"If_Match": '"1", "2"'}, 412, 412),
        ({"If_Match": '"other"'}, 412, 412),
        ({"If_Match": 'W/"{}"'}, 412, 412),
        ({"If_None_Match": "*"}, 304, 412),
        ({"If_None_Match": 'W/"{}"'}, 304, 412),
        ({"If_None_Match": '"1", "{}"'}, 304, 412),
        ({"If_None_Match": '"1"'}, 200, 204),
        ({"If_Match": "*", "If_None_Match": '"1"'}, 200, 204),
        ({"If_Match": '"{}"', "If_None_Match": "*"}, 304, 412),
    ],
)
@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_conditions_follow_rfc_9110(server, revision, method, headers, read_status, write_status):
    headers = {name: value.format(revision) for name, value in headers.items()}
    assert send_http(server, "GET", KEY, **headers).status == read_status
    assert send_http(server, method, KEY, b"2" if method == "PUT" else None, **headers).status == write_status
    assert (send_http(server, "GET", KEY).body == b"1") == (write_status == 412)


def test_if_match_star_does_not_create_a_key(server):
    response = send_http(server, "PUT", "/v1/keys/missing", b"1", If_Match="*")
    assert (response.status, response.json["found"]) == (412, {"missing": 0})


def test_condition_on_several_lines_is_one_list(server, revision):
    host, port = server.clients.split(":")
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as sock:
        conditions = f'If-None-Match: "{revision}"\r\nIf-None-Match: "1"'
        sock.sendall(f"DELETE {KEY} HTTP/1.0\r\nHost: localhost\r\n{conditions}\r\n\r\n".encode())
        assert sock.recv(4096).startswith(b"HTTP/1.1 412 ")


@contextmanager
def overtaken_by(server, command):
    """Apply ``command`` between the next request's read and its write."""
    gateway = server._app.gateway
    with pytest.MonkeyPatch.context() as patch:

        def apply(*arguments):
            patch.undo()
            server.raft.apply(command)
            return gateway.apply(*arguments)

        patch.setattr(gateway, "apply", apply)
        yield


@pytest.mark.usefixtures("revision")
def test_if_match_star_is_evaluated_again_after_a_concurrent_write(server):
    with overtaken_by(server, commands.write({"counter": b"5"})):
        assert send_http(server, "PUT", KEY, b"2", If_Match="*").status == 204
    assert send_http(server, "GET", KEY).body == b"2"
    with overtaken_by(server, commands.write(deletes=["counter"])):
        assert send_http(server, "PUT", KEY, b"3", If_Match="*").status == 412
    assert send_http(server, "GET", KEY).status == 404
