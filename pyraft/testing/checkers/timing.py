"""Keeps the time for the simulator's checks that have deadlines, such as that a waiting caller is woken promptly.

Deadlines are measured in true virtual time, not by a server's own clock. Time in which a server could not
act, for example because its threads were delayed, is "excused" and does not count toward a deadline.
``tick`` adds up that time for each server. A thread is *held* while a fault or a slow operation keeps it from running.
"""

import re
from functools import lru_cache
from typing import Protocol

from ...core.rules.election import majority
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
)
from ..sim.server import SimServer
from ..sim.tasks import SimTask
from .coverage import CoverageObserver
from .futures import ApiCallChecker
from .membership import ForeignLogChecker
from .shutdown import ShutdownChecker
from .state import Checker, ClusterView, Instant, Observations

_TICK = 0.05  # Virtual seconds between checks. Checks run only when a server sends a request.
_SLOWEST_CLOCK = 0.9  # A lower bound on the rate of a simulated clock, relative to true time.
_TRANSFER_COMMITS = 10  # A transfer may wait as long as two commits before TimeoutNow, and eight after it.
_MAX_TRANSFER_TIMEOUTS = 60  # Each of its two steps takes at most 30 election timeouts.

# A server needs these threads to receive messages and act on them.
_REQUIRED_THREADS = re.compile(r"-main$|-repl-|-beat-|^net-")


@lru_cache(maxsize=4096)
def _is_required_thread(thread: str) -> bool:
    return _REQUIRED_THREADS.search(thread) is not None


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    coverage_observer: CoverageObserver
    api_calls: ApiCallChecker
    foreign_logs: ForeignLogChecker
    shutdowns: ShutdownChecker


