"""Checks that servers step down, campaign, compact their logs and respond on time.

Deadlines are measured in true virtual time, not by a server's own clock. Time in which a server could not
act, for example because its threads were delayed, is "excused" and does not count toward a deadline.

The docstring of invariants.py lists the invariants and their IDs.
"""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Protocol

from ...core.rules.election import majority
from ...core.rules.timing import check_quorum_timeout, pause_grace_period
from ...core.state.node_state import RaftState
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestVoteResponse,
)
from ..sim.disk import Transaction
from ..sim.server import SimServer
from ..sim.tasks import SimTask, TaskGroup
from .availability import AvailabilityChecker
from .coverage import CoverageObserver
from .futures import ApiCallChecker
from .membership import ForeignLogChecker
from .shutdown import ShutdownChecker
from .state import ClusterView, Instant, Observations

_TICK = 0.05  # Virtual seconds between checks. Checks run only when a server sends a request.
_SLACK = 0.2  # Seconds allowed for late checks, slow clocks and threads that wait for other threads.
_SLOWEST_CLOCK = 0.9  # A lower bound on the rate of a simulated clock, relative to true time.
_STRICT_SLACK = 0.01  # Replaces _SLACK if no fault affects clocks or disks and line preemption is off.
_TRANSFER_SLACK = 2.0  # Seconds allowed for a transfer in addition to two election timeouts.
_TRANSFER_COMMITS = 10  # A transfer also waits for two commit times before TimeoutNow, and eight after it.
_MAX_TRANSFER_TIMEOUTS = 60  # Each of its two steps takes at most 30 election timeouts.
_COMPACTION_TIMEOUT = 1.0  # Seconds for each compaction step.
_STOP_TIMEOUT = 3.0  # Seconds for a server's threads to exit after it stops itself.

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


