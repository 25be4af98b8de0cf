"""Liveness checks that follow an episode (see faults/episodes/).

During an episode, no other faults occur and clients are idle. No later command can hide work that a server
left undone, so the bounds are tight. All checks run on the fault's thread. Strings such as "I14", "office" and
"rest" are the IDs of invariants in docs/design/simulator.md. A server is *quiescent* if it has no work left.
"""

from collections.abc import Callable, Collection, Iterable

from ...core.state.node_state import RaftState
from ..checkers.availability import can_elect
from ..harness.cluster import BaseCluster
from ..sim.server import SimServer
from .final import QuiescenceCheck

_POLL_INTERVAL = 0.005  # Virtual seconds.
_ELECTIONS = 40
"""Election timeouts allowed for electing a leader. Votes may split, or may not reach the candidate."""
_ELECTIONS_WITHOUT_PRE_VOTE = 250
"""Election timeouts allowed without pre-vote.

A voter whose configuration lacks the only viable candidate keeps starting new terms and voting for itself.
The candidate reaches a new term first in only about one election in ten.
"""
_RESPONSE_ELECTION_TIMEOUTS = 15  # Election timeouts. A leader abandons an unresponsive new voter after 10.
# Additional virtual seconds, because entries may be compacted and replicated one at a time.
_QUIESCENCE_TIMEOUT = 15.0
_MAX_LEADERS = 4  # The first leaders may be deposed by a voter that has just moved to a later term.


