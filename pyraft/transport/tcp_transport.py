"""Raft over TCP, byte for byte as hashicorp/raft's NetworkTransport does it (msgpack_wire.py).

A connection carries one request after the other, answered in order; a call has one of its own
for as long as it takes, so that nothing queues behind anything.  Idle ones are kept for the next.

Threads: one accepts; each inbound connection has one, which reads requests and hands them to the
handler; whoever answers writes the answer.  Calls are made on the caller's thread; a pipeline has
one thread, which reads its answers.  A second one writes where a connection takes nothing at once.
"""

from __future__ import annotations

import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, BinaryIO

from .._addresses import split_address
from ..configuration import Server
from ..errors import ConfigError, NotDeliveredError, RaftError, TransportError, UnsupportedProtocolError
from ..messages import (
    AppendEntriesResponse,
    AskRequest,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    RequestVoteRequest,
    Response,
)
from ..runtime.process import refuse_patched_sockets
from ..runtime.threads import Signal, Task
from ._snapshot_stream import SnapshotSender
from ._tcp.client import FOR_EVER, HungUpError, NotConnectedError, Pool, TcpPipeline, Upload
from ._tcp.codec import Call, call_of, encode_request
from ._tcp.connection import Connection, TlsConnection, listen
from ._tcp.requests import encode_install_snapshot
from ._tcp.server import MAX_INBOUND_SNAPSHOTS, Body, Inbound
from .base import AppendPipeline, RpcHandler
from .network import CLOSE_SECONDS, Admission, NetworkTransport, check_advertised
from .tls import Certificates, Tls, contexts

_log = logging.getLogger(__name__)

_MAX_INBOUND = 512
_MAX_WORKERS = 2048
_ACCEPT_AGAIN_SECONDS = 0.05


