"""A pair of connected transports and other fixtures for ``check_transport``.

The transport under test may hang, so its calls run on background threads with a time limit. ``_Pair`` also builds
the messages: ``granted`` and ``appended`` are the responses to ``vote_request`` and ``append``. Term 7 is arbitrary.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from io import RawIOBase
from queue import Empty, Queue
from traceback import walk_stack
from types import TracebackType
from typing import Any

from ... import messages
from ...configuration import Server
from ...errors import RaftError, TransportError
from ...log import Log, LogType
from ...messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    RequestVoteRequest,
    RequestVoteResponse,
    Response,
    RpcHeader,
)
from ...transport.base import AppendPipeline, IncomingRpc, SnapshotSource, Transport
from .fields import samples

MakePair = Callable[[], tuple[Transport, Transport]]
_OnSnapshot = Callable[[InstallSnapshotRequest, SnapshotSource], InstallSnapshotResponse | RaftError]

_EVENT_TIMEOUT = 10.0
"""Seconds to wait for an expected event before the check fails."""
_SHORT_TIMEOUT = 0.2  # Seconds, for a wait that is expected to expire.


class _Handler:
    """The RPC handler behind a transport under test.

    It records every request, and responds immediately if the given function returns a response.
    """

    def __init__(self, respond: Callable[[Request], Response | RaftError | None] | None) -> None:
        self.respond = respond
        self.received: Queue[IncomingRpc] = Queue()
        self.on_snapshot: _OnSnapshot = lambda request, source: TransportError("unexpected snapshot")

    def receive(self, rpc: IncomingRpc) -> None:
        response = None if self.respond is None else self.respond(rpc.request)
        if response is not None:
            rpc.respond(response)
        self.received.put(rpc)

    def receive_snapshot(
        self, request: InstallSnapshotRequest, source: SnapshotSource
    ) -> InstallSnapshotResponse | RaftError:
        return self.on_snapshot(request, source)

    def next(self, description: str) -> IncomingRpc:
        try:
            return self.received.get(timeout=_EVENT_TIMEOUT)
        except Empty:
            raise AssertionError(f"{description} never reached the peer's handler") from None


class _Pair:
    """Two transports under test: ``a`` sends requests and ``b`` serves them."""

    def __init__(self, make_pair: MakePair) -> None:
        self.threads_before = set(threading.enumerate())
        self.a, self.b = make_pair()
        self.threads_made = set(threading.enumerate()) - self.threads_before
        self.peer = Server("b", self.b.local_address)
        self.header = RpcHeader("a", self.a.local_address)
        self.reply_header = RpcHeader("b", self.b.local_address)
        self.sends_snapshots = type(self.a).install_snapshot is not Transport.install_snapshot
        self.sources: list[_PatternSource] = []  # The sources of the snapshots sent so far.

    def serve(self, respond: Callable[[Request], Response | RaftError | None] | None) -> _Handler:
        handler = _Handler(respond)
        self.b.serve(handler)
        self.a.serve(_Handler(None))
        return handler

    def exchanges(self, requests: list[Any]) -> Iterator[tuple[Any, Any]]:
        """Pair ``requests`` of one class with sample responses and headers, using each at least once."""
        responses = samples(
            getattr(messages, type(requests[0]).__name__.removesuffix("Request") + "Response")
        )
        headers = [samples(RpcHeader, h.id, id=h.id, addr=h.addr) for h in (self.header, self.reply_header)]
        columns = (requests, responses, *headers)
        for row in range(max(map(len, columns))):
            request, response, header, reply_header = (column[row % len(column)] for column in columns)
            yield replace(request, header=header), replace(response, header=reply_header)

    def call(self, request: Request) -> Response:
        return _call_with_timeout(lambda: self.a.call(self.peer, request, _EVENT_TIMEOUT))

    def vote(self, timeout: float = _EVENT_TIMEOUT, term: int = 7) -> Response:
        return _call_with_timeout(lambda: self.a.call(self.peer, self.vote_request(term), timeout), timeout)

    def vote_request(self, term: int = 7) -> RequestVoteRequest:
        return RequestVoteRequest(self.header, term, 3, 2)

    def granted(self, term: int = 7) -> RequestVoteResponse:
        return RequestVoteResponse(self.reply_header, term, True)

    def append(self, number: int, entries: Sequence[Log] = ()) -> AppendEntriesRequest:
        return AppendEntriesRequest(self.header, 7, number, 7, entries, 1)

    def appended(self, request: Request) -> AppendEntriesResponse:
        assert isinstance(request, AppendEntriesRequest), f"unexpected request on the pipeline: {request}"
        return AppendEntriesResponse(self.reply_header, 7, request.prev_log_entry, True)

    def threads_left(self) -> list[str]:
        new = set(threading.enumerate()) - self.threads_before
        # BytesTransport.close need not interrupt a request.
        return sorted(
            t.name for t in new if not t.name.startswith(("check-transport", "pyraft-bytes-request"))
        )

    def close(self, timeout: float) -> float:
        for source in self.sources:  # Stop any transport that would otherwise keep sending after the check.
            source.end()
        return _close_all((self.a, self.b), timeout)


def _close_all(transports: Sequence[Transport], timeout: float) -> float:
    """Close ``transports``, and return the timeout for the next ones, which is short once close() has hung."""
    for transport in transports:
        call = _BackgroundCall(transport.close)
        with suppress(Exception):  # This is only cleanup. Separate contracts check close().
            call.result(timeout)
        timeout = _SHORT_TIMEOUT if call.timed_out else timeout
    return timeout


class _RecordedPipeline:
    """A pipeline under test, with a queue of the responses and errors passed to its callbacks."""

    def __init__(self, pair: _Pair) -> None:
        self.events: Queue[AppendEntriesResponse | RaftError] = Queue()
        self.pipeline: AppendPipeline = _call_with_timeout(
            lambda: pair.a.pipeline(pair.peer, self.events.put, self.events.put)
        )

    def send(self, request: AppendEntriesRequest) -> None:
        _call_with_timeout(lambda: self.pipeline.send(request))

    def next(self, description: str) -> AppendEntriesResponse | RaftError:
        try:
            return self.events.get(timeout=_EVENT_TIMEOUT)
        except Empty:
            raise AssertionError(f"timed out waiting for {description}") from None

    def expect_error(self, when: str) -> None:
        event = self.next(f"on_error {when}")
        assert isinstance(event, RaftError), f"expected on_error {when}, got on_response({event})"

    def expect_nothing(self, when: str) -> None:
        with suppress(Empty):
            raise AssertionError(
                f"{self.events.get(timeout=_SHORT_TIMEOUT)!r} was unexpectedly delivered {when}"
            )


class _BackgroundCall[T]:
    def __init__(self, function: Callable[[], T]) -> None:
        self._done: Queue[tuple[T] | BaseException] = Queue()
        self.timed_out = False
        self._thread = threading.Thread(
            target=self._run, args=(function,), daemon=True, name="check-transport"
        )
        self._thread.start()

    def _run(self, function: Callable[[], T]) -> None:
        try:
            self._done.put((function(),))
        except BaseException as error:
            self._done.put(error)

    def result(self, timeout: float | None = None) -> T:
        timeout = timeout or _EVENT_TIMEOUT
        for _ in range(10):  # A pause of the process uses up only one of these waits.
            with suppress(Empty):
                outcome = self._done.get(timeout=timeout / 10)
                break
        else:
            self.timed_out = True
            error = AssertionError(f"a call did not return within {timeout:g} s")
            raise error.with_traceback(self._traceback()) from None
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome[0]

    def _traceback(self) -> TracebackType | None:
        """Return the thread's stack as a traceback, so that a hang is reported like an exception at that place."""
        traceback, innermost = None, sys._current_frames().get(self._thread.ident or 0)
        for frame, line in walk_stack(innermost) if innermost else ():
            if frame.f_code is self._run.__code__:
                break
            traceback = TracebackType(traceback, frame, frame.f_lasti, line or frame.f_code.co_firstlineno)
        return traceback