class TimingChecker:
    """Periodically checks the deadlines of every server.

    Attributes:
        is_strict: Whether every delay of a server is known to the scheduler, which permits tighter bounds.
        is_suspended: Whether the servers' timeouts differ from the cluster's, so that no deadline is known.
    """

    def __init__(
        self, checker: _Checkers, cluster: ClusterView, on_violation: Callable[[str, str], None]
    ) -> None:
        self._checker = checker
        self._cluster = cluster
        self._on_violation = on_violation
        self._excused: dict[str, float] = {}
        self._was_excused: dict[str, bool] = {}
        # Each server's latest reason to reset its election timer.
        self._timer_resets: dict[str, Instant] = {}
        self._deferring: set[str] = set()  # The servers that have had a reason to campaign last.
        self._responses: dict[str, dict[str, Instant]] = {}  # Each peer's latest response, by leader.
        self._down: dict[str, tuple[TaskGroup, Instant]] = {}  # Servers that stopped themselves.
        self._availability = AvailabilityChecker(checker, cluster, on_violation)
        self._stalled_disks = StalledDiskChecker(cluster, on_violation)
        self._held_for: dict[str, dict[int, float]] = {}  # The total delay of each thread, in seconds.
        # How often each thread that was runnable at the last check had been scheduled.
        self._times_scheduled: dict[str, dict[int, int]] = {}
        # The time since which each leader has been a non-voter.
        self._non_voter_since: dict[str, Instant] = {}
        # The leader's clock at its latest request, by (leader, peer).
        self._requested_at: dict[tuple[TaskGroup, str], float] = {}
        # The leader's replication state for the peer, and its contact time, at the previous request.
        self._contacts: dict[tuple[TaskGroup, str], tuple[object, float]] = {}
        self._slowest_commit: dict[str, float] = {}  # Seconds, in the last term that each server led.
        # The first index of each log that is due for compaction, and since when it has been due.
        self._uncompacted: dict[str, tuple[int, Instant]] = {}
        self.is_strict = self.is_suspended = False
        self._due = 0.0
        self._checked_at = 0.0

    # -- events ------------------------------------------------------------------------------------

    def reset_election_timer(self, server: str) -> None:
        """Record that the server started, changed its role or has another reason to wait for a leader."""
        self._timer_resets[server] = self.instant(server)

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

    def stopping(self, server: SimServer) -> None:
        """Record that the server is about to stop."""
        self._down[server.id] = (server.group, self.instant(server.id))

    def died(self, server: SimServer) -> None:
        """Record that the server's process has exited."""
        self._check_leftovers(server)
        self._down.pop(server.id, None)

    def request_sent(self, src: SimServer, dst: SimServer, request: AnyRequest) -> None:
        """Check a request from ``src`` to ``dst``."""
        self._stalled_disks.request_sent(src, dst.id, request)
        if src.raft is not None and (leadership := src.raft._node.context.leadership) is not None:
            self._slowest_commit[src.id] = max(self._slowest_commit.get(src.id, 0.0), leadership.commit_s)
        if isinstance(request, AppendEntriesRequest):
            self._check_contact(src, dst.id)
            self._requested_at[src.group, dst.id] = src.clock.read()

    def _check_contact(self, leader: SimServer, peer: str) -> None:
        """Check that a leader records contact with a peer as of its request, not as of the response.

        A response proves nothing about the time after the request was sent (dissertation §6.4).
        """
        leadership = leader.raft._node.context.leadership if leader.raft is not None else None
        replication = leadership.peers.get(peer) if leadership is not None else None
        if replication is None:
            return
        link = leader.group, peer
        previous_replication, previous_contact = self._contacts.get(link, (None, 0.0))
        contact = replication.contact
        self._contacts[link] = replication, contact
        if (
            previous_replication is replication
            and contact != previous_contact
            and contact > self._requested_at.get(link, contact)
        ):
            late = contact - self._requested_at[link]
            self._on_violation(
                "lease",
                f"{leader.id} recorded contact with {peer} at a time {late:.6f} s after its latest request",
            )

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Record a response. ``src`` and ``dst`` are server IDs."""
        if isinstance(response, InstallSnapshotResponse) and isinstance(request, InstallSnapshotRequest):
            if response.term == request.term:
                self.reset_election_timer(src)
        elif isinstance(response, AppendEntriesResponse) and isinstance(request, AppendEntriesRequest):
            if request.term and not response.term:  # The server waits for its admission by this leader.
                self.reset_election_timer(src)
            elif response.term == request.term:
                self.reset_election_timer(src)
                responses = self._responses.get(dst)
                if responses is not None:
                    responses[src] = self.instant(dst)
        elif isinstance(response, RequestVoteResponse) and response.granted:
            self.reset_election_timer(src)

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
            # A server needs these threads to receive messages and act on them.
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
            if server.is_up and server.raft is not None:
                self._check_server(server)
        self._availability.tick(passed, self._excused)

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

    def _allowed_silence(self, leader: str) -> float:
        """Return the lease timeout, plus one grace period if the leader was delayed during its silence."""
        config = self._cluster.config
        lease = check_quorum_timeout(config)
        was_delayed = self.instant(leader).excused > self._quorum_response(leader).excused
        return lease + (pause_grace_period(config.heartbeat_timeout, lease) if was_delayed else 0.0)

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

    def _check_server(self, server: SimServer) -> None:
        config, id = self._cluster.config, server.id
        seen = self._checker.seen(id)
        if seen.role is RaftState.LEADER:
            self._check_leader_is_voter(server)
            silence = self.silence(id)
            if silence > self._allowed_silence(id) / _SLOWEST_CLOCK + _SLACK:
                self._on_violation(
                    "lease",
                    f"{id} is still the leader of term {seen.last_led_term} after {silence:.3f} s without a "
                    "response from a quorum",
                )
        elif seen.role is RaftState.FOLLOWER:
            if not self._should_campaign(server):
                self.reset_election_timer(id)  # The election timer starts only once the server may campaign.
            idle = self._since(id, self._timer_resets.get(id, Instant()))
            slack = _STRICT_SLACK if self.is_strict else _SLACK
            node = None if server.raft is None else server.raft._node.context
            goes_last = node and (
                node.fsm.applied.index < node.state.commit_index or id in node.failed_to_serve
            )
            if goes_last and idle >= config.heartbeat_timeout / 2:
                self._deferring.add(id)
            if (
                idle
                > (2.6 if id in self._deferring else 2) * config.heartbeat_timeout / _SLOWEST_CLOCK + slack
            ):
                self._on_violation(
                    "campaign",
                    f"{id} did not start an election after {idle:.3f} s without contact from a leader",
                )
        elif seen.role is RaftState.SHUTDOWN:
            self._check_leftovers(server)
            return
        self._check_compaction(server)
        self._check_transfers(server)

    def _check_compaction(self, server: SimServer) -> None:
        """Check that compaction keeps progressing while a snapshot, local or received, covers old entries."""
        first, snapshot = server.disk.first_index, server.raft._state.log.snapshot.index
        # A leader keeps the entries that a peer needs after a snapshot.
        is_held_back = any(
            peer.acked_index < server.raft.commit_index for peer in list(server.sessions.values())
        )
        if not first or is_held_back or first > snapshot - self._cluster.config.trailing_logs:
            self._uncompacted.pop(server.id, None)
            return
        # It polls for the peer, and its last check may have come too early.
        timeout = _COMPACTION_TIMEOUT + 2 * self._cluster.config.heartbeat_timeout / _SLOWEST_CLOCK
        previous_first, since = self._uncompacted.get(server.id, (0, None))
        if previous_first != first or since is None:
            self._uncompacted[server.id] = first, self.instant(server.id)
        elif self._since(server.id, since) > timeout:
            self._on_violation(
                "rest",
                f"{server.id} has not compacted its log, which starts at entry {first} although its "
                f"snapshot ends at {snapshot}",
            )

    def _check_transfers(self, server: SimServer) -> None:
        """Check that a leadership transfer completes in time, whatever its outcome."""
        timeout = 2 * self._cluster.config.election_timeout / _SLOWEST_CLOCK + _TRANSFER_SLACK
        for call in self._checker.api_calls.transfers(server.group):
            # The notifier resolves the future, and a fault may have delayed it in an earlier callback.
            scheduler = self._cluster.scheduler
            notifiers = [task for task in scheduler.tasks(server.group) if task.name.endswith("-notify")]
            held = sum(task.held_for(scheduler.time) for task in notifiers)
            if (waited := self._since(server.id, call.at)) > timeout + held + self.transfer_extension(server):
                self._on_violation(
                    "transfer", f"a leadership transfer on {server.id} is still pending after {waited:.3f} s"
                )

    def _check_leader_is_voter(self, server: SimServer) -> None:
        """Check that a leader steps down after committing its own demotion or removal (dissertation §4.2.2)."""
        seen = self._checker.seen(server.id)
        must_step_down = seen.commit >= seen.disk.members_index and not seen.disk.members.is_voter(server.id)
        if not must_step_down:
            self._non_voter_since.pop(server.id, None)
        elif (
            self._since(server.id, self._non_voter_since.setdefault(server.id, self.instant(server.id)))
            > _SLACK
        ):
            self._on_violation(
                "lease",
                f"{server.id} is still the leader of term {seen.last_led_term} after committing its own "
                "demotion or removal",
            )

    def _check_leftovers(self, server: SimServer) -> None:
        """Check that a server which stopped itself leaves no threads or pending futures."""
        group, stopped_at = self._down.get(server.id, (None, None))
        if group is None or stopped_at is None or group is not server.group or group.dead:
            return
        if any(task.is_internal and task.is_held for task in self._cluster.scheduler.tasks(group)):
            # Restart the timer while a thread is delayed.
            self._down[server.id] = group, self.instant(server.id)
            return
        extra_time = server.fsm_delay + self._cluster.config.election_timeout
        if self._since(server.id, stopped_at) < _STOP_TIMEOUT + extra_time:
            return
        self._down.pop(server.id)
        leftovers = self._checker.shutdowns.leftovers(group)
        if leftovers is not None:
            self._on_violation("I12", f"{server.id} stopped itself and left {leftovers}")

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
            if task.slot >= 0 and (task.name.endswith("-main") or task.name.startswith("net-")):
                counts[task.number] = task.times_scheduled
        self._times_scheduled[server.id] = counts
        return any(before.get(number) == count for number, count in counts.items())

    def _should_campaign(self, server: SimServer) -> bool:
        """Return whether the server is a caught-up voter that is not receiving a snapshot.

        An incoming snapshot may count as more recent contact with the leader than this checker has seen.
        """
        seen = self._checker.seen(server.id)
        if seen.hard_state.catch_up is not None or not seen.disk.members.is_voter(server.id):
            return False
        return not self._cluster.network.is_receiving_snapshot(server.address)

    def instant(self, server: str) -> Instant:
        """Return the current time, with the server's total delay so far."""
        return Instant(self._cluster.scheduler.time, self._excused.get(server, 0.0))

    def _since(self, server: str, instant: Instant) -> float:
        excused = self._excused.get(server, 0.0) - instant.excused
        return self._cluster.scheduler.time - instant.at - excused


