"""Raft over TCP, the side that calls: idle connections, pipelines, and snapshots on their way out.

Where the server behind a name is: name servers are asked on threads that nobody waits for.
"""

from __future__ import annotations

import logging
import socket
from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError, Future, InvalidStateError
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Protocol

from ..._addresses import split_address
from ...configuration import Server
from ...errors import ConfigError, RaftError, TransportError
from ...messages import AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotResponse
from ...runtime.threads import Runtime
from .._snapshot_stream import CHUNKS_AHEAD, DEAD_SECONDS, SnapshotSender
from ..base import AppendPipeline, PossibleProtocolMismatchError
from .codec import APPEND_ENTRIES, INSTALL_SNAPSHOT, Call, encode_request, read_answer
from .connection import Connection
from .reader import MessageReader

_log = logging.getLogger(__name__)


FOR_EVER = 1e6
_HUNG_UP_OFTEN = 2
_STRANGER_SECONDS = 10.0
"""So long a server that hung up on calls of pyraft's own, that often in a row, is not asked again."""


class _Owner(Protocol):
    """The part of ``TcpTransport`` that outbound connections use."""

    _runtime: Runtime
    _timeout: float
    _max_pool: int

    def bytes_of(
        self, request: AppendEntriesRequest, encode: Callable[[AppendEntriesRequest], bytes]
    ) -> bytes: ...
    def _connection(self, *, peer_host: str, timeout: float) -> Connection: ...
    def _submit(self, job: Callable[[], None]) -> None: ...
    def _why_closed(self, otherwise: str = ...) -> str: ...


class HungUpError(PossibleProtocolMismatchError):
    """The peer closed the connection where an answer should have come."""


class NotConnectedError(Exception):
    """There is no connection to the peer, because of ``why``."""

    def __init__(self, why: OSError) -> None:
        super().__init__(str(why))
        self.why = why


class _Client:
    """A connection to a peer, and what is read from it."""

    def __init__(self, runtime: Runtime, connection: Connection) -> None:
        self.connection = connection
        self.reader = MessageReader(self._fill)
        self._runtime = runtime
        self._deadline = 0.0

    def exchange(self, call: Call, data: bytes, deadline: float) -> Any:
        self._deadline = deadline
        try:
            self.connection.send(data, deadline)
            is_there = self.reader.begin()
        except BlockingIOError as error:
            raise TimeoutError("it takes no bytes") from error
        except (ConnectionResetError, BrokenPipeError, ConnectionAbortedError) as error:
            raise HungUpError(f"the connection broke ({error})") from error
        if not is_there:
            raise HungUpError("it closed the connection")
        return read_answer(self.reader, call)

    def _fill(self, in_message: bool) -> bytes:
        left = self._deadline - self._runtime.now()
        if left <= 0:
            raise TimeoutError("no answer in time")
        return self.connection.receive(left)


class Pool:
    """The connections to one address: those in use, and those that wait for the next call."""

    def __init__(self, transport: _Owner, address: str) -> None:
        self._transport = transport
        self._runtime = transport._runtime
        self._address = address
        self._lookup = HostLookup(self._runtime, address)
        self._lock = self._runtime.lock()
        self._closed = False
        self.used_at = 0.0
        self._used: set[Connection] = set()
        self._idle: list[_Client] = []
        self._hung_up = [0, 0]  # on calls that every pyraft server knows, and on newer ones
        self._stranger_until = [0.0, 0.0]

    @property
    def is_in_use(self) -> bool:
        return bool(self._used)

    def is_stranger_to(self, call: Call) -> bool:
        """Whether it does not know ``call``, as far as we know, and it is too soon to ask again."""
        now = self._runtime.now()
        return any(
            self._hung_up[kind] >= _HUNG_UP_OFTEN and now < self._stranger_until[kind]
            for kind in range(1 + call.is_newer)
        )

    def hung_up_on(self, call: Call) -> None:
        """The peer does not seem to know ``call``; once may be chance, for it may just have ended."""
        if call.is_ours:
            self._hung_up[call.is_newer] += 1
            self._stranger_until[call.is_newer] = self._runtime.now() + _STRANGER_SECONDS

    def knows(self, call: Call) -> None:
        """It is a pyraft server, one that has ``call``."""
        self._hung_up[call.is_newer] = 0

    def may_have_changed(self) -> None:
        """It may be another server than before."""
        self._hung_up = [0, 0]

    def take(self, deadline: float, anew: bool = False) -> _Client:
        """A connection for one call.

        Raises:
            OSError: none can be made; TimeoutError: not by ``deadline``.
        """
        while not anew:
            with self._lock:
                if not self._idle:
                    break
                client = self._idle.pop()
                self._used.add(client.connection)
            if client.connection.is_quiet:
                return client
            self.give_back(client, False)
            self.may_have_changed()  # it closed the connection, as if it had started again
        connection = self.new()
        try:
            self.connect(connection, deadline)
        except BaseException:
            self.drop(connection)
            raise
        return _Client(self._runtime, connection)

    def give_back(self, client: _Client, is_whole: bool) -> None:
        """It is free; it is kept for another call if one answer has come, and nothing else (``is_whole``)."""
        with self._lock:
            self._used.discard(client.connection)
            keep = is_whole and not self._closed and len(self._idle) < self._transport._max_pool
            if keep:
                self._idle.append(client)
        if not keep:
            client.connection.close()

    def new(self, timeout: float = 0.0) -> Connection:
        """A connection that is not made yet, and that ``close`` breaks; ``timeout``: of ``_connection``."""
        transport = self._transport
        host = self._address.rpartition(":")[0].removeprefix("[").removesuffix("]")
        connection = transport._connection(peer_host=host, timeout=timeout)
        with self._lock:
            if self._closed:
                raise ConnectionAbortedError("its connections were closed meanwhile")
            self._used.add(connection)
        return connection

    def connect(self, connection: Connection, deadline: float) -> None:
        connection.connect(self._lookup.find(deadline), deadline)
        connection.handshake(deadline)

    def drop(self, connection: Connection) -> None:
        with self._lock:
            self._used.discard(connection)
        connection.close()

    def close(self) -> None:
        """Fail what is going on, and free the rest."""
        with self._lock:
            self._closed = True
            used, idle = list(self._used), self._idle
            self._idle = []
        self._lookup.close()
        for connection in used:
            connection.abort()
        for client in idle:
            client.connection.close()

    def join(self, timeout: float) -> None:
        """Nothing to wait for: its threads are the transport's workers."""