def _call_with_timeout[T](function: Callable[[], T], timeout: float = 0.0) -> T:
    """Call ``function`` on another thread and return its result. Raise AssertionError if it hangs."""
    return _BackgroundCall(function).result(timeout + _EVENT_TIMEOUT)


def _expect_transport_error(function: Callable[[], object], when: str) -> TransportError:
    try:
        result = _call_with_timeout(function)
    except TransportError as error:
        return error
    except AssertionError as error:
        error.args = (f"{when}: {error}",)
        raise
    except BaseException as error:
        raise AssertionError(f"{when}: expected a TransportError, got {error!r}") from error
    raise AssertionError(f"{when}: expected a TransportError, but the call returned {result!r}")


def _eventually(condition: Callable[[], bool], message: str) -> None:
    deadline = time.monotonic() + _EVENT_TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"{message} (waited {_EVENT_TIMEOUT:g} s)"
        time.sleep(0.002)


def _entries(count: int, size: int = 5) -> list[Log]:
    return [Log(i, 7, LogType.COMMAND, b"x" * size) for i in range(1, count + 1)]


class _PatternSource(RawIOBase):
    """A stream of ``size`` generated bytes that returns short reads.

    If ``end_at`` is given, the stream stops at that offset and raises ``error``, if there is one.
    """

    def __init__(self, size: int, end_at: int | None = None, error: Exception | None = None) -> None:
        self.position = 0
        self._end = size if end_at is None else end_at
        self._error = error

    def read(self, size: int = -1) -> bytes:
        remaining = max(self._end - self.position, 0)
        if remaining == 0 and self._error is not None:
            raise self._error
        data = _pattern(self.position, min(remaining, size, 70_001))
        self.position += len(data)
        return data

    def end(self) -> None:
        self._error, self._end = OSError("the check has finished"), 0


def _pattern(start: int, count: int) -> bytes:
    """Return ``count`` bytes at offset ``start`` of a non-repeating pattern that reveals reordering."""
    first, last = start // 8, (start + count) // 8 + 1
    numbers = b"".join(number.to_bytes(8, "big") for number in range(first, last))
    return numbers[start % 8 : start % 8 + count]