class Timekeeper(Checker[_Checkers]):
    """Records how long each server was delayed, and when each leader had responses from a quorum.

    The project's own tests use a subclass that also checks pyraft's deadlines, such as those for stepping down.

    Attributes:
        is_strict: Whether every delay of a server is known to the scheduler, which permits tighter bounds.
        is_suspended: Whether the servers' timeouts differ from the cluster's, so that no deadline is known.
    """

    def __init__(self, checker: _Checkers, cluster: ClusterView) -> None:
        super().__init__(checker, cluster)
        self._excused: dict[str, float] = {}
        self._was_excused: dict[str, bool] = {}
        self._responses: dict[str, dict[str, Instant]] = {}  # Each peer's latest response, by leader.
        self._held_for: dict[str, dict[int, float]] = {}  # The total delay of each thread, in seconds.
        # How often each thread that was runnable at the last check had been scheduled.
        self._times_scheduled: dict[str, dict[int, int]] = {}
        self._slowest_commit: dict[str, float] = {}  # Seconds, in the last term that each server led.
        self.is_strict = self.is_suspended = False
        self._due = 0.0
        self._checked_at = 0.0

    # -- events ------------------------------------------------------------------------------------

    def elected(self, server: str) -> None:
        """Give a new leader one lease timeout to reach its peers."""
        self._responses[server] = {}
        self._slowest_commit[server] = 0.0
        self.voters_changed(server)

    def voters_changed(self, leader: str) -> None:
        """Give a leader another lease timeout after the set of voters changes."""
        responses = self._responses.get(leader)
        if responses is not None:
            voters = self._checker.seen(leader).disk.members.voters
            responses.update({voter.id: self.instant(leader) for voter in voters})

    def request_sent(self, src: SimServer, dst: SimServer, request: AnyRequest) -> None:
        """Track the leader's slowest commit, which extends the deadline of a leadership transfer."""
        if src.raft is not None and (leadership := src.raft._node.context.leadership) is not None:
            self._slowest_commit[src.id] = max(self._slowest_commit.get(src.id, 0.0), leadership.commit_s)

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Record a response. ``src`` and ``dst`` are server IDs."""
        if isinstance(response, AppendEntriesResponse) and isinstance(request, AppendEntriesRequest):
            responses = self._responses.get(dst)
            if response.term == request.term and responses is not None:
                responses[src] = self.instant(dst)

    def reset_election_timer(self, server: str) -> None:
        """Tell a subclass that the server started, changed its role or has another reason to wait for a leader."""

    def stopping(self, server: SimServer) -> None:
        """Tell a subclass that the server is about to stop."""

    def died(self, server: SimServer) -> None:
        """Tell a subclass that the server's process has exited."""

    # -- periodic checks ---------------------------------------------------------------------------

    def tick(self) -> None:
        """Run the periodic checks if they are due."""
        now = self._cluster.scheduler.time
        if now < self._due or self.is_suspended:
            return
        self._due = now + _TICK
        passed, self._checked_at = now - self._checked_at, now
        # Leaders send more often than this.
        max_gap = max(2 * _TICK, self._cluster.config.heartbeat_timeout / 2)
        self._checker.coverage_observer.tick(self._cluster.scheduler.is_holding)
        for server in self._cluster.servers.values():
            tasks = self._cluster.scheduler.tasks(server.group)
            required = [
                task
                for task in tasks
                if (task.was_ever_held or task.waits_for) and _is_required_thread(task.name)
            ]
            excused = min(self._delay_since_last_check(server, required), passed)
            is_excused = self._is_held(tasks, required) or self._is_starved(server, tasks)
            if is_excused or self._was_excused.get(server.id) or passed > max_gap:
                excused = passed
            self._excused[server.id] = self._excused.get(server.id, 0.0) + excused
            self._was_excused[server.id] = is_excused
        self._check_deadlines(passed)

    def _check_deadlines(self, passed: float) -> None:
        """Let a subclass run its periodic checks, ``passed`` seconds after the previous ones."""

    def silence(self, leader: str) -> float:
        """Return the seconds since ``leader`` last had responses from a quorum, excluding its own delays."""
        return self._since(leader, self._quorum_response(leader))

    def _quorum_response(self, leader: str) -> Instant:
        """Return when ``leader`` last had responses from a quorum."""
        responses, now = self._responses.get(leader, {}), self.instant(leader)
        voters = [voter.id for voter in self._checker.seen(leader).disk.members.voters]
        instants = [now if voter == leader else responses.get(voter, now) for voter in voters]
        instants.sort(key=lambda instant: self._since(leader, instant))
        return instants[majority(len(instants)) - 1] if instants else now

    def could_act_for(self, server: str, since: float) -> float:
        """Return for how many seconds the server has been able to act, since ``since`` or its last delay."""
        if self._was_excused.get(server) or self._cluster.scheduler.is_holding:
            return 0.0
        return self._cluster.scheduler.time - max(since, self._cluster.scheduler.held_until)

    def transfer_extension(self, server: SimServer) -> float:
        """Return the seconds that slow commits may add to a pending transfer, or zero if there is none."""
        if not self._checker.api_calls.transfers(server.group):
            return 0.0
        maximum = _MAX_TRANSFER_TIMEOUTS * self._cluster.config.election_timeout
        return min(_TRANSFER_COMMITS * self._slowest_commit.get(server.id, 0.0), maximum) / _SLOWEST_CLOCK

    def _delay_since_last_check(self, server: SimServer, required: list[SimTask]) -> float:
        """Return the longest delay of any required thread since the last check, in seconds."""
        now, before = self._cluster.scheduler.time, self._held_for.get(server.id, {})
        held = {task.number: task.held_for(now) for task in required}
        self._held_for[server.id] = held
        return max((seconds - before.get(number, 0.0) for number, seconds in held.items()), default=0.0)

    def _is_held(self, tasks: list[SimTask], required: list[SimTask]) -> bool:
        """Return whether a required thread is delayed, or a scheduler rule is holding any of the threads.

        A thread that a rule holds may own a lock that the required threads need.
        """
        if self._cluster.scheduler.is_holding and any([task.holds for task in tasks]):
            return True
        return any([task.is_held for task in required])

    def _is_starved(self, server: SimServer, tasks: list[SimTask]) -> bool:
        """Return whether the main thread or a network thread has waited for the CPU since the last check.

        A scheduling policy can favor other threads for a long time, especially a thread that never blocks.
        """
        before, counts = self._times_scheduled.get(server.id, {}), {}
        for task in tasks:
            # A task has a slot while it is runnable.
            if task.slot >= 0 and (task.name.endswith("-main") or task.name.startswith("net-")):
                counts[task.number] = task.times_scheduled
        self._times_scheduled[server.id] = counts
        return any(before.get(number) == count for number, count in counts.items())

    def instant(self, server: str) -> Instant:
        """Return the current time, with the server's total delay so far."""
        return Instant(self._cluster.scheduler.time, self._excused.get(server, 0.0))

    def _since(self, server: str, instant: Instant) -> float:
        excused = self._excused.get(server, 0.0) - instant.excused
        return self._cluster.scheduler.time - instant.at - excused
