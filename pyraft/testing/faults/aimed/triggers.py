"""The events that trigger a fault, and the loss or delay of messages by their kind."""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

from .... import messages
from ....messages import AnyRequest, AnyResponse
from ...cluster import SimCluster
from ...sim.disk import StoredSnapshot, Transaction
from ...sim.runtime import SimSignal

_KIND_OF = {
    messages.AskRequest: "ask",
    messages.ReadIndexRequest: "read",
    messages.RequestPreVoteRequest: "pre-vote",
    messages.RequestVoteRequest: "vote",
    messages.TimeoutNowRequest: "timeout now",
    messages.InstallSnapshotRequest: "snapshot",
}
MESSAGE_KINDS = (*_KIND_OF.values(), "heartbeat", "entries", "commit", "other")
"""The kinds of requests. A response has the kind of its request, and forwarded commands travel in an "ask"."""


class Rule(NamedTuple):
    """Delays some kinds of messages on (source, destination) ``links``. An infinite delay loses them."""

    links: Container[tuple[str, str]]
    kinds: Container[str]
    seconds: float
    spares_responses: bool = False


class Triggers:
    """Observes the network and the disks, and wakes a fault at the event that it waits for.

    An event is a kind of message and one of the stages "sent", "received", "stored" and "answered".

    Attributes:
        rules: The delays that are in force.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self.rules: list[Rule] = []
        self._awaited: tuple[str, str] | None = None
        self._skips = 0
        self._delay = 0.0
        self._parties: list[str] = []
        self._fired = SimSignal(cluster.world)
        cluster.network.watchers.append(self)
        cluster.network.on_receive = lambda src, dst, request: self._fire(
            _kind(request), "received", src, dst
        )

    def wait(self, event: tuple[str, str], skips: int, delay: float, timeout: float) -> list[str]:
        """Wait for an event, and return the IDs of the servers involved, or none after the timeout.

        Args:
            skips: How many occurrences to ignore first.
            delay: The seconds by which to delay the message, if the event sends one.
        """
        for server in self._cluster.servers.values():
            if self not in server.disk.watchers:
                server.disk.watchers.append(self)
        self._awaited, self._skips, self._delay, self._parties = event, skips, delay, []
        self._fired = SimSignal(self._cluster.world)
        self._fired.wait(timeout)
        self._awaited = None
        return self._parties

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        self._sending(_kind(request), "sent", src, dst)

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        self._sending(_kind(request), "answered", src, dst)

    def disk_changed(self, server: str, transaction: Transaction) -> None:
        self._fire(
            "entries" if transaction.logs else "snapshot" if transaction.delete else "vote", "stored", server
        )

    def snapshot_stored(self, server: str, snapshot: StoredSnapshot) -> None:
        self._fire("snapshot", "stored", server)

    def disk_wiped(self, server: str) -> None:
        """Ignore the event, which only a fault causes."""

    def _sending(self, kind: str, stage: str, src: str, dst: str) -> None:
        seconds = self._delay if self._fire(kind, stage, src, dst) else 0.0
        for rule in self.rules:
            is_spared = rule.spares_responses and stage == "answered"
            if kind in rule.kinds and (src, dst) in rule.links and not is_spared:
                seconds = max(seconds, rule.seconds)
        self._cluster.network.delay_next(src, dst, seconds)

    def _fire(self, kind: str, stage: str, *parties: str) -> bool:
        if (kind, stage) != self._awaited:
            return False
        self._skips -= 1
        if self._skips >= 0:
            return False
        self._awaited, self._parties = None, [party.partition(":")[0] for party in parties]
        self._cluster.scheduler.record("trigger", kind, stage, self._parties, self._delay)
        self._fired.set_without_switch()
        return True


def _kind(request: AnyRequest) -> str:
    if isinstance(request, messages.AppendEntriesRequest) and request.term:
        return "heartbeat" if request.is_heartbeat else "entries" if request.entries else "commit"
    return _KIND_OF.get(type(request), "other")