class EpisodeChecks:
    """Waits for the conditions that must follow an episode, and reports any that time out."""

    def __init__(self, cluster: BaseCluster) -> None:
        self._cluster = cluster
        self._quiescence = QuiescenceCheck(cluster, cluster.checker.violate)

    def check_leader(
        self, healthy: Callable[[], list[SimServer]], require_leader: bool = False
    ) -> SimServer | None:
        """Wait until the healthy servers have a leader that has committed its entire log, and return it.

        Args:
            healthy: Returns the healthy servers.
            require_leader: Require a leader even if ``can_elect`` is false for these servers. Otherwise the
                result may be None.
        """
        cluster = self._cluster

        def unmet() -> Iterable[str]:
            servers = healthy()
            if self._leader_among(servers) is None and (require_leader or self._can_elect(servers)):
                ids = ", ".join(server.id for server in servers)
                yield (
                    f"{ids} should be able to elect a leader, but no leader has committed its "
                    f"log\n{cluster.describe()}"
                )

        elections = _ELECTIONS if cluster.config.pre_vote else _ELECTIONS_WITHOUT_PRE_VOTE
        self._await("I14", unmet, elections * cluster.config.election_timeout)
        return self._leader_among(healthy())

    def check_stable_leader(
        self, healthy: Callable[[], list[SimServer]], disturb: Callable[[], None], leaders: int = _MAX_LEADERS
    ) -> None:
        """Check that a leader with a quorum stays in place, regardless of other servers and of ``disturb``.

        Args:
            leaders: The number of consecutive leaders that must lose leadership before the check fails.
        """
        cluster = self._cluster
        for _ in range(leaders):
            leader = self.check_leader(healthy)
            if leader is None:
                return
            raft, term = leader.raft, leader.raft.term
            disturb()
            # Long enough for any candidate to campaign again.
            cluster.scheduler.sleep(2.5 * cluster.config.election_timeout)
            if raft.term == term and raft.state is RaftState.LEADER:
                return
        self._fail("office", f"a quorum is healthy, but {leaders} consecutive leaders lost leadership")

    def check_calls_complete(self) -> None:
        """Check that every running server completes its pending calls, even if it cannot reach its peers."""

        def unmet(excused: Collection[SimServer] = ()) -> Iterable[str]:
            for server in self._cluster.servers.values():
                if server.is_serving and not server.is_frozen and server not in excused:
                    yield from self._quiescence.pending_calls(server)

        # A server with a pending leadership transfer gets extra time, because slow commits prolong the transfer.
        extension_of = self._cluster.checker.timing.transfer_extension
        transferring = [server for server in self._cluster.servers.values() if extension_of(server)]
        extension = max(map(extension_of, transferring), default=0.0)
        self._await("I11", lambda: unmet(transferring), self._response_timeout)
        self._await("I11", unmet, self._response_timeout + extension)

    def check_start(self, server: SimServer) -> None:
        """Check that a restarted server completes interrupted work without contact with other servers."""
        self._await("start", lambda: self._quiescence.outstanding_writes(server), _QUIESCENCE_TIMEOUT)

    def check_quiescence(self, healthy: Callable[[], list[SimServer]]) -> SimServer | None:
        """Wait until the healthy members have applied the leader's log and are quiescent. Return the leader."""

        def unmet() -> Iterable[str]:
            servers = healthy()
            leader = self._leader_among(servers)
            if leader is None:
                if self._can_elect(servers):
                    yield f"there is no leader\n{self._cluster.describe()}"
                return
            for server in servers:
                if self._cluster.checker.members.find(server.id) is not None:
                    if server.raft.applied_index < leader.raft.last_index:
                        yield f"{server.id} has not applied entry {leader.raft.last_index}"
                    yield from self._quiescence.server_problems(server)

        self.check_leader(healthy)
        self._await("rest", unmet, _QUIESCENCE_TIMEOUT + self._response_timeout)
        return self._leader_among(healthy())

    def check_running(self, server: SimServer) -> None:
        """Check that a server has not stopped itself. No episode makes a disk or a state machine fail."""
        if not server.is_serving:
            self._fail("stopped", f"{server.id} stopped itself unexpectedly: {server.raft.failure!r}")

    def check_discovery_waits(self, server: SimServer, absent: SimServer) -> None:
        """Check that a wiped server still waits in discovery for ``absent``, which may rely on the wiped entries."""
        if not self._cluster.checker.seen(server.id).is_discovering:
            self._fail("I7", f"{server.id} completed discovery without a response from {absent.id}")

    def check_snapshot_taken(self, server: SimServer) -> None:
        """Check that a server on which a snapshot is due takes one that covers everything it has applied."""
        applied, log = server.raft.applied_index, server.raft._state.log

        def unmet() -> Iterable[str]:
            if log.snapshot.index < applied:
                yield f"{server.id} has not taken the snapshot that is due at entry {applied}"

        self._await("rest", unmet, _QUIESCENCE_TIMEOUT)

    def check_all_caught_up(self, servers: Collection[SimServer]) -> None:
        """Check that every member among ``servers`` that received an empty disk catches up and can vote."""
        checker = self._cluster.checker

        def unmet() -> Iterable[str]:
            for server in checker.voter_sets.member_servers():
                if server in servers and checker.is_lost(server):
                    yield f"{server.id} has not caught up after losing its disk"

        self._await("rest", unmet, _QUIESCENCE_TIMEOUT + self._response_timeout)

    @property
    def _response_timeout(self) -> float:
        config = self._cluster.config
        return _RESPONSE_ELECTION_TIMEOUTS * max(config.election_timeout, 2 * config.commit_timeout)

    def _leader_among(self, servers: list[SimServer]) -> SimServer | None:
        """Return the leader among ``servers`` that has a quorum among them and has committed its log, if any."""
        checker, ids = self._cluster.checker, {server.id for server in servers}
        for server in servers:
            seen = checker.seen(server.id)
            if seen.role is not RaftState.LEADER or seen.last_led_term != checker.last_term:
                continue
            members = seen.disk.members
            has_majority = 2 * sum(voter.id in ids for voter in members.voters) > len(members.voters)
            has_committed_log = (
                seen.commit == server.raft.last_index and seen.logs[-1].term == seen.last_led_term
            )
            if has_majority and has_committed_log and members.is_voter(server.id):
                return server
        return None

    def _can_elect(self, servers: list[SimServer]) -> bool:
        return can_elect({server.id: self._cluster.checker.seen(server.id) for server in servers})

    def _await(self, invariant: str, unmet: Callable[[], Iterable[str]], seconds: float) -> None:
        """Wait until ``unmet`` yields no description, and report a violation of ``invariant`` after ``seconds``."""
        cluster = self._cluster
        since = cluster.now
        while (description := self._first_unmet(unmet)) is not None:
            if cluster.network.has_dead_snapshots:
                since = cluster.now  # The sender can detect a dead snapshot stream only by a long timeout.
            if cluster.now - since > seconds:
                self._fail(invariant, f"{seconds:g} s after an episode: {description}")
            cluster.scheduler.sleep(_POLL_INTERVAL)

    def _first_unmet(self, unmet: Callable[[], Iterable[str]]) -> str | None:
        """Return the first unmet condition. Preemption is suspended so that no server stops during the check."""
        return self._cluster.scheduler.without_preemption(lambda: next(iter(unmet()), None))

    def _fail(self, invariant: str, description: str) -> None:
        self._cluster.checker.violate(invariant, description)
        self._cluster.scheduler.park()  # The run has ended.
