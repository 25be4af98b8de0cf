"""Passes every message of a simulated cluster to the checkers that depend on it.

``InvariantChecker`` calls ``MessageObserver`` as each message is sent. ``src`` and ``dst`` are addresses such as
"n1:7000", and ``seen`` is what the checkers have observed of the sender (``ObservedServer`` in state.py).
"""

from typing import Protocol

from ...messages import (
    OTHER_CLUSTER,
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
)
from ..sim.server import SimServer
from .coverage import CoverageObserver
from .disk import DiskChecker
from .membership import ForeignLogChecker
from .state import Checker, Observations
from .timing import Timekeeper


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    coverage_observer: CoverageObserver
    foreign_logs: ForeignLogChecker
    timing: Timekeeper
    disks: DiskChecker


class MessageObserver(Checker[_Checkers]):
    """Records what each request and response shows about its sender.

    The project's own tests use a subclass that also compares each message with its sender's disk.
    """

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        if is_size_probe(request):
            return
        server = self._server_at(src)
        self._checker.coverage_observer.request_sent(src, dst, self._observed.seen(server.id), request)
        peer = self._cluster.servers.get(dst.split(":")[0])
        if peer is not None:  # An operator may have configured a wrong address.
            self._checker.timing.request_sent(server, peer, request)
        self._checker.timing.tick()

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        self._checker.foreign_logs.response_sent(src, dst, request, response)
        if response.header == OTHER_CLUSTER:
            return
        server = self._server_at(src)
        seen = self._observed.seen(server.id)
        self._checker.coverage_observer.response_sent(src, dst, seen, request, response)
        is_accepted = isinstance(response, AppendEntriesResponse) and response.success
        if is_accepted and isinstance(request, AppendEntriesRequest) and request.entries:
            seen.acked = max(seen.acked, (request.term, request.prev_log_entry + len(request.entries)))
            seen.stored_unacked = False
        # A rejected snapshot may also be durable, but the log is not based on it.
        is_installed = isinstance(response, InstallSnapshotResponse) and response.success
        if is_installed and isinstance(request, InstallSnapshotRequest):
            self._checker.disks.detect_snapshot_install(server, seen, request.last_log_index)
        self._checker.timing.response_sent(server.id, dst.split(":")[0], request, response)

    def campaign_started(self, server: str, term: int) -> None:
        """Tell a subclass that a candidate has durably voted for itself in a new term."""

    def explain_no_leader(self) -> list[str]:
        """Return the lines that a subclass adds to the description of a cluster without a leader."""
        return []

    def _server_at(self, address: str) -> SimServer:
        return self._cluster.servers[address.split(":")[0]]


def is_size_probe(request: AnyRequest) -> bool:
    """Return whether ``request`` only tests how large a message may be. The receiver rejects it."""
    return isinstance(request, AppendEntriesRequest) and not request.term
