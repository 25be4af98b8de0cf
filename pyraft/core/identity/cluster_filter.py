"""Reject a request that has another cluster's ID, or that this server has sent to itself through a wrong address.

``Node.receive`` calls the filter on a transport thread, before any other handling. The sending side is ``ask_peer`` in
transport/base.py. ``ForeignLogFilter`` later checks requests that have no ID, or come from a copy of this cluster.
"""

from typing import Any

from ...messages import (
    OTHER_CLUSTER,
    AnyRequest,
    AnyResponse,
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
from ..services import NodeServices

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
    """A filter that compares the sender and cluster ID of each incoming request with the local ones. Thread-safe."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._lock = node.runtime.lock()
        self._reported: set[RpcHeader] = set()
        # A peer's address may lead back to this server, which would then treat its own request as a rival's. These
        # responses grant nothing, and their header shows the sender whom it has reached. Other requests are harmless,
        # and the check for a duplicate ID relies on receiving its own request.
        self._own_rejections: dict[type, AnyResponse] = {
            AppendEntriesRequest: AppendEntriesResponse(node.header, 0),
            InstallSnapshotRequest: InstallSnapshotResponse(node.header, 0),
            RequestVoteRequest: RequestVoteResponse(node.header, 0),
            RequestPreVoteRequest: RequestPreVoteResponse(node.header, 0),
        }

    def rejection(self, request: AnyRequest) -> Any:
        """Return the response to ``request`` if it has reached the wrong server, or None if it may be handled."""
        named, state = request.cluster_id, self._node.state
        if not named or state.cluster_id in (b"", named):
            # With this server's ID but another address, the sender is a different server.
            is_own = request.header.id == state.server_id and request.header.addr == self._node.header.addr
            return self._own_rejections.get(type(request)) if is_own else None
        # If this server works with other members, its directory is right, and the sender has the wrong address.
        is_in_working_cluster = state.leader is not None and len(state.configuration.servers) > 1
        self._report(request.header, is_in_working_cluster)
        # A server without a leader or peers adds its address, so that the sender suspects this server's directory.
        header = RpcHeader() if is_in_working_cluster else self._node.header
        if isinstance(request, AppendEntriesRequest):
            return AppendEntriesResponse(header, request.term, foreign=True)
        if isinstance(request, InstallSnapshotRequest):
            return InstallSnapshotResponse(header, request.term, foreign=True)
        return _REJECTIONS[type(request)]

    def _report(self, sender: RpcHeader, is_in_working_cluster: bool) -> None:
        node = self._node
        text = (
            f"{sender.id!r} at {sender.addr!r} belongs to another cluster, but sends requests to this server, "
            f"{node.id!r}. They have no effect. The status of that cluster's leader names the likely cause"
        )
        if not is_in_working_cluster:
            node.problems.record_other_cluster(text)
        with self._lock:
            if sender in self._reported:
                return
            if len(self._reported) >= _MAX_REPORTED_SENDERS:
                self._reported.clear()
            self._reported.add(sender)
            node.metrics.foreign_logs_total += 1
        node.log.warning("rejected a request: %s", text)
