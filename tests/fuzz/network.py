"""A simulated network on which scripts and aimed faults lose, delay and hold back chosen messages."""

from collections.abc import Callable, Iterable
from functools import partial
from math import inf

from pyraft.messages import AnyRequest
from pyraft.testing.checkers.state import ClusterView
from pyraft.testing.sim.network import SimNetwork
from pyraft.testing.sim.rpc import NetworkWatcher, ResponseObserver
from pyraft.testing.sim.scheduler import Scheduler


class ScriptedNetwork(SimNetwork):
    """The network of every simulated cluster in a process that has imported ``tests.fuzz``.

    Attributes:
        on_send: An optional observer of each request, with its destination. It returns an observer of the
            response's arrival.
        on_withheld: An optional function that gets each message outside a stream that ``delay_next`` loses, as its
            source, its destination and a function that delivers it after all.
    """

    def __init__(self, scheduler: Scheduler, watchers: Iterable[NetworkWatcher] = ()) -> None:
        super().__init__(scheduler, watchers)
        self.on_send: Callable[[str, AnyRequest], ResponseObserver] | None = None
        self.on_withheld: Callable[[str, str, Callable[[], None]], None] | None = None
        self._held: dict[tuple[str, str], list[Callable[[], None]]] = {}
        self._next_delay: dict[tuple[str, str], float] = {}
        self._max_bytes: dict[tuple[str, str | None], int] = {}

    # -- used by tests and faults ----------------------------------------------------------------

    def delay_next(self, src: str, dst: str, seconds: float) -> None:
        """Delay the message that a watcher is being told about. An infinite delay loses it."""
        self._next_delay[src, dst] = seconds

    def hold_back(self, src: str, dst: str) -> None:
        """Keep the messages from ``src`` to ``dst`` until ``release`` or ``heal``. Streams stay intact."""
        self._held.setdefault((src, dst), [])

    def release(self, dst: str | None = None) -> None:
        """Deliver the held messages to ``dst``, or to all, in order. Later ones are held back again."""
        for link, arrivals in self._held.items():
            if dst not in (None, link[1]):
                continue
            for arrive in arrivals:
                self.scheduler.call_at(self.scheduler.time, arrive)
            arrivals.clear()

    def drop_large(self, src: str, max_bytes: int, dst: str | None = None) -> None:
        """Drop the messages from ``src``, to ``dst`` or to all, that exceed ``max_bytes``, as a wrong MTU does."""
        self._max_bytes[src, dst] = max_bytes

    def _size_limit(self, src: str, dst: str) -> float:
        return self._max_bytes.get((src, dst), self._max_bytes.get((src, None), inf))

    def heal(self) -> None:
        """Also deliver the held messages, stop holding any back, and remove the size limits."""
        self.release()
        self._held = {}
        self._max_bytes = {}
        super().heal()

    def is_link_healthy(self, src: str, dst: str) -> bool:
        """Return whether the link from ``src`` to ``dst`` is open and has no extra delay or size limit."""
        if self.is_tampered_with:
            return False
        return (
            not self._slow.get((src, dst)) and self._size_limit(src, dst) == inf and self.reachable(src, dst)
        )

    # -- used by transports ----------------------------------------------------------------------

    def announce(self, src: str, dst: str, request: AnyRequest) -> ResponseObserver:
        super().announce(src, dst, request)
        return None if self.on_send is None else self.on_send(dst, request)

    def draw_delay(self, src: str, dst: str, size: int = 0) -> float | None:
        extra = self._next_delay.pop((src, dst), 0.0)
        if extra == inf or (self._max_bytes and size > self._size_limit(src, dst)):
            self.counts["sent"] += 1
            self.counts["lost"] += 1
            return None
        seconds = super().draw_delay(src, dst, size)
        return None if seconds is None else seconds + extra

    def send(
        self, src: str, dst: str, payload: bytes, arrive: Callable[[], None], may_duplicate: bool = True
    ) -> None:
        if payload:  # A refusal of a connection is never held back, so that it can hasten an election.
            arrive = partial(self.deliver, src, dst, arrive)
        if self.on_withheld is not None and self._next_delay.get((src, dst)) == inf:
            self.on_withheld(src, dst, partial(self._arrive, self._epoch, src, dst, arrive))
        super().send(src, dst, payload, arrive, may_duplicate)

    def deliver(self, src: str, dst: str, arrive: Callable[[], None]) -> None:
        if (src, dst) in self._held:
            self._held[src, dst].append(arrive)
        else:
            arrive()


def scripted_network(cluster: ClusterView) -> ScriptedNetwork:
    """Return the cluster's network, with the type that it has in the project's own tests."""
    assert isinstance(cluster.network, ScriptedNetwork)
    return cluster.network
