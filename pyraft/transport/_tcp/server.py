"""The server side of the TCP transport: reads requests and snapshots, and writes responses in order."""

from __future__ import annotations

import logging
import socket
from collections import deque
from contextlib import suppress
from typing import Protocol

from ...errors import RaftError, TransportError
from ...messages import AnyResponse, InstallSnapshotRequest, InstallSnapshotResponse
from ...runtime.threads import Runtime, Signal
from .._snapshot_stream import PATIENCE_SECONDS
from ..base import IncomingRpc, SnapshotSource
from ..network import Admission
from .codec import INSTALL_SNAPSHOT, Call, encode_answer, read_request
from .connection import Connection
from .reader import MalformedError, MessageReader
from .requests import decode_install_snapshot, size_of_snapshot, takes_early_answer
from .values import Fields

_log = logging.getLogger(__name__)


MAX_INBOUND_SNAPSHOTS = 4
_MAX_UNANSWERED = 64
_MAX_UNANSWERED_BYTES = 16 * 1024 * 1024
"""Reading from an inbound connection pauses while this many bytes of its requests await responses."""
_DRAIN_BYTES = 256 * 1024
_LAST_WORDS_SECONDS = 5.0
"""How long to wait for a snapshot sender to close the connection after an early response."""


class _Owner(Protocol):
    """The part of ``TcpTransport`` that inbound connections use."""

    _runtime: Runtime
    _timeout: float
    _inbound: Admission[Inbound]
    _snapshots: Admission[Body]

    def _connection(self, sock: socket.socket) -> Connection: ...
    def _deliver(self, name: str, rpc: IncomingRpc) -> None: ...
    def _deliver_snapshot(
        self, name: str, request: InstallSnapshotRequest, source: SnapshotSource
    ) -> InstallSnapshotResponse | RaftError: ...


class _Pending:
    """An inbound request, and its response once the handler has provided it."""

    __slots__ = ("_inbound", "answer", "call", "size_bytes")

    def __init__(self, inbound: Inbound, call: Call, size_bytes: int) -> None:
        self._inbound = inbound
        self.call = call
        self.size_bytes = size_bytes
        self.answer: AnyResponse | RaftError | None = None

    def respond(self, answer: AnyResponse | RaftError) -> None:
        if self.answer is None:
            self.answer = answer
            self._inbound.flush()


