"""A gRPC health service that reports whether this server is the leader.

Clients of github.com/Jille/raft-grpc-leader-rpc, such as ``raftadmin --leader``, watch this service on every
server of a cluster and send their RPCs to the healthy one. Each watcher occupies a transport worker for as
long as it is connected, so the number of watchers is limited.
"""

from collections.abc import Iterator
from typing import Any, Protocol

import grpc

from ..runtime.threads import Runtime
from . import raft_admin_pb2 as pb

HEALTH_SERVICE = "grpc.health.v1.Health"

_LEADER_SERVICE = "quis.RaftLeader"
_MAX_WATCHERS = 16
_POLL_SECONDS = 0.1
"""The polling interval of a watcher. A client that waits for a leader is waiting for an election anyway."""

_Status = pb.HealthResponse.Status


class HasRaftState(Protocol):
    """The part of ``pyraft.Raft`` that the health service uses."""

    @property
    def state(self) -> Any: ...


class LeaderHealth:
    """The health service, which reports SERVING while the attached server is the leader."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._lock = runtime.lock()
        self._raft: HasRaftState | None = None
        self._watchers = 0

    def attach(self, raft: HasRaftState) -> None:
        """Report the state of ``raft`` from now on."""
        self._raft = raft

    def handlers(self) -> "dict[str, grpc.RpcMethodHandler[Any, Any]]":  # noqa: UP037  (generic only for type checkers)
        """Return the service's RPC handlers by method name."""
        codecs: dict[str, Any] = {
            "request_deserializer": pb.HealthRequest.FromString,
            "response_serializer": pb.HealthResponse.SerializeToString,
        }
        return {
            "Check": grpc.unary_unary_rpc_method_handler(self._check, **codecs),
            "Watch": grpc.unary_stream_rpc_method_handler(self._watch, **codecs),
        }

    def _status(self, service: str) -> _Status:
        if service == "":
            return pb.HealthResponse.SERVING
        if service != _LEADER_SERVICE:
            return pb.HealthResponse.SERVICE_UNKNOWN
        raft = self._raft
        is_leader = raft is not None and raft.state.name == "LEADER"
        return pb.HealthResponse.SERVING if is_leader else pb.HealthResponse.NOT_SERVING

    def _check(self, request: pb.HealthRequest, context: grpc.ServicerContext) -> pb.HealthResponse:
        status = self._status(request.service)
        if status == pb.HealthResponse.SERVICE_UNKNOWN:
            context.abort(
                grpc.StatusCode.NOT_FOUND, f"unknown service; the only supported service is {_LEADER_SERVICE}"
            )
        return pb.HealthResponse(status=status)

    def _watch(self, request: pb.HealthRequest, context: grpc.ServicerContext) -> Iterator[pb.HealthResponse]:
        with self._lock:
            admitted = self._watchers < _MAX_WATCHERS
            self._watchers += admitted
        if not admitted:
            context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED, f"too many health watchers (limit: {_MAX_WATCHERS})"
            )
        try:
            yield from self._status_changes(request.service, context)
        finally:
            with self._lock:
                self._watchers -= 1

    def _status_changes(self, service: str, context: grpc.ServicerContext) -> Iterator[pb.HealthResponse]:
        disconnected = self._runtime.signal()
        connected = context.add_callback(disconnected.set)
        last_sent = None
        while connected:
            status = self._status(service)
            if status != last_sent:
                last_sent = status
                yield pb.HealthResponse(status=status)
            connected = not disconnected.wait(_POLL_SECONDS)
