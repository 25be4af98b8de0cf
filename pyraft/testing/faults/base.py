"""What goes wrong in a simulated cluster: each kind a small class, the mix drawn from the seed.

A fault *strikes* every so often, lasts a while, and *relents*.  Both are means of exponential
distributions, in virtual seconds.  Each strike draws from a stream of random numbers of its own, so
leaving one out changes nothing that is drawn for the others.

Lets faults strike and relent while a cluster runs.
"""

from __future__ import annotations

import itertools
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from math import inf
from typing import TYPE_CHECKING, ClassVar

from ...errors import ConfigError

if TYPE_CHECKING:
    from ..cluster import SimCluster, SimServer


class Fault(ABC):
    """One kind of trouble."""

    name: ClassVar[str]
    goes_alone: ClassVar[bool] = False
    """Whether its judges take it for the only one."""

    def __init__(self, every: float = 10.0, lasting: float = 3.0) -> None:
        """``every``: mean seconds of peace; ``lasting``: mean seconds of trouble."""
        for what, seconds in (("every", every), ("lasting", lasting)):
            _check_seconds(f"{self.name}: {what}", seconds)
        self.every = every
        self.lasting = lasting
        self.only: Sequence[int] | None = None  # the numbers of the strikes that happen; None = all

    def peace(self, rng: random.Random) -> float:
        """Seconds until the next strike."""
        return rng.expovariate(1.0) * self.every

    def trouble(self, rng: random.Random) -> float:
        """Seconds that one strike lasts."""
        return rng.expovariate(1.0) * self.lasting

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:  # noqa: B027  (optional)
        """Called once: for what is there from the start."""

    @abstractmethod
    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        """Begin the trouble."""

    @abstractmethod
    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        """End it, if it is there."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(every={self.every:.3g}, lasting={self.lasting:.3g})"


def check_go_together(kinds: Sequence[type[Fault]]) -> None:
    """Raise ConfigError if one of ``kinds`` goes alone, and there are others."""
    for kind in kinds:
        if kind.goes_alone and len(kinds) > 1:
            raise ConfigError(
                f"the fault {kind.name!r} is judged as if nothing else went wrong: give it a run of its own"
            )


def _check_seconds(what: str, seconds: object) -> None:
    is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if not is_number or not 0 < seconds < inf:  # type: ignore[operator]
        raise ConfigError(f"{what}={seconds!r} is not a number of seconds above 0")


class _Switch:
    """Lets a thread of a fault know when to end."""

    def __init__(self) -> None:
        self.on = True


def any_server(cluster: SimCluster, rng: random.Random) -> SimServer:
    """Any server; the leader more often, because there it hurts most."""
    leader = cluster.current_leader()
    if leader is not None and rng.random() < 0.4:
        return leader
    return rng.choice(list(cluster.servers.values()))


def let_loose(cluster: SimCluster, number: int, faults: Sequence[Fault], is_over: Callable[[], bool]) -> None:
    """Let the fault of that number strike and relent on a thread of its own.

    Its strikes keep their instants and what they draw whichever of them are left out.
    """
    fault = faults[number]
    occurrence = sum(1 for other in faults[:number] if other.name == fault.name)
    stream = f"fault:{fault.name}:{occurrence}"

    def run() -> None:
        fault.begin(cluster, cluster.scheduler.random(stream))
        due = cluster.now
        for strike in itertools.count():
            rng = cluster.scheduler.random(f"{stream}:{strike}")
            due += fault.peace(rng)
            late = due < cluster.now  # the strike before took longer than it was meant to
            cluster.scheduler.sleep(due - cluster.now)
            if is_over():
                return
            happens = not late and (fault.only is None or strike in fault.only)
            lasting = fault.trouble(rng)
            if happens:
                cluster.scheduler.note("fault", fault.name, strike)
                cluster.strikes.append((number, strike))
                fault.strike(cluster, rng)
            due += lasting
            cluster.scheduler.sleep(due - cluster.now)
            if not happens:
                continue
            if not is_over():
                fault.relent(cluster, rng)

    cluster.scheduler.spawn(f"fault-{fault.name}", run)
