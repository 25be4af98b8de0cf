"""A gRPC transport that is wire-compatible with github.com/Jille/raft-grpc-transport.

Each peer has two connections, so that urgent RPCs never queue behind bulk data: one for votes, heartbeats and
other small RPCs, and one for log entries and snapshots.

In CPython, latency is dominated by the number of threads that a message wakes in sequence. gRPC calls a
message's deserializer on the thread that polls the connection, so this transport uses the deserializer to
pass requests to the handler and responses to ``on_reply``. The threads that gRPC wakes afterward only send a
response or start the next read.

    send() → gRPC sender │ network │ poller → handler … respond() → worker │ network │ poller → on_reply

Periodic heartbeats are unary calls. On a stream they would take less CPU time, but the leader would wait for
the GIL five times per heartbeat instead of once, so a busy application would lose leadership much sooner.

To avoid leaking threads, unary RPCs have deadlines, a callback wakes each worker when its caller disconnects,
and all workers are daemon threads.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from inspect import unwrap
from typing import Any, BinaryIO, Literal

import grpc

from .._util.addresses import check_member_port, split_address
from .._util.advice import describe_listen_error
from ..configuration import Server
from ..errors import ConfigError, NotDeliveredError, RaftError, TransportError, UnsupportedProtocolError
from ..messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    AskRequest,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    RequestVoteRequest,
    Response,
)
from ..runtime.executor import RetryingExecutor
from ._grpc import forks
from ._grpc.channels import Channel, Lane, PeerChannels
from ._grpc.client import GrpcPipeline, GrpcUpload
from ._grpc.codec import (
    HEARTBEATS,
    INSTALL_SNAPSHOT,
    METHODS,
    PIPELINE,
    Method,
    decode_install_snapshot,
    encode_install_snapshot,
    encode_install_snapshot_response,
)
from ._grpc.options import channel_options, quiet_core, server_credentials, server_options
from ._grpc.server import (
    CallerFilter,
    InboundHeartbeats,
    InboundSnapshot,
    InboundStream,
    PendingCall,
    PendingRequest,
    accepts_early_response,
    bind_error,
    check_caller,
    drain,
)
from ._health import MAX_PROBE_SECONDS
from ._snapshot_stream import RESPONSE_TIMEOUT_FACTOR, SnapshotSender
from .admin import AdminService
from .base import AppendPipeline, IncomingRpc, RpcHandler
from .network import NetworkTransport, StreamLimiter, check_advertised, grpc_authority, grpc_bind, grpc_target
from .tls import MEMBER_NAME, Certificates, Tls, checked_tls, checks_hosts

# gRPC imports this module for its first channel, which a background thread opens. The import creates loggers,
# which would break an application that iterates over the table of loggers at that moment.
with suppress(ImportError):  # The module is private, so a later version may not have it.
    import grpc._channel

_MAX_INBOUND_STREAMS = 64
"""The maximum number of inbound pipelines. Each occupies two workers; the rest handle votes and heartbeats."""
_MAX_INBOUND_SNAPSHOTS = 4
"""The maximum number of inbound snapshots. Each occupies two workers and buffers a few chunks."""
_MAX_INBOUND_HEARTBEATS = 16
"""The maximum number of inbound streams of heartbeats. Each occupies one worker."""
_MAX_WORKERS = 256
_THREADS_PER_STREAM = 3
"""The threads that a stream needs: its reader, gRPC's sender, and the channel's polling thread."""
_NEVER_CONNECTED = ("failed to connect to all addresses", "connections to all backends failing")
"""Prefixes of the gRPC errors that mean a request was never sent. After any other error, it may have arrived."""
_TOO_MANY_CALLS = "Concurrent RPC limit exceeded"


class GrpcTransport(NetworkTransport[PeerChannels]):
    """A transport that sends and serves Raft RPCs over gRPC."""

    def __init__(
        self,
        bind: str,
        advertise: str | None = None,
        tls: Tls | Literal[False] | None = None,
        *,
        admin: bool = False,
        max_message_bytes: int = 64 * 1024 * 1024 + 64 * 1024,
        keepalive: float | None = None,
    ) -> None:
        """Bind the listen address. Requests are accepted once ``serve`` is called.

        Args:
            bind: The ``host:port`` to listen on. Port 0 selects a free port.
            advertise: The address at which peers reach this server. Defaults to ``bind``.
            tls: The mutual TLS settings, which are required beyond loopback. False allows plain text there.
            admin: Whether to also serve the API of the ``raftadmin`` command. Any client that can reach this
                address (with a valid certificate, if ``tls`` is set) can then change the membership, transfer
                leadership, shut down the server and apply commands to the FSM.
            max_message_bytes: The maximum size of a sent or received message. The default fits 64 entries of
                1 MiB, because a Go leader limits a message by entry count and not by size.
            keepalive: Seconds between pings on idle connections, or None to disable them. Go servers close
                connections that ping more often than every five minutes. Pings are not needed to detect a
                dead connection, because an idle one is probed before it is used.

        Raises:
            TransportError: The address cannot be bound.
            ConfigError: ``bind`` or ``advertise`` is not an address that peers can use, or ``tls`` is
                invalid or missing.
        """
        host, port = split_address(bind, "bind")
        advertised = check_advertised(bind, advertise)
        check_member_port(bind, "bind", tls)
        self.lacks_tls_setting = tls is None  # A Server with bearer tokens needs TLS or tls=False.
        tls = checked_tls(tls)
        self.listens_there = advertised == bind
        name = f"pyraft-grpc-{bind}"
        super().__init__(name, _MAX_WORKERS)
        self._workers: RetryingExecutor = RetryingExecutor(self._runtime, name, _MAX_WORKERS)
        self._certificates = None if tls is None else Certificates(self._runtime, tls)
        self._streams: StreamLimiter[InboundStream] = StreamLimiter(self._runtime, _MAX_INBOUND_STREAMS)
        self._snapshots: StreamLimiter[InboundSnapshot] = StreamLimiter(self._runtime, _MAX_INBOUND_SNAPSHOTS)
        self._heartbeats = StreamLimiter[InboundHeartbeats](self._runtime, _MAX_INBOUND_HEARTBEATS)
        # An authorization check that runs after the TLS handshake. A pyraft.server.Server sets it when clients
        # and members share a CA, because a client's certificate is then also valid on the member port. The
        # filter does not apply to the admin service.
        self.caller_filter: CallerFilter | None = None
        self._stalled_uploads: set[str] = set()  # The addresses that took too long to accept a chunk.
        self._admin = AdminService(self._runtime) if admin else None
        self._channel_options = channel_options(max_message_bytes, keepalive)
        with quiet_core():
            self._server = grpc.server(
                self._workers,  # type: ignore[arg-type]  # any Executor will do
                handlers=self._rpc_handlers(),
                options=server_options(max_message_bytes),
                maximum_concurrent_rpcs=_MAX_WORKERS - 2 * _MAX_INBOUND_STREAMS,
            )
        bound = forks.bind_and_register(self._server, partial(self._bind, bind, host, port))
        advertised_host, _, advertised_port = advertised.rpartition(":")
        self._address = f"{advertised_host}:{bound}" if int(advertised_port) == 0 else advertised

    def _bind(self, bind: str, host: str, port: int) -> int:
        try:
            if self._certificates is None:
                return self._server.add_insecure_port(grpc_bind(bind, host, port))
            credentials = server_credentials(self._certificates)
            return self._server.add_secure_port(grpc_bind(bind, host, port), credentials)
        except (RuntimeError, OSError) as error:
            reason = bind_error(host, port)
            if reason is None and self._certificates is not None:
                raise ConfigError(
                    f"cannot listen on {bind}, because gRPC rejects the certificate or its private key. Use an "
                    "RSA or P-256 key"
                ) from error
            raise TransportError(describe_listen_error(bind, port, reason or OSError(str(error)))) from error

    def attach(self, raft: Any) -> None:
        if self._admin is not None:
            self._admin.attach(raft)

    def serve(self, handler: RpcHandler) -> None:
        try:
            self._workers.open()
        except RuntimeError as error:
            raise TransportError(self._close_reason(f"cannot serve at {self._address}: {error}")) from error
        super().serve(handler)
        self._server.start()
        if self._closed:  # A concurrent close() may have run before there was a server to stop.
            self._server.stop(None)
            raise TransportError(self._close_reason())

    def call(self, peer: Server, request: Request, timeout: float) -> Response:
        method = METHODS[type(request)]
        data = method.encode_request(request)
        is_heartbeat = isinstance(request, AppendEntriesRequest) and request.is_heartbeat
        connections = self._connect(peer)
        label = f"{method.name} to {peer.id} at {peer.address}"
        channel = self._acquire(label, connections, _lane(request), timeout, is_heartbeat)
        sent_at = self._runtime.now()
        try:
            data = channel.unary(method.path)(data, timeout=timeout)
        except grpc.RpcError as error:
            code = error.code()
            channel.record(code)
            if code is grpc.StatusCode.DEADLINE_EXCEEDED:
                if is_heartbeat:  # Heartbeats never probe a connection, so probe it in the background.
                    with suppress(RuntimeError):  # The transport is closed, or no thread can be started.
                        self._workers.submit(connections.check, channel)
                raise TransportError(f"{label}: no response within {timeout:g} s") from error
            if code is grpc.StatusCode.UNIMPLEMENTED and method.is_extension:
                remaining = sent_at + timeout - self._runtime.now()
                if not self._is_raft_server(channel, request, remaining):
                    raise TransportError(
                        f"{label}: no Raft server at this address; another process may be using the port"
                    ) from error
            raise self._convert_error(label, error) from error
        except ValueError as error:  # gRPC raises ValueError on a closed channel.
            raise TransportError(f"{label}: {self._close_reason()}") from error
        finally:
            connections.release(channel)
        channel.health.record_response()
        if is_heartbeat:
            connections.round_trip_s = self._runtime.now() - sent_at
        try:
            return method.decode_response(data)
        except TransportError as error:
            raise TransportError(f"{label}: invalid response: {error}") from error

    def pipeline(
        self,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> AppendPipeline:
        """Open a pipeline as described in ``Transport.pipeline``.

        To avoid a deadlock, ``on_reply`` must not acquire a lock that any thread holds while calling
        ``close``.
        """
        return self._open_pipeline(PIPELINE, peer, on_reply, on_error)

    def _pipeline_for_reads(
        self,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> AppendPipeline:
        # This needs its own gRPC method, because a server ends the older of two pipelines from one sender.
        return self._open_pipeline(HEARTBEATS, peer, on_reply, on_error)

    def _open_pipeline(
        self,
        method: Method,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> AppendPipeline:
        connections = self._connect(peer)
        label = f"pipeline to {peer.id} at {peer.address}"
        self._check_for_threads(label)
        lane = Lane.CONTROL if method is HEARTBEATS else Lane.BULK
        channel = self._acquire(label, connections, lane, MAX_PROBE_SECONDS, method is HEARTBEATS)
        try:
            return GrpcPipeline(self, connections, channel, method, peer, on_reply, on_error)
        except ValueError as error:
            raise TransportError(f"{label}: {self._close_reason()}") from error

    def install_snapshot(
        self,
        peer: Server,
        request: InstallSnapshotRequest,
        source: BinaryIO,
        timeout: float,
        is_over: Callable[[], bool],
    ) -> InstallSnapshotResponse:
        label = f"snapshot to {peer.id} at {peer.address}"
        first = encode_install_snapshot(request)
        connections = self._connect(peer)
        self._check_for_threads(label)

        def check_connection_and_canceled() -> bool:
            upload.check_connection()
            return is_over()

        sender = SnapshotSender(self._runtime, label, request, source, timeout, check_connection_and_canceled)
        if peer.address in self._stalled_uploads:
            # gRPC reopens its flow-control window only every 2 MiB, so a slow link looks like a stall. Wait longer.
            sender.credit_timeout *= RESPONSE_TIMEOUT_FACTOR
        channel = self._acquire(label, connections, Lane.BULK, min(timeout, MAX_PROBE_SECONDS))
        try:
            upload = GrpcUpload(self, connections, channel, first, sender)
        except ValueError as error:
            raise TransportError(f"{label}: {self._close_reason()}") from error
        try:
            response = upload.run()
        finally:
            if sender.has_stalled:
                self._stalled_uploads.add(peer.address)
        self._stalled_uploads.discard(peer.address)
        return response

    def _stop(self, served: bool) -> None:
        if self._admin is not None:
            self._admin.close()
        if not served:
            self._server.start()  # A gRPC server that was never started does not release its port.
        self._server.stop(None)
        forks.unregister(self._server)

    # ── Client side ──

    def _new_connections(self, address: str) -> PeerChannels:
        peer = PeerChannels(self._runtime, self._resolver, address, self._new_channel)
        peer.tls = None if self._certificates is None else self._certificates.tls
        return peer

    def _connect(self, peer: Server) -> PeerChannels:
        connections = super()._connect(peer)
        if self._certificates is not None and connections.tls is not self._certificates.tls:
            with self._lock:
                if connections.tls is not self._certificates.tls and not self._closed:
                    connections.tls = self._certificates.tls
                    connections.renew()
        return connections

    def _acquire(
        self, label: str, connections: PeerChannels, lane: Lane, timeout: float, is_heartbeat: bool = False
    ) -> Channel:
        try:
            return connections.acquire(lane, timeout, is_heartbeat)
        except OSError as error:
            raise self._not_connected(label, error, timeout) from error

    def problems(self) -> Sequence[str]:
        return () if self._certificates is None else self._certificates.problems()

    def _new_channel(self, address: str, ips: Sequence[str]) -> grpc.Channel:
        target = grpc_target(address, ips)
        tls = None if self._certificates is None else self._certificates.current()
        # TLS verifies the peer's certificate against the authority.
        authority = grpc_authority(address) if tls is None or checks_hosts(tls) else MEMBER_NAME
        options = [*self._channel_options, ("grpc.default_authority", authority)]
        if tls is None:
            return _untraced(grpc.insecure_channel)(target, options=options)
        credentials = grpc.ssl_channel_credentials(tls.ca, tls.private_key, tls.certificate)
        return _untraced(grpc.secure_channel)(target, credentials, options=options)

    def _check_for_threads(self, label: str) -> None:
        """Check that the threads needed for a stream can be started.

        If gRPC fails to start one of its own threads, the channel stops delivering responses and closing it
        hangs.

        Raises:
            TransportError: A thread could not be started.
        """
        inboxes = [self._runtime.inbox("check") for _ in range(_THREADS_PER_STREAM)]
        tasks = []
        try:
            for inbox in inboxes:
                tasks.append(self._runtime.spawn(f"pyraft-grpc-{self._address}-check", inbox.take))
        except RuntimeError as error:
            raise TransportError(f"{label}: {error}") from error
        finally:
            for inbox in inboxes:
                inbox.put(None)
            for task in tasks:  # Free the threads for gRPC, and leave none behind at a shutdown.
                task.join()

    def _is_raft_server(self, channel: Channel, request: Request, timeout: float) -> bool:
        """Return whether a Raft server is listening at an address that returned UNIMPLEMENTED.

        An unrelated gRPC service may have taken over the port of a dead peer. The probe is a vote request for
        term 0, which has no effect on the receiver.
        """
        method = METHODS[RequestVoteRequest]
        vote = method.encode_request(RequestVoteRequest(request.header, 0, 0, 0))
        try:
            channel.unary(method.path)(vote, timeout=max(timeout, 0.0))
        except grpc.RpcError as error:
            # UNKNOWN is an error from the RequestVote handler, which only a Raft server has.
            return error.code() is grpc.StatusCode.UNKNOWN
        except ValueError:  # The channel is closed.
            return False
        return True

    def _convert_error(self, label: str, error: grpc.RpcError) -> RaftError:
        code, details = error.code(), error.details() or "no reason given"
        if code is grpc.StatusCode.UNIMPLEMENTED:
            return UnsupportedProtocolError(f"{label}: the peer does not support this RPC ({details})")
        if code is grpc.StatusCode.UNAVAILABLE:
            error_type = NotDeliveredError if details.startswith(_NEVER_CONNECTED) else TransportError
            return error_type(f"{label}: the peer is unreachable ({details})")
        if code is grpc.StatusCode.CANCELLED:
            return TransportError(f"{label}: {self._close_reason(details)}")
        if code is grpc.StatusCode.UNKNOWN:  # The code that Go uses for an error returned by a handler.
            return TransportError(f"{label}: the peer returned an error: {details}")
        if details.startswith(_TOO_MANY_CALLS):
            return NotDeliveredError(f"{label}: {details}")
        return TransportError(f"{label}: {code.name}: {details}")

    # ── Server side, on gRPC's threads ──

    def _rpc_handlers(self) -> list[grpc.GenericRpcHandler]:
        by_service: dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]] = {}
        for method in METHODS.values():
            by_service.setdefault(method.service, {})[method.name] = grpc.unary_unary_rpc_method_handler(
                partial(self._serve_unary, method),
                request_deserializer=partial(self._receive_unary, method),
            )
        by_service[PIPELINE.service][PIPELINE.name] = grpc.stream_stream_rpc_method_handler(
            self._serve_stream, request_deserializer=self._receive_streamed
        )
        by_service[HEARTBEATS.service][HEARTBEATS.name] = grpc.stream_stream_rpc_method_handler(
            self._serve_heartbeats
        )
        by_service[PIPELINE.service][INSTALL_SNAPSHOT] = grpc.stream_unary_rpc_method_handler(
            self._serve_snapshot
        )
        if self._admin is not None:
            by_service |= self._admin.services()
        return [grpc.method_handlers_generic_handler(service, calls) for service, calls in by_service.items()]

    def _dispatch(self, method: Method, pending: PendingRequest, data: bytes) -> PendingRequest:
        """Decode a request and pass it to the handler. A worker sends the response later."""
        try:
            request = method.decode_request(data)
        except TransportError as error:
            pending.respond(TransportError(f"invalid {method.name} request: {error}"))
            return pending
        pending.sender = request.header.id
        self._deliver(method.name, IncomingRpc(request, pending.respond, len(data), pending.is_abandoned))
        return pending

    def _receive_unary(self, method: Method, data: bytes) -> PendingCall | bytes:
        if self.caller_filter is not None:
            return data  # gRPC reveals the caller only to the worker, so the worker dispatches the request.
        pending = PendingCall(self._runtime)
        self._dispatch(method, pending, data)
        return pending

    def _receive_streamed(self, data: bytes) -> PendingRequest:
        pending = PendingRequest(len(data))
        self._dispatch(PIPELINE, pending, data)
        return pending

    def _serve_unary(
        self, method: Method, pending: PendingCall | bytes, context: grpc.ServicerContext
    ) -> bytes:
        if isinstance(pending, bytes):
            check_caller(self.caller_filter, context)
            data, pending = pending, PendingCall(self._runtime)
            self._dispatch(method, pending, data)
        pending.context = context
        if context.add_callback(pending.responded.set):
            pending.responded.wait()
        return pending.encode_response(method, context)

    def _serve_heartbeats(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        """Respond to each request before reading the next, which takes one worker and no handoff."""
        check_caller(self.caller_filter, context)
        stream, pending = InboundHeartbeats(context), PendingCall(self._runtime)
        if not self._heartbeats.admit(stream):
            context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                f"too many inbound streams of heartbeats (limit: {_MAX_INBOUND_HEARTBEATS})",
            )
        try:
            # One callback serves whichever request is the latest, because gRPC never removes a callback.
            context.add_callback(lambda: pending.responded.set())
            for data in requests:
                pending = PendingCall(self._runtime)
                pending.context = context
                self._dispatch(HEARTBEATS, pending, data)
                self._heartbeats.identify(stream, pending.sender)
                if pending.response is None and context.is_active():
                    pending.responded.wait()
                yield pending.encode_response(HEARTBEATS, context)
        finally:
            self._heartbeats.drop(stream)

    def _serve_stream(
        self, requests: Iterator[PendingRequest], context: grpc.ServicerContext
    ) -> Iterator[bytes]:
        check_caller(self.caller_filter, context)
        context.add_callback(self._check_leader)
        stream = InboundStream(self._runtime)
        if not self._streams.admit(stream):
            context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                f"too many inbound streams (limit: {_MAX_INBOUND_STREAMS})",
            )
        try:
            if not context.add_callback(stream.end):
                return
            self._workers.submit(self._read_stream, stream, requests)
            while True:
                response = stream.responses.get()
                if isinstance(response, AppendEntriesResponse):
                    yield PIPELINE.encode_response(response)
                    continue
                if response is not None:
                    context.abort(grpc.StatusCode.UNKNOWN, str(response))
                return
        finally:
            stream.end()
            self._streams.drop(stream)

    def _read_stream(self, stream: InboundStream, requests: Iterator[PendingRequest]) -> None:
        """Keep reading requests while earlier ones await their responses, so that the handler can batch them."""
        sender = ""
        try:
            for pending in requests:
                if pending.sender != sender and pending.sender:
                    sender = pending.sender
                    self._streams.identify(stream, sender)
                if not stream.enqueue(pending):
                    return
        except grpc.RpcError:
            pass  # The RPC was canceled or the connection was lost.
        finally:
            stream.end_of_requests()

    def _serve_snapshot(self, messages: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        check_caller(self.caller_filter, context)
        context.add_callback(self._check_leader)
        stream = InboundSnapshot(self._runtime, context)
        if not self._snapshots.admit(stream):
            context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                f"too many inbound snapshots (limit: {_MAX_INBOUND_SNAPSHOTS})",
            )
        try:
            response = self._receive_snapshot(stream, messages, context)
        finally:
            stream.stop_reading()
            self._snapshots.drop(stream)
        if isinstance(response, RaftError):
            context.abort(grpc.StatusCode.UNKNOWN, str(response))
        return encode_install_snapshot_response(response)

    def _receive_snapshot(
        self, stream: InboundSnapshot, messages: Iterator[bytes], context: grpc.ServicerContext
    ) -> InstallSnapshotResponse | RaftError:
        try:
            request, data = decode_install_snapshot(next(messages, b""))
        except TransportError as error:
            return TransportError(f"invalid {INSTALL_SNAPSHOT} request: {error}")
        except grpc.RpcError:
            return TransportError("the sender disconnected")
        self._snapshots.identify(stream, request.header.id)
        receiver = stream.start(request.size, data)
        if self._closed or not context.add_callback(stream.abort):
            return TransportError(f"the server at {self._address} is shutting down")
        self._workers.submit(stream.read, receiver, messages)
        response = self._deliver_snapshot(INSTALL_SNAPSHOT, request, receiver)
        if not isinstance(response, RaftError) and not accepts_early_response(context):
            drain(receiver)
        return response


def _untraced(new_channel: Callable[..., grpc.Channel]) -> Callable[..., grpc.Channel]:
    """Return gRPC's own function if a tracer has wrapped it.

    The streams of a traced channel may lack ``cancel()``, as in opentelemetry-instrumentation-grpc 0.61b0.
    """
    original: Callable[..., grpc.Channel] = unwrap(new_channel)
    return original


def _lane(request: Request) -> Lane:
    if isinstance(request, AppendEntriesRequest):
        # With a padded request for term 0, the leader tests whether large packets arrive (core/leader/give_way.py).
        # It must not queue behind entries, nor block the heartbeats if it is lost, so it gets its own connection.
        if not request.term and (request.entries or request.outcomes):
            return Lane.APART
        return Lane.BULK if request.entries else Lane.CONTROL
    return Lane.BULK if isinstance(request, AskRequest) else Lane.CONTROL
