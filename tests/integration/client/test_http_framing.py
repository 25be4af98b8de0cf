"""The client's HTTP/1.1 framing, against a server that sends scripted bytes."""

import os
import resource
import socket
import threading
from contextlib import closing, contextmanager, suppress

import pytest

from pyraft.client.http.connection import Connection, FramingError
from pyraft.client.http.transport import Endpoint, HttpRequest, SocketTransport
from pyraft.errors import NotDeliveredError, TransportError
from pyraft.runtime import ThreadRuntime
from tests.support.clusters import EXPIRING_TIMEOUT, eventually

WAIT = 10.0
GET = HttpRequest("GET", "/")
OK = b"HTTP/1.1 200 OK\r\n"
HELLO = OK + b"Content-Length: 5\r\n\r\nhello"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


class Pieces:
    """A socket that receives ``data`` in pieces of a fixed size, and then the end of the stream."""

    def __init__(self, data, size):
        self._pieces = (data[start : start + size] for start in range(0, len(data), size))

    def settimeout(self, seconds):
        pass

    def recv(self, size):
        return next(self._pieces, b"")


def parse(data, size):
    connection = Connection(Pieces(data, size), lambda: 0.0)
    connection.deadline = 1.0
    status, _ = connection.read_head("GET")
    return status, connection.read_body(1000), connection.will_close


@contextmanager
def serving(respond):
    """Yield a transport, its endpoint and the accepted sockets. ``respond(sock)`` handles each receive."""
    accepted = []

    def serve():
        with suppress(OSError):
            while True:
                sock, _ = listener.accept()
                accepted.append(sock)
                with sock, suppress(OSError):
                    while sock.recv(65536):
                        respond(sock)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        endpoint = Endpoint(*listener.getsockname())
        with closing(SocketTransport(ThreadRuntime())) as transport:
            yield transport, endpoint, accepted
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
    thread.join(WAIT)


@pytest.mark.parametrize("size", [1, 2, 7, 65536])
@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (HELLO, (200, b"hello", False)),
        (CHUNKED + b"2;a=b\r\nhe\r\nA\r\nllo, world\r\n0\r\nX: y\r\n\r\n", (200, b"hello, world", False)),
        (
            b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Hints\r\nLink: x\r\n\r\n" + HELLO,
            (200, b"hello", False),
        ),
        (b"HTTP/1.1 204\r\nContent-Length: 5\r\n\r\n", (204, b"", False)),
        (OK + b"CONNECTION:Close\r\ncontent-length: 0\r\n\r\n", (200, b"", True)),
        (OK + b"Content-Length: 2\r\nContent-Length: 2\r\n\r\nhi", (200, b"hi", False)),
        (
            OK + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
            (200, b"hi", True),
        ),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nhi", (200, b"hi", True)),
        (b"HTTP/1.0 503 Unavailable\nA: b\n c\n\nno server", (503, b"no server", True)),
    ],
)
def test_responses_are_parsed_however_they_are_split(data, expected, size):
    assert parse(data, size) == expected