class TcpPipeline(AppendPipeline):
    def __init__(
        self,
        transport: _Owner,
        pool: Pool,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> None:
        self._transport = transport
        self._runtime = transport._runtime
        self._pool = pool
        self._what = f"pipeline to {peer.id} at {peer.address}"
        self._on_reply = on_reply
        self._on_error = on_error
        self._lock = self._runtime.lock()
        self._ended = False
        self._closed = False
        self._waiting: list[bytes] | None = []  # until there is a connection
        self._sent_at: deque[float] = deque()
        self._heard_at = self._runtime.now()
        try:
            self._connection = pool.new()
        except OSError as error:
            raise TransportError(f"{self._what}: {transport._why_closed(str(error))}") from error

    def send(self, request: AppendEntriesRequest) -> None:
        if self._ended or self._closed:
            raise TransportError(f"{self._what}: it is {'closed' if self._closed else 'broken'}")
        data = self._transport.bytes_of(request, encode_request)
        self._sent_at.append(self._runtime.now())
        if self._waiting is not None:
            with self._lock:
                if self._waiting is not None:
                    self._waiting.append(data)
                    return
        self._connection.put(data)

    def close(self) -> None:
        self._closed = True
        self._connection.abort()

    def run(self) -> None:
        """Connect, then read the answers."""
        transport = self._transport
        try:
            self._pool.connect(self._connection, self._runtime.now() + transport._timeout)
            self._open()
            reason = self._read()
        except OSError as error:
            reason = f"it cannot be reached ({error})"
        except TransportError as error:
            reason = f"the answer is {error}"
        except Exception as error:
            _log.exception("%s: the receiver of its answers failed", self._what)
            reason = f"the receiver of its answers failed: {error!r}"
        self._ended = True
        self._pool.drop(self._connection)
        if not self._closed:
            self._on_error(TransportError(f"{self._what}: {transport._why_closed(reason)}"))

    def _open(self) -> None:
        with self._lock:
            for data in self._waiting or ():
                self._connection.put(data)
            self._waiting = None  # last: what is sent from now on must not overtake these

    def _read(self) -> str:
        """Hand over one answer after the other; return why there are no more."""
        reader = MessageReader(self._fill)
        while reader.begin():
            answer = read_answer(reader, APPEND_ENTRIES)
            if isinstance(answer, str):
                return f"it answered: {answer}"
            if not self._sent_at:
                return "an answer that nobody asked for"
            self._sent_at.popleft()
            self._heard_at = self._runtime.now()
            if self._closed:
                break
            self._on_reply(answer)
        return "the other side ended it"

    def _fill(self, in_message: bool) -> bytes:
        timeout = self._transport._timeout
        while True:
            try:
                return self._connection.receive(timeout / 4)
            except TimeoutError:
                since = max(self._sent_at[0], self._heard_at) if self._sent_at else self._runtime.now()
                if in_message or self._runtime.now() - since > timeout:
                    raise TimeoutError(f"no answer within {timeout:g} s") from None


class Upload:
    """A snapshot on its way to a peer: one thread writes it, another waits for the answer."""

    def __init__(
        self, transport: _Owner, pool: Pool, first: bytes, sender: SnapshotSender, timeout: float
    ) -> None:
        self._transport = transport
        self._pool = pool
        self._first = first
        self._sender = sender
        self._timeout = timeout
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()
        self._sign_due_since: float | None = None
        try:
            self._connection = pool.new(timeout)  # longer than for a call: a disk may stall there
        except OSError as error:
            raise TransportError(f"{sender.what}: {transport._why_closed(str(error))}") from error

    def run(self) -> InstallSnapshotResponse:
        try:
            return self._sender.run(self._outbox.put, partial(self._outbox.put, None))
        finally:
            self._connection.abort()
            self._outbox.put(None)

    def look(self) -> None:
        """Find out if the connection is dead.  Several times a second, by the thread that runs."""
        silent, now = self._connection.unanswered(), self._transport._runtime.now()
        if silent is None:
            self._sign_due_since = None
            return
        if self._sign_due_since is None:
            self._sign_due_since = now  # the silence before was that of two who had nothing to say
        if min(silent, now - self._sign_due_since) >= DEAD_SECONDS:
            self._fail(f"nothing came from the peer's machine for {DEAD_SECONDS:g} s: the connection is dead")

    def write(self) -> None:
        """Connect, then write what run() reads."""
        try:
            now = self._transport._runtime.now()
            self._pool.connect(self._connection, now + min(self._timeout, self._transport._timeout))
            self._connection.send(self._first)
            self._transport._submit(self._read)
        except (OSError, RaftError) as error:
            self._fail(f"it cannot be reached ({error})")
            self._pool.drop(self._connection)
            return
        for _ in range(CHUNKS_AHEAD):
            self._sender.make_room()
        # What breaks the connection is told by the other thread, after the answer if there is one.
        with suppress(OSError):
            for data in iter(self._outbox.get, None):
                self._connection.send(data)
                self._sender.make_room()

    def _read(self) -> None:
        reader = MessageReader(lambda _: self._connection.receive(FOR_EVER))
        try:
            if not reader.begin():
                self._fail("the other side ended it")
                return
            answer = read_answer(reader, INSTALL_SNAPSHOT)
            if isinstance(answer, str):
                self._fail(f"it answered: {answer}")
            else:
                self._sender.finish(answer)
        except OSError as error:
            self._fail(f"the connection broke ({error})")
        except TransportError as error:
            self._fail(f"the answer is {error}")
        finally:
            self._pool.drop(self._connection)

    def _fail(self, reason: str) -> None:
        self._sender.fail(self._transport._why_closed(reason))


class HostLookup:
    """Looks up one address, once at a time for all who want to connect.

    A name server may take minutes, and asking it cannot be interrupted.
    """

    def __init__(self, runtime: Runtime, address: str) -> None:
        self._runtime = runtime
        self._address = address
        self._lock = runtime.lock()
        self._closed = False
        self._under_way: Future[list[Any]] | None = None

    def find(self, deadline: float) -> list[Any]:
        """What getaddrinfo says.

        Raises:
            OSError: there is no such host, or it was closed; TimeoutError: no answer by ``deadline``.
        """
        try:
            host, port = split_address(self._address, "address")
        except ConfigError as error:
            raise OSError(str(error)) from error
        with suppress(socket.gaierror, ValueError):
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        answer = self._ask(host, port)
        try:
            return answer.result(max(deadline - self._runtime.now(), 0.0))
        except CancelledError as error:
            raise ConnectionAbortedError("closed") from error
        except TimeoutError as error:
            raise TimeoutError(f"no name server has said yet where {host!r} is") from error
        except ValueError as error:  # no name that could be asked for
            raise OSError(f"{host!r} is no host: {error}") from error

    def close(self) -> None:
        """Wake whoever waits for an answer; what is under way ends by itself."""
        with self._lock:
            self._closed = True
            answer = self._under_way
        if answer is not None:
            answer.cancel()

    def _ask(self, host: str, port: int) -> Future[list[Any]]:
        with self._lock:
            if self._closed:
                raise ConnectionAbortedError("closed")
            if self._under_way is None:
                answer: Future[list[Any]] = Future()
                try:
                    self._runtime.spawn(f"pyraft-lookup-{host}", partial(self._look_up, answer, host, port))
                except RuntimeError as error:  # the system has no thread left
                    raise OSError(str(error)) from error
                self._under_way = answer
            return self._under_way

    def _look_up(self, answer: Future[list[Any]], host: str, port: int) -> None:
        try:
            finish = partial(answer.set_result, socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except Exception as error:
            finish = partial(answer.set_exception, error)
        with self._lock:
            self._under_way = None
        with suppress(InvalidStateError):  # closed meanwhile
            finish()