class Inbound:
    """A connection accepted from a peer."""

    def __init__(self, transport: _Owner, sock: socket.socket, name: str) -> None:
        self.name = name
        self.connection = transport._connection(sock)
        self._transport = transport
        self._reader = MessageReader(self._fill)
        self._lock = transport._runtime.lock()
        self._line: deque[_Pending] = deque()
        self._line_bytes = 0
        self._room: Signal | None = None
        self._ended = False

    def run(self) -> None:
        """Serve requests until the connection closes. Runs on a dedicated thread."""
        try:
            if not self._is_welcome():
                return
            while self._reader.begin():
                call, fields = read_request(self._reader)
                self._transport._inbound.name(self, self.name)
                if call is INSTALL_SNAPSHOT:
                    if not self._take_snapshot(fields):
                        return
                else:
                    self._hand_over(call, fields)
                    self._wait_for_room()
        except MalformedError as error:
            if not self._ended:
                _log.warning("closed a connection from=%s: %s", self.name, error)
        except OSError:
            pass  # The peer has disconnected.
        except Exception:
            _log.exception("failed to serve a connection from=%s", self.name)
        finally:
            self.end()
            self.connection.close()
            self._transport._inbound.drop(self)

    def _is_welcome(self) -> bool:
        """Perform the TLS handshake, if TLS is enabled, and return whether the connection is accepted."""
        try:
            self.connection.handshake(self._transport._runtime.now() + self._transport._timeout)
        except OSError as error:
            if not self._ended:
                _log.warning("rejected a connection from=%s: %s", self.name, error)
            return False
        return True

    def end(self) -> None:
        self._ended = True
        self.connection.abort()
        with self._lock:
            if self._room is not None:
                self._room.set()

    def fail(self, error: RaftError) -> None:
        self.end()

    def is_ended(self) -> bool:
        return self._ended

    def flush(self) -> None:
        """Send the responses that are ready, in request order, up to the first request without a response."""
        with self._lock:
            while self._line:
                pending = self._line[0]
                if pending.answer is None:
                    break
                self._line.popleft()
                self._line_bytes -= pending.size_bytes
                self.connection.put(encode_answer(pending.call, pending.answer))
            if self._room is not None and not self._is_full():
                self._room.set()

    def _fill(self, in_message: bool) -> bytes:
        while True:
            try:
                return self.connection.receive(self._transport._timeout)
            except TimeoutError as error:
                if in_message:
                    raise MalformedError(f"incomplete message: {error}") from error

    def _enqueue(self, call: Call, size_bytes: int) -> _Pending:
        pending = _Pending(self, call, size_bytes)
        with self._lock:
            self._line.append(pending)
            self._line_bytes += size_bytes
        return pending

    def _hand_over(self, call: Call, fields: Fields) -> None:
        """Decode a request and pass it to the handler, which responds asynchronously."""
        size_bytes = self._reader.message_bytes
        pending = self._enqueue(call, size_bytes)
        try:
            request = call.decode_request(fields)
        except TransportError as error:
            pending.respond(TransportError(f"invalid {call.name} request: {error}"))
            return
        self._transport._deliver(call.name, IncomingRpc(request, pending.respond, size_bytes, self.is_ended))

    def _wait_for_room(self) -> None:
        if not self._is_full():
            return
        with self._lock:
            if not self._is_full() or self._ended:
                return
            room = self._room = self._transport._runtime.signal()
        room.wait()
        self._room = None

    def _is_full(self) -> bool:
        return len(self._line) >= _MAX_UNANSWERED or self._line_bytes >= _MAX_UNANSWERED_BYTES

    def _take_snapshot(self, fields: Fields) -> bool:
        """Pass the snapshot that follows to the handler, and return whether the connection can be reused."""
        body = Body(self.connection, self._reader, size_of_snapshot(fields))
        pending = self._enqueue(INSTALL_SNAPSHOT, 0)
        try:
            answer = self._receive_snapshot(fields, body)
        finally:
            self._transport._snapshots.drop(body)
        if not takes_early_answer(fields):
            body.drain()  # This sender reads the response only after it has sent all data.
        if body.broken:
            return False
        pending.respond(answer)
        if body.left:
            body.drain(_LAST_WORDS_SECONDS)
        return not body.left

    def _receive_snapshot(self, fields: Fields, body: Body) -> InstallSnapshotResponse | RaftError:
        try:
            request = decode_install_snapshot(fields)
            if not self._transport._snapshots.admit(body):
                return TransportError(f"too many inbound snapshots (limit: {MAX_INBOUND_SNAPSHOTS})")
            self._transport._snapshots.name(body, request.header.id)
        except RaftError as error:
            return error
        return self._transport._deliver_snapshot(INSTALL_SNAPSHOT.name, request, body)


class Body:
    """A ``SnapshotSource`` for the unframed snapshot data that follows an InstallSnapshot request."""

    def __init__(self, connection: Connection, reader: MessageReader, size: int) -> None:
        self.left = size
        self.broken = False
        self._connection = connection
        self._reader = reader
        self._size = size
        self._why = ""

    def read(self, max_bytes: int) -> bytes:
        """See ``SnapshotSource.read``."""
        if max_bytes < 1:
            raise ValueError(f"max_bytes must be at least 1, got {max_bytes}")
        return self._read(max_bytes, PATIENCE_SECONDS)

    def _read(self, max_bytes: int, patience: float) -> bytes:
        if self.left == 0:
            return b""
        wanted = min(max_bytes, self.left, _DRAIN_BYTES)
        try:
            data = b"" if self.broken else self._reader.raw(wanted)
            if not data and not self.broken:
                data = self._connection.receive(patience, wanted)
            reason = "" if data else "short read"
        except OSError as error:
            data, reason = b"", str(error)
        if not data:
            self.broken = True
            self._why = self._why or reason
            raise TransportError(
                f"snapshot stream failed after {self._size - self.left} of {self._size} bytes: {self._why}"
            )
        self.left -= len(data)
        return data

    def drain(self, patience: float = PATIENCE_SECONDS) -> None:
        """Read and discard the remaining data, so that the sender can finish writing."""
        with suppress(TransportError):
            while self._read(_DRAIN_BYTES, patience):
                pass

    def end(self) -> None:
        self.fail(TransportError("too many inbound snapshots"))

    def fail(self, error: RaftError) -> None:
        self._why = str(error)
        self._connection.abort()