class TcpTransport(NetworkTransport["Pool"]):
    """Serves and calls other servers over TCP."""

    def __init__(
        self,
        bind: str,
        advertise: str | None = None,
        tls: Tls | None = None,
        *,
        max_pool: int = 3,
        timeout: float = 10.0,
    ) -> None:
        """Take the address ``bind``; requests are accepted from ``serve`` on.

        Args:
            bind: ``host:port``; port 0 = any free one.
            advertise: under which address others reach this server, if not ``bind``.
            tls: None = plain text.  For a Go server it is a StreamLayer of crypto/tls.
            max_pool: so many idle connections are kept for each peer.
            timeout: seconds after which a connection is given up: one on which half a message
                has come, one that takes no bytes, a pipeline whose next answer does not come.

        Raises:
            TransportError: the address cannot be bound.
            ConfigError: ``bind`` or ``advertise`` is no address that others could use, a number
                makes no sense, or ``tls`` cannot be used.
        """
        refuse_patched_sockets()
        advertised = check_advertised(bind, advertise)
        self.listens_there = advertised == bind
        if type(max_pool) is not int or max_pool < 0:
            raise ConfigError(f"max_pool={max_pool!r}: use a number of connections, 0 or more")
        if type(timeout) not in (int, float) or not 0 < timeout < FOR_EVER:
            raise ConfigError(f"timeout={timeout!r}: use a number of seconds above 0")
        super().__init__(f"pyraft-tcp-{bind}", _MAX_WORKERS)
        self._certificates = None if tls is None else Certificates(self._runtime, tls)
        self._contexts = None if tls is None else (tls, contexts(tls))
        self._max_pool = max_pool
        self._timeout = float(timeout)
        self._inbound: Admission[Inbound] = Admission(self._runtime, _MAX_INBOUND)
        self._snapshots: Admission[Body] = Admission(self._runtime, MAX_INBOUND_SNAPSHOTS)
        self._accepting: Task | None = None
        self._over: Signal = self._runtime.signal()
        self._listener = listen(*split_address(bind, "bind"))
        host, _, port = advertised.rpartition(":")
        self._address = f"{host}:{self._listener.getsockname()[1]}" if int(port) == 0 else advertised

    def serve(self, handler: RpcHandler) -> None:
        super().serve(handler)
        with self._lock:
            if self._closed:
                raise TransportError(self._why_closed())
            self._accepting = self._runtime.spawn(f"pyraft-tcp-{self._address}-accept", self._accept)

    def call(self, peer: Server, request: Request, timeout: float) -> Response:
        call = call_of(request)
        what = f"{call.name} to {peer.id} at {peer.address}"
        data = encode_request(request)
        deadline = self._runtime.now() + timeout
        pool = self._connect(peer)
        if call.is_ours and pool.is_stranger_to(call):
            raise UnsupportedProtocolError(
                f"{what}: that server does not know this call, as it showed before"
            )
        try:
            try:
                response = self._exchange(pool, call, data, deadline)
            except HungUpError:
                if not call.may_be_unknown:
                    raise
                # So a Go server takes a call that it does not know; or it has just ended, or
                # closed an old connection: then this will be another error, or none.
                if isinstance(request, AskRequest) and request.data:
                    raise self._lost(pool, call, request, deadline) from None
                response = self._exchange(pool, call, data, deadline, anew=True)
        except NotConnectedError as error:
            late = isinstance(error.why, TimeoutError)
            reason = f"no answer within {timeout:g} s" if late else f"it cannot be reached ({error.why})"
            raise NotDeliveredError(f"{what}: {self._why_closed(reason)}") from error.why
        except TimeoutError as error:
            raise TransportError(f"{what}: no answer within {timeout:g} s") from error
        except HungUpError as error:
            if call.may_be_unknown and not self._closed and self._answers(pool, call, request, deadline):
                pool.hung_up_on(call)
                raise UnsupportedProtocolError(f"{what}: that server does not know this call") from error
            raise TransportError(f"{what}: {self._why_closed(str(error))}") from error
        except OSError as error:
            raise TransportError(f"{what}: {self._why_closed(f'it cannot be reached ({error})')}") from error
        except TransportError as error:
            raise TransportError(f"{what}: {self._why_closed(f'the answer is {error}')}") from error
        if call.is_ours:
            pool.knows(call)
        if isinstance(response, str):
            raise TransportError(f"{what}: it answered: {response}")
        answer: Response = response
        return answer

    def _lost(self, pool: Pool, call: Call, question: AskRequest, deadline: float) -> TransportError:
        """The error of a question on which the connection broke: it must not be asked twice.

        Raises:
            HungUpError: the peer does so on any question, so it does not know them.
        """
        with suppress(NotConnectedError, OSError, TransportError):
            self._exchange(
                pool, call, encode_request(AskRequest(question.header, question.to)), deadline, anew=True
            )
        return TransportError("lost: the connection broke, and the question may have been heard")

    def _answers(self, pool: Pool, call: Call, request: Request, deadline: float) -> bool:
        """Whether a server is there that does not know ``call``: a proxy before a dead one hangs up on all.

        Nothing changes by it: a vote in term 0 is of no use to anybody.
        """
        if not call.is_ours:  # who asks for pre-votes finds that out
            return True
        vote = RequestVoteRequest(request.header, 0, 0, 0)
        try:
            client = pool.take(deadline, anew=True)
            try:
                client.exchange(call_of(vote), encode_request(vote), deadline)
            finally:
                pool.give_back(client, False)
        except (HungUpError, OSError, TransportError):
            return False
        return True

    def _exchange(self, pool: Pool, call: Call, data: bytes, deadline: float, anew: bool = False) -> Any:
        """Send ``data`` and return the answer: a response, or the text of an error.

        Raises:
            NotConnectedError: nothing was sent.
            HungUpError: the peer closed the connection instead.
            TimeoutError, OSError: no answer in time; the connection broke.
            TransportError: the answer is none.
        """
        try:
            client = pool.take(deadline, anew)
        except OSError as error:
            raise NotConnectedError(error) from error
        is_whole = False
        try:
            answer = client.exchange(call, data, deadline)
            is_whole = not client.reader.has_more
            return answer
        finally:
            pool.give_back(client, is_whole)

    def pipeline(
        self,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> AppendPipeline:
        """See the interface.  Take no lock in ``on_reply`` that is held somewhere around ``close``."""
        stream = TcpPipeline(self, self._connect(peer), peer, on_reply, on_error)
        self._submit(stream.run)
        return stream

    def install_snapshot(
        self,
        peer: Server,
        request: InstallSnapshotRequest,
        source: BinaryIO,
        timeout: float,
        is_over: Callable[[], bool],
    ) -> InstallSnapshotResponse:
        what = f"snapshot to {peer.id} at {peer.address}"
        first = encode_install_snapshot(request, takes_early_answer=True)
        upload: Upload | None = None

        def is_over_or_dead() -> bool:
            assert upload is not None
            upload.look()
            return is_over()

        sender = SnapshotSender(self._runtime, what, request, source, timeout, is_over_or_dead)
        upload = Upload(self, self._connect(peer), first, sender, timeout)
        self._submit(upload.write)
        return upload.run()

    def _stop(self, served: bool) -> None:
        self._over.set()
        self._stop_accepting()
        for inbound in self._inbound:
            inbound.end()

    def _stop_accepting(self) -> None:
        if self._accepting is not None:
            try:
                self._listener.shutdown(socket.SHUT_RDWR)
            except OSError:  # not everywhere does that wake who accepts
                with suppress(OSError):
                    socket.create_connection(self._listener.getsockname()[:2], 1.0).close()
            self._accepting.join(CLOSE_SECONDS)
        self._listener.close()

    def _connection(
        self, sock: socket.socket | None = None, peer_host: str = "", timeout: float = 0.0
    ) -> Connection:
        """One that was accepted, or one to be made with the server on ``peer_host``.

        Args:
            timeout: seconds without progress after which sending fails, if more than the transport's.

        Raises:
            OSError: it is gone already; or no certificate could be for that host.
        """
        timeout = max(timeout, self._timeout)
        if self._certificates is None:
            return Connection(self._runtime, self._workers.submit, timeout, sock)
        context = self._present_contexts()[1 if sock is None else 0]
        try:
            return TlsConnection(self._runtime, self._workers.submit, timeout, context, peer_host, sock)
        except ValueError as error:
            raise OSError(f"{peer_host!r} is no host for a certificate: {error}") from error

    def _present_contexts(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        """To accept connections, and to make them, with the certificates that are in force now."""
        assert self._certificates is not None and self._contexts is not None
        tls, made = self._contexts
        current = self._certificates.current()
        if current is not tls:
            made = contexts(current)
            self._contexts = current, made
        return made

    def problems(self) -> Sequence[str]:
        return () if self._certificates is None else self._certificates.problems()

    def _new_connections(self, address: str) -> Pool:
        return Pool(self, address)

    def _submit(self, job: Callable[[], None]) -> None:
        try:
            self._workers.submit(job)
        except RuntimeError as error:
            raise TransportError(self._why_closed(str(error))) from error

    # ── serving ──

    def _accept(self) -> None:
        while not self._closed:
            try:
                sock, address = self._listener.accept()
            except OSError as error:
                if not self._closed:  # out of descriptors, or the peer went while it waited
                    _log.warning("cannot accept a connection address=%s error=%s", self._address, error)
                    self._over.wait(_ACCEPT_AGAIN_SECONDS)
                continue
            try:
                inbound = Inbound(self, sock, _name_of(address))
            except OSError:  # gone already
                sock.close()
                continue
            if not self._inbound.admit(inbound):
                _log.warning("refused a connection from=%s: %d are open", inbound.name, _MAX_INBOUND)
                inbound.connection.close()
                continue
            try:
                self._workers.submit(inbound.run)
            except RuntimeError:
                inbound.connection.close()
                self._inbound.drop(inbound)
            if self._closed:
                inbound.end()


def _name_of(address: Any) -> str:
    """For the log; an IPv4 address is shown as one on a socket that takes both."""
    return f"{address[0].removeprefix('::ffff:')}:{address[1]}"
