"""The events that trigger a fault, and the loss or delay of messages by their kind."""

from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import NamedTuple

from pyraft import messages
from pyraft.errors import NotDeliveredError
from pyraft.messages import AnyRequest, AnyResponse
from pyraft.testing.cluster import SimCluster
from pyraft.testing.sim.disk import StoredSnapshot, Transaction
from pyraft.testing.sim.runtime import SimSignal

from ..network import scripted_network

_KIND_OF = {
    messages.AskRequest: "ask",
    messages.ReadIndexRequest: "read",
    messages.RequestPreVoteRequest: "pre-vote",
    messages.RequestVoteRequest: "vote",
    messages.TimeoutNowRequest: "timeout now",
    messages.InstallSnapshotRequest: "snapshot",
}
_REPEATABLE = (
    messages.AskRequest,
    messages.AppendEntriesRequest,
    messages.RequestVoteRequest,
    messages.TimeoutNowRequest,
)
_NOISE_SECONDS = 0.004, 0.012, 0.03  # The longest outlasts a direct round, but causes no election.
MESSAGE_KINDS = (*_KIND_OF.values(), "heartbeat", "entries", "commit", "other")
"""The kinds of requests. A response has the kind of its request, and forwarded commands travel in an "ask"."""


class Rule(NamedTuple):
    """Delays some kinds of messages on (source, destination) ``links``. An infinite delay loses them."""

    links: Container[tuple[str, str]]
    kinds: Container[str]
    seconds: float
    spares_responses: bool = False


class _Straggler(NamedTuple):
    kind: str
    src: str
    dst: str
    deliver: Callable[[], None]


class Triggers:
    """Observes the network and the disks, and wakes a fault at the event that it waits for.

    An event is a kind of message and one of the stages "sent", "received", "stored" and "answered".

    While the network is tampered with, some lost messages and copies of requests become stragglers. They arrive
    when they can do the most harm: right after their retry, or after an election.

    Attributes:
        rules: The delays that are in force.
        noise: The probability that any other message is late. Connections also break or are refused at that rate.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self.rules: list[Rule] = []
        self.noise = 0.0
        self._awaited: list[tuple[str, str]] = []
        self._skips = 0
        self._delay = 0.0
        self._parties: list[str] = []
        self._fired = SimSignal(cluster.world)
        self._rng = cluster.scheduler.random("stragglers")
        self._stragglers: list[_Straggler] = []
        self._latest_kind = ""
        scripted_network(cluster).on_withheld = self._keep
        cluster.network.watchers.append(self)
        cluster.network.on_receive = lambda src, dst, request: self._fire(
            _kind(request), "received", src, dst
        )

    def wait(self, kinds: Iterable[str], stage: str, skips: int, delay: float, timeout: float) -> list[str]:
        """Wait for one of ``kinds`` to reach ``stage``. Return the servers' IDs, or none after the timeout.

        Args:
            skips: How many occurrences to ignore first.
            delay: The seconds by which to delay the message, if the event sends one.
        """
        for server in self._cluster.servers.values():
            if self not in server.disk.watchers:
                server.disk.watchers.append(self)
        self._awaited = [(kind, stage) for kind in kinds]
        self._skips, self._delay, self._parties = skips, delay, []
        self._fired = SimSignal(self._cluster.world)
        self._fired.wait(timeout)
        self._awaited = []
        return self._parties

    def release(self, probability: Callable[[_Straggler], float]) -> None:
        """Deliver each straggler with its ``probability``, within about a round trip."""
        scheduler, stragglers, self._stragglers = self._cluster.scheduler, self._stragglers, []
        for straggler in stragglers:
            if self._rng.random() < probability(straggler):
                scheduler.record("straggler", *straggler[:3])
                scheduler.call_at(scheduler.time + self._rng.expovariate(300), straggler.deliver)
            else:
                self._stragglers.append(straggler)

    def clear(self) -> None:
        """Remove the rules, and lose the stragglers for good."""
        self.rules.clear()
        self._stragglers.clear()

    def filter_call(
        self, request: messages.Request, send: Callable[[], messages.Response]
    ) -> messages.Response:
        """Make a call, unless the noise refuses its connection."""
        if self.noise and _kind(request) in ("ask", "read") and self._rng.random() < self.noise:
            raise NotDeliveredError("connection refused")
        return send()

    def _keep(self, src: str, dst: str, deliver: Callable[[], None]) -> None:
        key = self._latest_kind, src, dst
        if self._cluster.network.is_tampered_with and sum(s[:3] == key for s in self._stragglers) < 2:
            self._stragglers.append(_Straggler(*key, deliver))

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        kind = _kind(request)
        self._sending(kind, "sent", src, dst)
        if isinstance(request, _REPEATABLE) and self._rng.random() < _repeat_probability(request):
            self._keep(src, dst, partial(self._cluster.network.deliver_again, src, dst, request, 0.0))

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        kind = _kind(request)
        if kind in ("ask", "read", "vote", "pre-vote", "entries"):
            self.release(lambda s: 0.5 * (s.kind == kind and {s.src, s.dst} == {src, dst}))
        self._sending(kind, "answered", src, dst)

    def disk_changed(self, server: str, transaction: Transaction) -> None:
        self._fire(
            "entries" if transaction.logs else "snapshot" if transaction.delete else "vote", "stored", server
        )

    def snapshot_stored(self, server: str, snapshot: StoredSnapshot) -> None:
        self._fire("snapshot", "stored", server)

    def disk_wiped(self, server: str) -> None:
        """Ignore the event, which only a fault causes."""

    def _sending(self, kind: str, stage: str, src: str, dst: str) -> None:
        self._latest_kind = kind
        seconds = self._delay if self._fire(kind, stage, src, dst) else 0.0
        for rule in self.rules:
            is_spared = rule.spares_responses and stage == "answered"
            if kind in rule.kinds and (src, dst) in rule.links and not is_spared:
                seconds = max(seconds, rule.seconds)
        if self.noise and not seconds and self._rng.random() < self.noise * (2 if kind == "ask" else 1):
            seconds = self._rng.choice(_NOISE_SECONDS)
            if stage == "answered" and self._rng.random() < (0.8 if kind == "ask" else 0.1):
                self._cluster.network.reset(dst, src)
        scripted_network(self._cluster).delay_next(src, dst, seconds)

    def _fire(self, kind: str, stage: str, *parties: str) -> bool:
        if (kind, stage) not in self._awaited:
            return False
        self._skips -= 1
        if self._skips >= 0:
            return False
        self._awaited, self._parties = [], [party.partition(":")[0] for party in parties]
        self._cluster.scheduler.record("trigger", kind, stage, self._parties, self._delay)
        self._fired.set_without_switch()
        return True


def _repeat_probability(request: AnyRequest) -> float:
    if isinstance(request, messages.AskRequest):
        # Only forwarded commands are guarded against a proxy's retry.
        return 0.5 if request.data and request.to.startswith("\0apply\0") else 0.0
    return 0.5 if isinstance(request, messages.TimeoutNowRequest) else 0.05


def _kind(request: AnyRequest) -> str:
    if isinstance(request, messages.AppendEntriesRequest) and request.term:
        return "heartbeat" if request.is_heartbeat else "entries" if request.entries else "commit"
    if isinstance(request, messages.AskRequest) and not request.data:
        return "other"  # a probe
    return _KIND_OF.get(type(request), "other")
