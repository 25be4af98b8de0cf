"""What an adversary needs: a plot that waits for its moment, and questions about who leads and who has what."""

from __future__ import annotations

import random
from abc import abstractmethod
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from ...core.state.node_state import RaftState
from ...errors import CorruptStoreError, LogNotFoundError
from ..sim.violation import Violation
from .base import Fault
from .network import links_between

if TYPE_CHECKING:
    from ..cluster import SimCluster, SimServer
    from ..sim.tasks import SimTask


T = TypeVar("T")

_LOOK_EVERY = 0.0005  # virtual seconds between two looks at least, less than a message takes


class Relented(Exception):
    """The fault relented: whoever acts for it ends."""


class Plot:
    """One armed strike.  What it does through this object ends with ``Relented`` once the fault relents.

    Attributes:
        cluster: whose trouble it is.
        over: whether the fault has relented.
    """

    def __init__(self, cluster: SimCluster, owner: Fault) -> None:
        self.cluster = cluster
        self.over = False
        self._owner = owner

    def wait(
        self, condition: Callable[[], T], seconds: float | None = None, look_every: float = _LOOK_EVERY
    ) -> T | None:
        """What ``condition()`` returned when it came true; None if it did not within ``seconds``."""
        scheduler = self.cluster.scheduler
        until = None if seconds is None else scheduler.time + seconds
        scheduler.sleep(look_every)  # first, so that no loop around this one stops the clock
        self._check()
        came = scheduler.wait_until(lambda: self.over or condition(), until)
        self._check()
        return condition() or None if came else None

    def pause(self, seconds: float) -> None:
        """Let ``seconds`` pass."""
        self.wait(lambda: None, max(seconds, _LOOK_EVERY))

    def crash(self, server: SimServer, power_loss: bool = False) -> None:
        """As ``SimCluster.crash``."""
        self._check()
        self.cluster.crash(server, power_loss)

    def revive(self, *servers: SimServer) -> None:
        """Start those of ``servers`` that are down."""
        for server in servers:
            self._check()
            if not server.is_serving and not server.is_frozen:
                self.cluster.revive(server)
        self._check()

    def cut_off(self, *group: SimServer) -> None:
        """Let ``group`` and the others not reach each other, in place of an earlier cut."""
        self._check()
        cluster = self.cluster
        rest = _others(cluster, *group)
        links = links_between(cluster, group, rest) + links_between(cluster, rest, group)
        cluster.network.cut(self._owner, links)

    def cut(self, links: Iterable[tuple[str, str]]) -> None:
        """Lose what is sent on ``links``, each (from, to), in place of an earlier cut."""
        self._check()
        self.cluster.network.cut(self._owner, links)

    def let_win(self, favourite: SimServer, voters: Iterable[SimServer]) -> None:
        """Leave only the links between ``favourite`` and ``voters``: nobody else can win an election."""
        self._check()
        voters = list(voters)
        servers = self.cluster.servers.values()
        kept = {*links_between(self.cluster, [favourite], voters)}
        kept.update(links_between(self.cluster, voters, [favourite]))
        links = links_between(self.cluster, servers, servers)
        self.cluster.network.cut(self._owner, [link for link in links if link not in kept])

    def mend(self) -> None:
        """End the cut."""
        self._check()
        self.cluster.network.mend(self._owner)

    def hold(self, matches: Callable[[SimTask], bool]) -> None:
        """Keep the threads that match from running, until ``release``."""
        self._check()
        self.cluster.scheduler.hold(self._owner, matches)

    def release(self) -> None:
        """Let the threads go on."""
        self._check()
        self.cluster.scheduler.unhold(self._owner)

    def note(self, *what: object) -> None:
        """Write down what happens."""
        self.cluster.scheduler.note(*what)

    def _check(self) -> None:
        if self.over:
            raise Relented


class Adversary(Fault):
    """A fault that is armed by its strike."""

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._plot = Plot(cluster, self)

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        self._plot = plot = Plot(cluster, self)
        cluster.scheduler.spawn(f"fault-{self.name}-armed", partial(self._run, plot, rng))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        self._plot.over = True
        cluster.scheduler.unhold(self)
        cluster.network.mend(self)
        self.repair(cluster)
        cluster.revive_all()

    def _run(self, plot: Plot, rng: random.Random) -> None:
        try:
            while True:
                plot.pause(0.0)
                self.act(plot, rng)
        except Relented:
            pass
        except Violation as violation:
            plot.cluster.scheduler.fail(violation)

    @abstractmethod
    def act(self, plot: Plot, rng: random.Random) -> None:
        """What it does while it is armed, over and over, on a thread of its own."""

    def repair(self, cluster: SimCluster) -> None:
        """Undo what is not undone by mending its cuts, releasing its threads and reviving servers."""


def _leader_after(servers: Iterable[SimServer], term: int) -> SimServer | None:
    """One of ``servers`` that leads a term above ``term``, or None."""
    return next((server for server in servers if leads(server, term)), None)


def leads(server: SimServer, after_term: int = 0) -> bool:
    """Whether the server believes that it leads a term above ``after_term``."""
    raft = server.raft
    return server.is_up and raft is not None and raft.state is RaftState.LEADER and raft.term > after_term


def _term(server: SimServer) -> int:
    return server.raft.term if server.raft is not None else 0


def _term_at(server: SimServer, index: int) -> int:
    """The term of an entry on the server's disk, 0 if it is not there or damaged."""
    try:
        return server.disk.entry(index).term
    except (LogNotFoundError, CorruptStoreError):
        return 0


def _has_uncommitted(server: SimServer) -> bool:
    """Whether entries of its own term are durable at this leader, and not committed."""
    raft, last = server.raft, server.disk.last_index
    return raft is not None and last > raft.commit_index and _term_at(server, last) == raft.term


def _uncommitted(leader: SimServer) -> int:
    """How many entries on this leader's disk are not committed, as far as it knows."""
    return leader.disk.last_index - leader.raft.commit_index if leader.raft is not None else 0


def _first_uncommitted(leader: SimServer) -> int:
    """The first entry of its own term that a leader has not committed, 0 if there is none."""
    indexes = range(leader.raft.commit_index + 1 if leader.raft else 1, leader.disk.last_index + 1)
    return next((index for index in indexes if _term_at(leader, index) == _term(leader)), 0)


def _last_term(server: SimServer) -> int:
    return _term_at(server, server.disk.last_index)


def _holds_alone(first: SimServer, rest: list[SimServer]) -> bool:
    return _has_uncommitted(first) and all(one.disk.last_index < first.disk.last_index for one in rest)


def _next_leader(plot: Plot) -> SimServer:
    """Who leads, once somebody does."""
    leader = plot.wait(plot.cluster.current_leader)
    if leader is None:
        raise Relented
    return leader


def _others(cluster: SimCluster, *servers: SimServer) -> list[SimServer]:
    return [other for other in cluster.servers.values() if other not in servers]
