"""The rejection of requests that name another cluster. Runs on transport threads, before any other handling.

The sending side is ``ask_peer`` in transport/base.py. A request that names no cluster, or a copy of this one,
is left to ``ForeignLogFilter``.
"""

from __future__ import annotations

from typing import Any

from ..messages import (
    OTHER_CLUSTER,
    AnyRequest,
    AppendEntriesRequest,
    AppendEntriesResponse,
    AskRequest,
    AskResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    Response,
    RpcHeader,
    StandingRequest,
    StandingResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from .services import NodeServices

_MAX_REPORTED_SENDERS = 1024
_REJECTIONS: dict[type, Response] = {
    RequestVoteRequest: RequestVoteResponse(OTHER_CLUSTER, 0),
    RequestPreVoteRequest: RequestPreVoteResponse(OTHER_CLUSTER, 0),
    TimeoutNowRequest: TimeoutNowResponse(OTHER_CLUSTER),
    StandingRequest: StandingResponse(OTHER_CLUSTER, 0, 0),
    ReadIndexRequest: ReadIndexResponse(OTHER_CLUSTER, 0, 0),
    AskRequest: AskResponse(OTHER_CLUSTER),
}


class ClusterFilter:
    """A filter that compares the cluster ID of each incoming request with the local one. Thread-safe."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._lock = node.runtime.lock()
        self._reported: set[RpcHeader] = set()

    def rejection(self, request: AnyRequest) -> Any:
        """Return the response to ``request`` if it comes from another cluster, or None if it may be handled."""
        named, state = request.cluster_id, self._node.state
        if not named or state.cluster_id in (b"", named):
            return None
        # A server that works with other members has the right directory, so the sender has the wrong address.
        has_company = state.leader is not None and len(state.configuration.servers) > 1
        self._report(request.header, has_company)
        # Otherwise a leader needs this server's address to tell the two causes apart; see describe_foreign().
        header = RpcHeader() if has_company else self._node.header
        if isinstance(request, AppendEntriesRequest):
            return AppendEntriesResponse(header, request.term, foreign=True)
        if isinstance(request, InstallSnapshotRequest):
            return InstallSnapshotResponse(header, request.term, foreign=True)
        return _REJECTIONS[type(request)]

    def _report(self, sender: RpcHeader, has_company: bool) -> None:
        node = self._node
        text = (
            f"{sender.id!r} at {sender.addr!r} belongs to another cluster, but sends requests to this server, "
            f"{node.id!r}. They have no effect. The status of that cluster's leader names the likely cause"
        )
        if not has_company:
            node.problems.record_other_cluster(text)
        with self._lock:
            if sender in self._reported:
                return
            if len(self._reported) >= _MAX_REPORTED_SENDERS:
                self._reported.clear()
            self._reported.add(sender)
            node.metrics.foreign_logs_total += 1
        node.log.warning("rejected a request: %s", text)
