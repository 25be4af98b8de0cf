"""How the open calls of a ``Frontend`` end at a stop and at a revocation."""

import asyncio
import threading
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from http.client import HTTPResponse, IncompleteRead

import pytest
from fastapi import FastAPI, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import Response, StreamingResponse
from websockets.exceptions import ConnectionClosed

from pyraft.server import Frontend, frontend
from pyraft.server.http import calls, runner
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.frontends import serving
from tests.support.raw_http import connect
from tests.support.tokens import line, reload_often, replace_text  # noqa: F401

CHUNKED = "Transfer-Encoding: chunked"


@pytest.fixture(autouse=True)
def short_times(monkeypatch):
    monkeypatch.setattr(frontend, "_POLL_GRACE", 0.0)
    monkeypatch.setattr(calls, "_REVIEW_SECONDS", 0.02)
    monkeypatch.setattr(runner, "_UNWIND_SECONDS", WAIT_TIMEOUT)


class Site:
    """An app whose routes wait until ``release`` is set. ``events`` has what they have done."""

    def __init__(self):
        self.events, self.release, self.sockets = [], threading.Event(), []
        self.app = app = FastAPI(lifespan=self._lifespan)
        app.api_route("/wait", methods=["GET", "POST"])(self._wait)
        app.api_route("/stream", methods=["GET", "POST"])(self._stream)
        app.get("/large")(lambda: Response(bytes(8_000_000)))
        app.post("/upload")(self._upload)
        app.websocket("/chat")(self._chat)
        app.websocket("/feed")(self._feed)
        app.websocket("/duplex")(self._duplex)

    @asynccontextmanager
    async def _lifespan(self, app):
        yield
        self.events.append("shutdown")

    async def _hold(self):
        self.events.append("waiting")
        try:
            while not self.release.is_set():
                await asyncio.sleep(0.01)
        except asyncio.CancelledError:
            self.events.append("canceled")
            raise

    async def _wait(self, request: Request):
        await request.body()
        disconnect = asyncio.create_task(request.receive())  # Django listens like this during every view.
        try:
            await self._hold()
        finally:
            disconnect.cancel()
        return Response("done")

    async def _stream(self, kind: str = "plain", length: str = "", size: int = 1):
        async def pieces():
            for _ in range(size):
                yield "first " * size
            await self._hold()
            yield "last"

        response = StreamingResponse(pieces(), headers={"content-length": length} if length else {})
        response.raw_headers.append((b"Content-Type", f"text/{kind}".encode()))  # as Django writes it
        return response

    async def _upload(self, request: Request):
        async for piece in request.stream():
            self.events.append(piece)
            if piece == b"slow":
                await self._hold()
        return Response("done")

    async def _chat(self, socket: WebSocket):
        await socket.accept()
        self.sockets.append(socket)
        try:
            async for text in socket.iter_text():
                self.events.append(text)
                if text == "slow":
                    await self._hold()
                for each in self.sockets:
                    await each.send_text(text)
        finally:
            self.sockets.remove(socket)
        await self._hold()
        self.events.append("cleaned up")

    async def _feed(self, socket: WebSocket):
        await socket.accept()
        await self._hold()

    async def _duplex(self, socket: WebSocket):
        async def send_forever():
            with suppress(WebSocketDisconnect):
                while True:
                    await socket.send_text("tick")
                    await asyncio.sleep(0.01)

        await socket.accept()
        await asyncio.gather(socket.receive(), send_forever())
        self.events.append("returned")

    def wait_for(self, event, count=1):
        eventually(lambda: self.events.count(event) >= count, f"{event!r} has happened {count} times")


@pytest.fixture
def site():
    return Site()


@pytest.fixture
def serve(member, lists, site):
    with ExitStack() as stack:

        def serve(**options):
            served = stack.enter_context(serving(Frontend(member(False), site.app, **lists), **options))
            stack.callback(site.release.set)
            return served

        yield serve


@pytest.fixture
def revoke(tmp_path):
    def revoke(served, right=None):
        """Take the token of ``shop`` away, or lower its right, and give ``viewer`` the right to write."""
        replace_text(tmp_path / "callers", line("viewer", "write") + (line("shop", right) if right else ""))
        eventually(lambda: served.send("PUT /none", "shop").status_code in (401, 403), "the token is revoked")

    return revoke


@contextmanager
def request(served, start, *headers, body="", caller="shop"):
    lines = f"{start} HTTP/1.1", "Host: localhost", f"Authorization: Bearer {caller}", *headers, "", body
    with connect(served, receive_buffer=4096) as sock:
        sock.sendall("\r\n".join(lines).encode())
        yield sock


def outcome(sock):
    """Return the body of a complete response with the status 200, or else the status or "broken"."""
    with HTTPResponse(sock) as response:
        try:
            response.begin()
            return response.read().decode() if response.status == 200 else response.status
        except IncompleteRead, ConnectionError:
            return "broken"


def close_code(socket):
    with pytest.raises(ConnectionClosed) as closed:
        while True:
            socket.recv(WAIT_TIMEOUT)
    return closed.value.rcvd.code


CALLS = {
    # A request, and its outcomes at a stop, at a stop that runs out of grace, and at a revocation.
    "long poll": (["GET /wait"], "", 503, 503, 401),
    "events": (["GET /stream?kind=event-stream"], "", "first ", "first ", "first "),
    "events of a write": (["POST /stream?kind=event-stream"], "", "first ", "first ", "first "),
    "endless download": (["GET /stream"], "", "first last", "broken", "broken"),
    "download": (["GET /stream?length=10"], "", "first last", "first last", "first last"),
    "write": (["POST /wait"], "", "done", "done", "done"),
    "write in chunks": (["POST /wait", CHUNKED], "1\r\na\r\n0\r\n\r\n", "done", "done", "done"),
}


