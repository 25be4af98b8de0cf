"""Scheduling policies, which choose the simulated thread that runs next.

The scheduler consults its policy at every *switch point*: whenever a task (a simulated thread) uses its runtime, store
or transport. Random choice finds most races. The priority policy finds races that need one thread to be delayed for a
long time. The sticky policy usually lets the current thread continue, as a real machine does.
"""

import random
from abc import ABC, abstractmethod
from collections.abc import Sequence
from math import inf
from typing import Any, ClassVar

from ...errors import ConfigError
from .tasks import SimTask


class Policy(ABC):
    """A strategy for choosing the next task. Its only source of randomness is its own stream."""

    name: ClassVar[str] = ""

    @property
    def parameters(self) -> dict[str, Any]:
        """The keyword arguments that construct an equivalent policy."""
        return {}

    def seed(self, rng: random.Random) -> None:
        """Set the policy's random stream. The scheduler calls this once, before the first choice."""
        self._rng = rng

    @abstractmethod
    def choose(self, runnable: Sequence[SimTask], current: SimTask | None) -> SimTask:
        """Return the task to run next.

        Args:
            runnable: The candidates. Never empty.
            current: The task that ran last, or None if it cannot continue.
        """


class RandomPolicy(Policy):
    """A policy that chooses uniformly among the runnable tasks at every switch point."""

    name = "random"

    def choose(self, runnable: Sequence[SimTask], current: SimTask | None) -> SimTask:
        return runnable[int(self._rng.random() * len(runnable))]

    def __repr__(self) -> str:
        return "RandomPolicy()"


class StickyPolicy(Policy):
    """A policy that continues the current task with probability ``stay``, and otherwise chooses at random."""

    name = "sticky"

    def __init__(self, stay: float = 0.9) -> None:
        if not 0.0 <= stay < 1.0:
            raise ConfigError(f"stay must be at least 0 and less than 1, got {stay!r}")
        self._stay = stay

    @property
    def parameters(self) -> dict[str, Any]:
        return {"stay": self._stay}

    def choose(self, runnable: Sequence[SimTask], current: SimTask | None) -> SimTask:
        if current is not None and self._rng.random() < self._stay:
            return current
        return runnable[int(self._rng.random() * len(runnable))]

    def __repr__(self) -> str:
        return f"StickyPolicy({self._stay})"


class PriorityPolicy(Policy):
    """A policy that assigns random priorities and always runs the task with the highest.

    At random change points, the current task drops to the lowest priority. This is effective for bugs that
    need few ordering constraints but long delays (PCT: Burckhardt et al., 2010).
    """

    name = "priority"

    def __init__(self, change_every: int = 500) -> None:
        if change_every < 1:
            raise ConfigError(f"change_every must be at least 1 step, got {change_every!r}")
        self._change_every = change_every
        self._priorities: dict[int, float] = {}
        self._lowest = 0.0
        self._until_change = change_every
        self._last_candidates: list[SimTask] = []  # the candidates of the previous choice
        self._chosen: SimTask | None = None  # the previous choice; None after a priority change

    @property
    def parameters(self) -> dict[str, Any]:
        return {"change_every": self._change_every}

    def choose(self, runnable: Sequence[SimTask], current: SimTask | None) -> SimTask:
        self._until_change -= 1
        if self._until_change <= 0:
            self._until_change = 1 + int(self._rng.expovariate(1 / self._change_every))
            if current is not None:
                self._lowest -= 1.0
                self._priorities[current.number] = self._lowest
                self._chosen = None
        if self._chosen is not None and runnable == self._last_candidates:
            return self._chosen
        priorities, chosen, highest = self._priorities, runnable[0], -inf
        for task in runnable:  # This loop runs at every step, so it avoids a function call per task.
            try:
                priority = priorities[task.number]
            except KeyError:
                priority = self._lowest + self._rng.random() * (1 - self._lowest)
                priorities[task.number] = priority
            if priority > highest:
                chosen, highest = task, priority
        self._chosen, self._last_candidates = chosen, [*runnable]
        return chosen

    def __repr__(self) -> str:
        return f"PriorityPolicy({self._change_every})"


class NoPreemptionPolicy(Policy):
    """A wrapper that suppresses another policy's thread switches during given ranges of decisions.

    The wrapped policy is still consulted in those ranges, so that its later random draws do not shift.
    """

    def __init__(self, policy: Policy, ranges: Sequence[tuple[int, int]]) -> None:
        self._policy = policy
        self._ranges = sorted(ranges, reverse=True)  # the next range is last
        self._decisions = 0

    def seed(self, rng: random.Random) -> None:
        self._policy.seed(rng)

    def choose(self, runnable: Sequence[SimTask], current: SimTask | None) -> SimTask:
        number = self._decisions
        self._decisions += 1
        chosen = self._policy.choose(runnable, current)
        ranges = self._ranges
        while ranges and ranges[-1][1] <= number:
            ranges.pop()
        if ranges and ranges[-1][0] <= number:
            return runnable[0] if current is None else current
        return chosen

    def __repr__(self) -> str:
        return f"{self._policy!r}, no preemption in {len(self._ranges)} ranges"


POLICIES: dict[str, type[Policy]] = {kind.name: kind for kind in (RandomPolicy, StickyPolicy, PriorityPolicy)}
"""The policy classes, keyed by the names used in scenarios."""


def draw_policy(rng: random.Random) -> Policy:
    kind = rng.random()
    if kind < 0.4:
        return RandomPolicy()
    if kind < 0.7:
        return StickyPolicy(rng.choice([0.5, 0.9, 0.98]))
    return PriorityPolicy(rng.choice([50, 300, 2000]))