@pytest.mark.parametrize("size", [3, 65536])
@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"\x00\x00\x06\x04\x00\x00", "does not speak HTTP"),
        (b"HTTP/1.1 2000 OK\r\n\r\n", "does not speak HTTP"),
        (OK + b"Content-Le", "closed before the end"),
        (HELLO[:-2], "closed 2 bytes before the end"),
        (CHUNKED + b"5\r\nhe", "closed before the end"),
        (CHUNKED + b"5\r\nhello\r\n", "closed before the end"),
        (CHUNKED + b"-5\r\n", "invalid size"),
        (CHUNKED + b"2\r\nhello\r\n0\r\n\r\n", "longer than its declared size"),
        (CHUNKED + b"1\r\nx\r\n" * 1001, "exceeds 1000 bytes"),
        (CHUNKED + b"0\r\n" + b"a: b\r\n" * 100, "trailer fields"),
        (OK + b"Content-Length: 99999999999\r\n\r\nx", "exceeds 1000 bytes"),
        (OK + b"\r\n" + b"x" * 1001, "exceeds 1000 bytes"),
        (OK + b"Content-Length: -1\r\n\r\n", "invalid content length"),
        (OK + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nhi", "invalid content length"),
        (OK + b"Transfer-Encoding: gzip\r\n\r\n", "unsupported transfer coding"),
        (OK + b"no colon\r\n\r\n", "malformed header"),
        (OK + b"a: b\r\n" * 11_000 + b"\r\n", "headers of the response exceed"),
        (b"HTTP/1.1 100 Continue\r\n\r\n" * 100, "interim responses"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_malformed_and_oversized_responses_are_rejected(data, message, size):
    with pytest.raises(FramingError, match=message):
        parse(data, size)


@pytest.mark.parametrize(
    ("response", "connections"),
    [(HELLO, 1), (OK + b"Connection: close\r\n" + HELLO[len(OK) :], 3), (HELLO + OK + b"\r\nstray", 3)],
    ids=["keep-alive", "close", "surplus response"],
)
def test_a_connection_is_reused_only_after_a_clean_exchange(response, connections):
    with serving(lambda sock: sock.sendall(response)) as (transport, endpoint, accepted):
        assert [transport.request(endpoint, GET, WAIT).body for _ in range(3)] == [b"hello"] * 3
        assert len(accepted) == connections


def test_a_connection_that_the_server_closed_while_idle_is_replaced():
    with serving(lambda sock: sock.sendall(HELLO)) as (transport, endpoint, accepted):
        transport.request(endpoint, GET, WAIT)
        accepted[0].shutdown(socket.SHUT_RDWR)
        assert transport.request(endpoint, GET, WAIT).body == b"hello"


def test_a_closed_connection_is_detected_with_a_descriptor_above_the_limit_of_select():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 4096), limits[1]))
    near, far = socket.socketpair()
    try:
        with near, far, socket.socket(fileno=os.dup2(near.fileno(), 4000)) as high:
            connection = Connection(high, lambda: 0.0)
            assert not connection.is_stale()
            far.close()
            assert connection.is_stale()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_a_response_that_trickles_in_cannot_extend_the_deadline():
    def trickle(sock):
        sock.sendall(OK + b"\r\n")
        while not threading.Event().wait(0.01):
            sock.sendall(b"x")

    with (
        serving(trickle) as (transport, endpoint, _),
        pytest.raises(TransportError, match="timed out") as info,
    ):
        transport.request(endpoint, GET, EXPIRING_TIMEOUT)
    assert not isinstance(info.value, NotDeliveredError)


def test_a_request_waits_for_its_entire_timeout():
    now = ThreadRuntime().now
    with serving(lambda sock: None) as (transport, endpoint, _):
        started = now()
        with pytest.raises(TransportError, match="timed out"):
            transport.request(endpoint, GET, 0.2)
        assert now() - started >= 0.2


def test_an_oversized_response_leaves_the_outcome_unknown():
    assert GET.max_response_bytes == 64 << 20
    with serving(lambda sock: sock.sendall(HELLO)) as (transport, endpoint, _):
        with pytest.raises(TransportError, match="exceeds 4 bytes") as info:
            transport.request(endpoint, HttpRequest("GET", "/", max_response_bytes=4), WAIT)
        assert not isinstance(info.value, NotDeliveredError)


@pytest.mark.parametrize(
    "invalid",
    [
        HttpRequest("GET", "/a b"),
        HttpRequest("GET", "/\r\nx: y"),
        HttpRequest("GET /\n", "/"),
        HttpRequest("GET", "/", headers={"a": "secret\r\nx: y"}),
        HttpRequest("GET", "/", headers={"a": "secret\n"}),
        HttpRequest("GET", "/", headers={"a": "secret\u2028"}),
        HttpRequest("GET", "/", headers={"a: b\r\nx": "y"}),
    ],
)
def test_a_request_that_could_inject_a_header_is_not_sent(invalid):
    received = []
    with serving(received.append) as (transport, endpoint, _):
        with pytest.raises(NotDeliveredError, match="invalid character") as info:
            transport.request(endpoint, invalid, WAIT)
        assert "secret" not in str(info.value)
    assert not received


@pytest.mark.parametrize("step", ["read_head", "read_body"])
def test_an_interrupted_request_does_not_leave_its_response_to_the_next_one(monkeypatch, step):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    late = OK + b"Content-Length: 4\r\n\r\n"
    early = late if step == "read_body" else b""
    responses = [early, (late + b"late").removeprefix(early)]

    def respond(sock):
        sock.sendall(responses.pop(0) if sock is accepted[0] else HELLO)

    with serving(respond) as (transport, endpoint, accepted):
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(Connection, step, interrupt)
            transport.request(endpoint, GET, WAIT)
        eventually(lambda: len(responses) == 1, "the server has received the first request")
        assert transport.request(endpoint, GET, WAIT).body == b"hello"