@pytest.mark.quick
@pytest.mark.parametrize("cause", ["stop", "end of grace", "revocation"])
def test_only_calls_that_may_never_end_are_ended(serve, site, revoke, cause):
    served = serve(grace=0) if cause == "end of grace" else serve()
    column = ["stop", "end of grace", "revocation"].index(cause)
    expected = {name: outcomes[column] for name, (_, _, *outcomes) in CALLS.items()}
    with ExitStack() as stack:
        socks = {
            name: stack.enter_context(request(served, *head, body=body))
            for name, (head, body, *_) in CALLS.items()
        }
        site.wait_for("waiting", len(CALLS))
        revoke(served) if cause == "revocation" else served.stop()
        site.wait_for("canceled", sum(each not in ("done", "first last") for each in expected.values()))
        assert "shutdown" not in site.events
        site.release.set()
        assert {name: outcome(sock) for name, sock in socks.items()} == expected
    served.stop()
    site.wait_for("shutdown")


@pytest.mark.quick
def test_a_lowered_right_ends_a_call_and_other_callers_keep_theirs(serve, site, revoke):
    served = serve()
    with request(served, "GET /wait") as lowered, request(served, "GET /wait", caller="viewer") as raised:
        site.wait_for("waiting", 2)
        revoke(served, "read")
        assert outcome(lowered) == 403
        site.release.set()
        assert outcome(raised) == "done"


@pytest.mark.parametrize("cause", ["end of grace", "revocation"])
def test_an_endless_upload_ends_whether_it_is_idle_or_busy(serve, site, revoke, cause):
    served = serve(grace=0)
    with (
        request(served, "POST /upload", CHUNKED, body="4\r\nidle\r\n") as idle,
        request(served, "POST /upload", CHUNKED, body="4\r\nslow\r\n") as busy,
    ):
        site.wait_for(b"idle")
        site.wait_for("waiting")
        busy.sendall(b"4\r\nlate\r\n")
        revoke(served) if cause == "revocation" else served.stop()
        status = 401 if cause == "revocation" else 503
        assert outcome(idle) == status
        site.release.set()
        assert outcome(busy) == status
    assert b"late" not in site.events


def test_a_revoked_websocket_writes_no_more_and_harms_no_broadcast(
    serve, site, revoke, tmp_path, monkeypatch
):
    monkeypatch.setattr(calls, "_NOTICE_SECONDS", WAIT_TIMEOUT)
    served = serve()
    replace_text(tmp_path / "callers", line("shop", "write") + line("viewer", "write"))
    eventually(lambda: served.send("PUT /none", "viewer").status_code == 404)
    with served.connect("shop", path="/chat") as revoked, served.connect("viewer", path="/chat") as other:
        revoked.send("slow")
        revoked.send("queued")
        site.wait_for("waiting")
        revoke(served)
        assert close_code(revoked) == 1008
        other.send("hello")
        assert other.recv(WAIT_TIMEOUT) == "hello"
        site.release.set()
        site.wait_for("cleaned up")
    assert "queued" not in site.events


@pytest.mark.parametrize(("cause", "code"), [("stop", 1012), ("revocation", 1008)])
def test_only_a_handler_that_misses_the_end_of_its_websocket_is_canceled(
    serve, site, revoke, monkeypatch, cause, code
):
    monkeypatch.setattr(calls, "_NOTICE_SECONDS", 1.0)
    served = serve()
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(served.connect("shop", path=f"/{path}"))
            for path in ("chat", "duplex", "feed")
        ]
        site.wait_for("waiting")
        revoke(served) if cause == "revocation" else served.stop()
        assert [*map(close_code, sockets)] == [code] * 3
    site.wait_for("returned")
    site.wait_for("canceled")
    site.release.set()
    site.wait_for("cleaned up")
    assert site.events.count("canceled") == 1


def test_an_event_stream_whose_caller_does_not_read_holds_up_no_stop(serve, site, monkeypatch):
    monkeypatch.setattr(calls, "_NOTICE_SECONDS", 0.05)
    monkeypatch.setattr("pyraft.server.http.stalls._STALLED_SECONDS", 3600.0)
    served = serve()
    with request(served, "GET /stream?kind=event-stream&size=10000"):
        eventually(lambda: any(each.write_pause for each in [*served.runner.server_state.connections]))
        served.stop()
        site.wait_for("shutdown")


def test_a_canceled_stop_still_ends_the_lifespan(serve, site):
    served = serve()
    with request(served, "POST /wait") as write:
        site.wait_for("waiting")
        served.stop()
        eventually(lambda: not served.is_open(), "the port is closed")
        served.cancel()
        served.ended.result(WAIT_TIMEOUT)
        assert outcome(write) == "broken"
    assert site.events == ["waiting", "canceled", "shutdown"]


def test_a_stream_with_a_request_behind_it_learns_that_its_caller_has_gone(serve, site):
    served = serve()
    with request(served, "GET /stream?size=10000", body="GET /none HTTP/1.1\r\nHost: localhost\r\n\r\n"):
        eventually(lambda: any(each.write_pause for each in [*served.runner.server_state.connections]))
    eventually(lambda: not served.runner.server_state.tasks, "the stream has ended")


def test_a_large_body_counts_as_sent_only_once_it_has_been_read(serve):
    """The timeout of an idle connection would otherwise start, and cut off a slow reader."""
    served = serve()
    with request(served, "GET /large") as download:
        connections = served.runner.server_state.connections
        (own,) = eventually(lambda: [each for each in [*connections] if each.write_pause])
        assert not own.cycle.response_complete
        assert own.transport.get_write_buffer_size() < 1_000_000
        assert len(outcome(download)) == 8_000_000