class StalledDiskChecker:
    """Checks that a leader with a stalled log write stops sending, so that a new leader can be elected."""

    def __init__(self, cluster: ClusterView, on_violation: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._on_violation = on_violation
        # Each leader's in-flight write, and when it was first seen by the leader's own clock.
        self._writes: dict[str, tuple[Transaction | None, float]] = {}
        # The write during which each thread has already sent one late request.
        self._late: dict[tuple[TaskGroup, str, bool], Transaction] = {}

    def request_sent(self, leader: SimServer, peer: str, request: AnyRequest) -> None:
        """Check a request from ``leader`` to ``peer``."""
        if not isinstance(request, AppendEntriesRequest):
            return
        write, now = leader.disk.in_flight, leader.clock.read()
        previous_write, since = self._writes.get(leader.id, (None, 0.0))
        if write is not previous_write:
            self._writes[leader.id] = write, now
            return
        if write is None or not (write.logs or write.delete):
            return
        if leader.raft is None or leader.raft._state.is_sole_voter:
            return
        # A leader waits for up to 30 timeouts if its followers are slow too.
        timeout, scheduler = self._cluster.config.election_timeout, self._cluster.scheduler
        if min(now - since, scheduler.time - scheduler.held_until) <= 32 * timeout:
            return
        thread = leader.group, peer, request.is_heartbeat
        if self._late.get(thread) is not write:
            # Allow one late request, because the thread may have been delayed after it checked for a stall.
            self._late[thread] = write
            return
        self._on_violation(
            "lease",
            f"{leader.id} is still sending AppendEntries to {peer} although its log write has been stalled "
            f"for {now - since:.3f} s",
        )
