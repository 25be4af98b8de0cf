"""Two transports that talk, for the checks of what every one promises."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from io import RawIOBase
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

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

MakePair = Callable[[], tuple[Transport, Transport]]
_OnSnapshot = Callable[[InstallSnapshotRequest, SnapshotSource], InstallSnapshotResponse | RaftError]
T = TypeVar("T")

_PATIENCE = 10.0
"""Seconds after which something that should have happened counts as never."""
_SHORT = 0.2


class _Handler:
    """The server behind a transport under test: answers by a function, or keeps the request."""

    def __init__(self, answer: Callable[[Request], Response | RaftError | None] | None) -> None:
        self._answer = answer
        self.received: SimpleQueue[IncomingRpc] = SimpleQueue()
        self.on_snapshot: _OnSnapshot = lambda request, source: TransportError("no snapshot expected here")

    def receive(self, rpc: IncomingRpc) -> None:
        answer = None if self._answer is None else self._answer(rpc.request)
        if answer is not None:
            rpc.respond(answer)
        self.received.put(rpc)

    def receive_snapshot(
        self, request: InstallSnapshotRequest, source: SnapshotSource
    ) -> InstallSnapshotResponse | RaftError:
        return self.on_snapshot(request, source)

    def next(self, what: str) -> IncomingRpc:
        try:
            return self.received.get(timeout=_PATIENCE)
        except Empty:
            raise AssertionError(f"{what} never reached the peer's handler") from None


class _Pair:
    """Two transports; ``a`` calls, ``b`` serves."""

    def __init__(self, make_pair: MakePair) -> None:
        self.threads_before = set(threading.enumerate())
        self.a, self.b = make_pair()
        self.threads_made = set(threading.enumerate()) - self.threads_before
        self.peer = Server("b", self.b.local_address)
        self.header = RpcHeader("a", self.a.local_address)
        self.reply_header = RpcHeader("b", self.b.local_address)
        self.sends_snapshots = type(self.a).install_snapshot is not Transport.install_snapshot
        self.sources: list[_Bytes] = []  # what snapshots are read from

    def serve(self, answer: Callable[[Request], Response | RaftError | None] | None) -> _Handler:
        handler = _Handler(answer)
        self.b.serve(handler)
        self.a.serve(_Handler(None))
        return handler

    def vote(self, timeout: float = _PATIENCE, term: int = 7) -> Response:
        return _soon(lambda: self.a.call(self.peer, self.vote_request(term), timeout), timeout)

    def vote_request(self, term: int = 7) -> RequestVoteRequest:
        return RequestVoteRequest(self.header, term, 3, 2)

    def granted(self, term: int = 7) -> RequestVoteResponse:
        return RequestVoteResponse(self.reply_header, term, True)

    def append(self, number: int, entries: Sequence[Log] = ()) -> AppendEntriesRequest:
        return AppendEntriesRequest(self.header, 7, number, 7, entries, 1)

    def appended(self, request: Request) -> AppendEntriesResponse:
        assert isinstance(request, AppendEntriesRequest), f"{request} on the pipeline"
        return AppendEntriesResponse(self.reply_header, 7, request.prev_log_entry, True)

    def threads_left(self) -> list[str]:
        new = set(threading.enumerate()) - self.threads_before
        return sorted(thread.name for thread in new if thread.name != "check-transport")

    def close(self) -> None:
        for source in self.sources:  # a transport that goes on for ever must not do so after the check
            source.end()
        for transport in (self.a, self.b):
            # Whether close() works is a promise of its own; here it only cleans up.
            with suppress(Exception, AssertionError):
                _soon(transport.close)


class _Stream:
    """A pipeline under test, and everything that it has called."""

    def __init__(self, pair: _Pair) -> None:
        self.events: SimpleQueue[AppendEntriesResponse | RaftError] = SimpleQueue()
        self.pipeline: AppendPipeline = _soon(
            lambda: pair.a.pipeline(pair.peer, self.events.put, self.events.put)
        )

    def send(self, request: AppendEntriesRequest) -> None:
        _soon(lambda: self.pipeline.send(request))

    def next(self, what: str) -> AppendEntriesResponse | RaftError:
        try:
            return self.events.get(timeout=_PATIENCE)
        except Empty:
            raise AssertionError(f"{what} never came") from None

    def expect_error(self, when: str) -> None:
        event = self.next(f"on_error {when}")
        assert isinstance(event, RaftError), f"on_reply({event}) {when}: expected on_error"

    def expect_nothing(self, when: str) -> None:
        with suppress(Empty):
            raise AssertionError(f"{self.events.get(timeout=_SHORT)!r} was delivered {when}")


def _soon(function: Callable[[], T], timeout: float = 0.0) -> T:
    """What ``function`` returns or raises; an AssertionError if it does neither in time."""
    outcome: SimpleQueue[Callable[[], T]] = SimpleQueue()

    def run() -> None:
        try:
            result = function()
        except BaseException as error:
            caught = error
            outcome.put(lambda: _raise(caught))
        else:
            outcome.put(lambda: result)

    threading.Thread(target=run, daemon=True, name="check-transport").start()
    try:
        return outcome.get(timeout=timeout + _PATIENCE)()
    except Empty:
        raise AssertionError(f"a call did not return within {timeout + _PATIENCE:g} s") from None


def _raise(error: BaseException) -> Any:
    raise error


def _expect_transport_error(function: Callable[[], object], when: str) -> TransportError:
    try:
        result = _soon(function)
    except TransportError as error:
        return error
    except AssertionError:
        raise
    except BaseException as error:
        raise AssertionError(f"{when}: {error!r} instead of a TransportError") from error
    raise AssertionError(f"{when}: {result!r} instead of a TransportError")


def _eventually(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + _PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"{what}, even after {_PATIENCE:g} s"
        time.sleep(0.002)


def _entries(count: int, size: int = 5) -> list[Log]:
    return [Log(i, 7, LogType.COMMAND, b"x" * size) for i in range(1, count + 1)]


class _Bytes(RawIOBase):
    """``size`` bytes that need no memory, in short reads; raises ``error`` after ``end_at`` of them."""

    def __init__(self, size: int, end_at: int | None = None, error: Exception | None = None) -> None:
        self.position = 0
        self._end = size if end_at is None else end_at
        self._error = error

    def read(self, size: int = -1) -> bytes:
        left = max(self._end - self.position, 0)
        if left == 0 and self._error is not None:
            raise self._error
        data = _pattern(self.position, min(left, size, 70_001))
        self.position += len(data)
        return data

    def end(self) -> None:
        self._error, self._end = OSError("the check is over"), 0


def _pattern(start: int, count: int) -> bytes:
    """Bytes that are different wherever two pieces could be exchanged."""
    first, last = start // 8, (start + count) // 8 + 1
    numbers = b"".join(number.to_bytes(8, "big") for number in range(first, last))
    return numbers[start % 8 : start % 8 + count]
