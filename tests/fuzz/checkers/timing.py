"""Checks that servers step down, campaign, compact their logs and respond on time.

``Timekeeper`` measures the time, and excuses the delays that faults cause.
The invariant "lease" follows dissertation §6.2, and "campaign" follows §5.2 of the paper.
"""

from collections.abc import Callable

from pyraft.core.rules.timing import check_quorum_timeout, pause_grace_period
from pyraft.core.state.node_state import RaftState
from pyraft.messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestVoteResponse,
)
from pyraft.testing.checkers.state import ClusterView, Instant
from pyraft.testing.checkers.timing import _SLOWEST_CLOCK, Timekeeper, _Checkers
from pyraft.testing.sim.disk import Transaction
from pyraft.testing.sim.server import SimServer
from pyraft.testing.sim.tasks import TaskGroup

from .availability import AvailabilityChecker

_SLACK = 0.2  # Seconds allowed for late checks, slow clocks and threads that wait for other threads.
_STRICT_SLACK = 0.01  # Replaces _SLACK if no fault affects clocks or disks and line preemption is off.
_TRANSFER_SLACK = 2.0  # Seconds allowed for a transfer in addition to two election timeouts.
_COMPACTION_TIMEOUT = 1.0  # Seconds for each compaction step.
_STOP_TIMEOUT = 3.0  # Seconds for a server's threads to exit after it stops itself.


class TimingChecker(Timekeeper):
    """Periodically checks the deadlines of every server."""

    def __init__(self, checker: _Checkers, cluster: ClusterView) -> None:
        super().__init__(checker, cluster)
        # Each server's latest reason to reset its election timer.
        self._timer_resets: dict[str, Instant] = {}
        self._deferring: set[str] = set()  # The servers that have had a reason to campaign last.
        self._down: dict[str, tuple[TaskGroup, Instant]] = {}  # Servers that stopped themselves.
        self._availability = AvailabilityChecker(checker, cluster, checker.violate)
        self._stalled_disks = StalledDiskChecker(cluster, checker.violate)
        # The time since which each leader has been a non-voter.
        self._non_voter_since: dict[str, Instant] = {}
        # The leader's clock at its latest request, by (leader, peer).
        self._requested_at: dict[tuple[TaskGroup, str], float] = {}
        # The leader's replication state for the peer, and its contact time, at the previous request.
        self._contacts: dict[tuple[TaskGroup, str], tuple[object, float]] = {}
        # The first index of each log that is due for compaction, and since when it has been due.
        self._uncompacted: dict[str, tuple[int, Instant]] = {}

    # -- events ------------------------------------------------------------------------------------

    def reset_election_timer(self, server: str) -> None:
        """Record that the server started, changed its role or has another reason to wait for a leader."""
        self._timer_resets[server] = self.instant(server)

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
        super().request_sent(src, dst, request)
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
        super().response_sent(src, dst, request, response)
        if isinstance(response, InstallSnapshotResponse) and isinstance(request, InstallSnapshotRequest):
            if response.term == request.term:
                self.reset_election_timer(src)
        elif isinstance(response, AppendEntriesResponse) and isinstance(request, AppendEntriesRequest):
            # A server responds without a term while it waits for its admission by this leader.
            if response.term in (0, request.term):
                self.reset_election_timer(src)
        elif isinstance(response, RequestVoteResponse) and response.granted:
            self.reset_election_timer(src)

    # -- periodic checks ---------------------------------------------------------------------------

    def _check_deadlines(self, passed: float) -> None:
        for server in self._cluster.servers.values():
            if server.is_up and server.raft is not None:
                self._check_server(server)
        self._availability.tick(passed, self._excused)

    def _allowed_silence(self, leader: str) -> float:
        """Return the lease timeout, plus one grace period if the leader was delayed during its silence."""
        config = self._cluster.config
        lease = check_quorum_timeout(config)
        was_delayed = self.instant(leader).excused > self._quorum_response(leader).excused
        return lease + (pause_grace_period(config.heartbeat_timeout, lease) if was_delayed else 0.0)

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

    def _should_campaign(self, server: SimServer) -> bool:
        """Return whether the server is a caught-up voter that is not receiving a snapshot.

        An incoming snapshot may count as more recent contact with the leader than this checker has seen.
        """
        seen = self._checker.seen(server.id)
        if seen.hard_state.catch_up is not None or not seen.disk.members.is_voter(server.id):
            return False
        return not self._cluster.network.is_receiving_snapshot(server.address)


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
