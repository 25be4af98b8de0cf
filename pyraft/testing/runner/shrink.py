"""Minimization of a failing scenario while it still violates the same invariant.

Each round tries to remove, in this order: the time after the failure, fault kinds, servers (which makes all
later attempts cheaper), individual injections, clients, individual operations, settings, and thread switches.
Rounds repeat until one removes nothing, up to ``_MAX_ROUNDS``. Every random draw has its own stream, so
removing one part leaves the others unchanged.

A *decision* is one choice by the scheduler of which thread runs next. Decisions are numbered from the start of
the run, and ``Scenario.calm`` lists the ranges of them in which the running thread is not preempted.
``RunResult.strikes`` lists the fault injections that occurred, and ``RunResult.begun`` holds the number of
the last operation that each client started.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from time import monotonic

from ...errors import ConfigError
from ...fsm import FSM
from ..scenario import RunResult, Scenario, run_scenario

_MAX_BISECT_DEPTH = 6  # bisect the schedule down to ranges of 2 ** -6 of its length
_FOREVER = 10**9  # more scheduling decisions than any run makes
_MAX_ROUNDS = 3
_MIN_SECONDS = 0.1  # virtual seconds; shorter runs are not worth truncating


@dataclass
class ShrinkResult:
    """The smallest failing scenario found, and the result of running it.

    Attributes:
        tries: The number of runs performed.
        is_done: False if the time limit interrupted the search.
    """

    scenario: Scenario
    result: RunResult
    tries: int
    is_done: bool


class _TimeLimitReached(Exception):
    pass


def shrink(
    scenario: Scenario,
    fsm: Callable[[], FSM] | None = None,
    seconds: float = 300.0,
    emit: Callable[[str], None] = lambda line: None,
) -> ShrinkResult:
    """Search for the smallest scenario that fails in the same way as ``scenario``.

    Args:
        seconds: The real time limit, after which the smallest scenario so far is returned.
        emit: A callback that receives a progress line for each reduction.

    Raises:
        ConfigError: If the scenario does not fail.
    """
    return _Shrinker(scenario, fsm, seconds, emit).run()


class _Shrinker:
    def __init__(
        self,
        scenario: Scenario,
        fsm: Callable[[], FSM] | None,
        seconds: float,
        emit: Callable[[str], None],
    ) -> None:
        self._fsm = fsm
        self._emit = emit
        self._deadline = monotonic() + seconds
        self._tries = 1
        self._best = scenario
        self._result = run_scenario(scenario, fsm)
        self._invariant = self._result.invariant
        if not self._invariant:
            raise ConfigError(f"seed {scenario.seed} passes, so there is nothing to shrink")

    def run(self) -> ShrinkResult:
        self._emit(f"fails with {self._invariant!r}: {format_size(self._best, self._result)}")
        is_done = False
        try:
            for _ in range(_MAX_ROUNDS):
                before = self._best
                for reduction in (
                    self._cut_tail,
                    self._drop_kinds,
                    self._drop_servers,
                    self._drop_injections,
                    self._drop_clients,
                    self._drop_operations,
                    self._drop_settings,
                    self._drop_switches,
                ):
                    reduction()
                if self._best == before:
                    break
            is_done = True
        except _TimeLimitReached:
            self._emit("time limit reached")
        return ShrinkResult(self._best, self._result, self._tries, is_done)

    # -- reductions ------------------------------------------------------------------------------

    def _cut_tail(self) -> None:
        failed_at = self._result.virtual_seconds
        if failed_at < self._best.seconds:
            self._try("duration", seconds=failed_at + 0.001)
            return
        duration = self._best.seconds
        if duration < _MIN_SECONDS:
            return
        for fraction in (0.1, 0.2, 0.35, 0.5, 0.7, 0.85):
            if self._try("duration", seconds=duration * fraction):
                return

    def _drop_kinds(self) -> None:
        def fails_with(kept: Sequence[int]) -> bool:
            return self._try("fault kinds", faults=tuple(faults[number] for number in kept))

        faults = self._best.faults
        self._minimize(range(len(faults)), fails_with)

    def _drop_injections(self) -> None:
        faults = self._best.faults

        def fails_with_only(kept: Sequence[tuple[int, int]]) -> bool:
            by_fault = {number: tuple(s for n, s in kept if n == number) for number in range(len(faults))}
            return self._try(
                "injections", faults=tuple(replace(spec, only=by_fault[n]) for n, spec in enumerate(faults))
            )

        injections = list(self._result.strikes)  # (fault number, injection number) pairs
        if injections and self._pin_items("injections that occurred", fails_with_only, injections):
            self._minimize(injections, fails_with_only)
            self._drop_kinds()  # drop the kinds that have no injections left

    def _drop_clients(self) -> None:
        clients = self._best.clients

        def fails_with_only(kept: Sequence[int]) -> bool:
            specs = (
                spec if number in kept else replace(spec, only=()) for number, spec in enumerate(clients)
            )
            return self._try("clients", clients=tuple(specs))

        self._minimize([n for n, spec in enumerate(clients) if spec.only != ()], fails_with_only)
        while self._best.clients and self._best.clients[-1].only == ():
            if not self._try("idle clients", clients=self._best.clients[:-1]):
                break

    def _drop_operations(self) -> None:
        clients = self._best.clients

        def fails_with_only(kept: Sequence[tuple[int, int]]) -> bool:
            by_client = {number: tuple(o for n, o in kept if n == number) for number in range(len(clients))}
            return self._try(
                "operations",
                clients=tuple(replace(spec, only=by_client[n]) for n, spec in enumerate(clients)),
            )

        started = [
            (number, operation)
            for number, (spec, last) in enumerate(zip(clients, self._result.begun, strict=True))
            for operation in range(1, last + 1)
            if spec.only is None or operation in spec.only
        ]
        if started and self._pin_items("operations that were started", fails_with_only, started):
            self._minimize(started, fails_with_only)

    def _drop_servers(self) -> None:
        for servers in range(1, self._best.servers):
            if self._try("servers", servers=servers):
                return

    def _drop_settings(self) -> None:
        if self._best.preempt_lines:
            self._try("line preemption", preempt_lines=0.0)
        if self._best.policy != "random":
            self._try("policy", policy="random", policy_parameters={})
        for group in self._best.low_thresholds:
            self._try("settings", low_thresholds=tuple(g for g in self._best.low_thresholds if g != group))
        if self._best.config and not self._try("settings", config={}):
            for name in list(self._best.config):
                self._try("settings", config={n: v for n, v in self._best.config.items() if n != name})

    def _drop_switches(self) -> None:
        if self._best.calm:  # preemption is already suppressed in some ranges
            return
        if self._try("thread switches", calm=((0, _FOREVER),)):
            return
        decisions = 2 * self._result.steps  # an estimate
        self._drop_switches_in(0, decisions // 2, 1)
        self._drop_switches_in(decisions // 2, _FOREVER, 1, decisions)

    def _drop_switches_in(self, first: int, end: int, depth: int, estimated_end: int | None = None) -> None:
        """Suppress preemption from scheduling decision ``first`` up to, but excluding, ``end``.

        If the failure disappears, try each half of the range separately.

        Args:
            estimated_end: The estimated number of decisions in the run. If ``end`` is unbounded, this value
                is used to find the middle of the range.
        """
        ranges = _merge_ranges([*self._best.calm, (first, end)])
        if self._try("thread switches", calm=ranges) or depth >= _MAX_BISECT_DEPTH:
            return
        middle = (first + (end if estimated_end is None else estimated_end)) // 2
        if first < middle < end:
            self._drop_switches_in(first, middle, depth + 1)
            self._drop_switches_in(middle, end, depth + 1, estimated_end)

    # -- helpers ---------------------------------------------------------------------------------

    def _minimize[T](self, items: Sequence[T], fails: Callable[[Sequence[T]], bool]) -> None:
        """Remove as many items as possible, first trying all of them (ddmin: Zeller and Hildebrandt, 2002)."""
        remaining = list(items)
        if not remaining or fails([]):
            return
        parts = 2
        while len(remaining) > 1:
            size = -(-len(remaining) // parts)
            for first in range(0, len(remaining), size):
                kept = remaining[:first] + remaining[first + size :]
                if fails(kept):
                    remaining, parts = kept, max(parts - 1, 2)
                    break
            else:
                if size == 1:
                    return
                parts = min(2 * parts, len(remaining))

    def _pin_items[T](
        self, description: str, fails_with_only: Callable[[Sequence[T]], bool], items: Sequence[T]
    ) -> bool:
        """Restrict the scenario to the items that occurred, and return whether it still fails the same way."""
        if fails_with_only(items):
            return True
        self._emit(f"restricting the run to the {description} changes the failure; not reducing them")
        return False

    def _try(self, dimension: str, **changes: object) -> bool:
        """Apply ``changes`` and keep the result if it fails the same way. Return whether it was kept."""
        try:
            candidate: Scenario = replace(self._best, **changes)  # type: ignore[arg-type]
        except ConfigError:  # for example, a timeout that conflicts with the default of another
            return False
        if candidate == self._best:
            return False
        if monotonic() >= self._deadline:
            raise _TimeLimitReached
        self._tries += 1
        result = run_scenario(candidate, self._fsm)
        if result.invariant != self._invariant:
            return False
        self._best, self._result = candidate, result
        self._emit(f"{self._tries:5} runs, reduced {dimension}: {format_size(candidate, result)}")
        return True


def _merge_ranges(ranges: Sequence[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    merged: list[tuple[int, int]] = []
    for first, end in sorted(ranges):
        if merged and merged[-1][1] >= first:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((first, end))
    return tuple(merged)


def measure_size(scenario: Scenario, result: RunResult) -> dict[str, float]:
    """Return a scenario's size in each dimension that shrinking can reduce."""
    injections = len(result.strikes)
    operations = sum(
        last if spec.only is None else sum(1 for number in spec.only if number <= last)
        for spec, last in zip(scenario.clients, result.begun, strict=True)
    )
    return {
        "servers": scenario.servers,
        "virtual s": round(result.virtual_seconds, 3),
        "fault kinds": len(scenario.faults),
        "injections": injections,
        "operations": operations,
        "steps": result.steps,
    }


def format_size(scenario: Scenario, result: RunResult) -> str:
    return ", ".join(
        f"{number:g} {dimension}" for dimension, number in measure_size(scenario, result).items()
    )
