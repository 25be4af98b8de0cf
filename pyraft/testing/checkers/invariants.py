"""Checks Raft's invariants while a simulated cluster runs.

``InvariantChecker`` observes every disk write when it becomes durable, every message when it is sent, every
command that an FSM applies and every future. It also observes the state that a server publishes, at the first
point where another thread could read it. The cost of a check does not grow with the length of the run.

A ``Violation`` carries one of the IDs below. docs/design/simulator.md states each invariant in full.

| ID       | Invariant                                                       | Source                      |
|----------|-----------------------------------------------------------------|-----------------------------|
| I1       | Each term has at most one leader, elected by a quorum.          | §5.2 Election Safety        |
| I2       | A leader only appends to its log and sends only that log.       | §5.3 Leader Append-Only     |
| I3       | Logs that share an entry are identical up to that entry.        | §5.3 Log Matching           |
| I4       | A leader has every previously committed entry.                  | §5.4 Leader Completeness    |
| I5       | FSMs apply committed entries once, in order, with equal output. | §5.4.3 State Machine Safety |
| I6       | A leader commits up to an entry of its term that a quorum has.  | §5.4.2                      |
| I7       | Terms and indexes never decrease. A server votes once per term. | Figure 2                    |
| I8       | State is durable before a server reports it or acts on it.      | Figure 2                    |
| I9       | applied <= committed <= last index, and the log has no gaps.    | Figure 2                    |
| I10      | Membership changes one voter at a time, from a committed state. | Dissertation §4.1           |
| I11      | A future completes once, correctly, and wakes its waiters.      | §8                          |
| I12      | No thread or pending future remains after shutdown.             | docs/design/threads.md      |
| I13      | A read covers everything committed before the request.          | Dissertation §6.4           |
| I14      | A healthy quorum elects a leader and commits new commands.      | §5.2, §9.3                  |
| I15      | Servers with foreign logs exchange no entries or votes.         |                             |
| transfer | A leadership transfer succeeds only if the target is elected.   | Dissertation §3.10          |
| lease    | A leader that cannot reach a quorum steps down in time.         | Dissertation §6.2           |
| campaign | A follower without a leader starts an election.                 | §5.2                        |
| latency  | Without faults, operations finish within a few round trips.     |                             |
| rest     | An idle cluster has compacted logs and no pending work.         |                             |
| office   | No server disrupts a healthy leader with a needless election.   | Dissertation §4.2.3, §9.6   |
| start    | A crashed server restarts and completes interrupted work.       |                             |
| log      | No error is logged without a cause.                             |                             |
| stopped  | A server stops itself only because of an injected fault.        |                             |

The other modules in this package implement the checks, and state.py holds the observations that they share.
linearizability.py checks client histories at the end of a run. Checks that have to drive the cluster are in
``pyraft.testing.liveness``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from math import inf
from typing import Any, TypeVar, TypeVarTuple

from ...configuration import Configuration
from ...core.rules.election import Ballot
from ...core.state.node_state import NodeState, RaftState
from ...errors import EnqueueTimeoutError
from ...futures import ApplyFuture
from ...log import Log
from ...messages import AnyRequest, AnyResponse
from ...raft import Raft
from ...snapshots.base import SnapshotMeta
from ..sim.disk import StoredSnapshot, Transaction
from ..sim.line_preemption import unseen
from ..sim.server import SimServer
from ..sim.tasks import Group
from ..sim.violation import Violation as Violation
from .coverage import Coverage, Scout
from .disk import DiskWatch
from .election import Candidacies, OfficeWatch, VoteWatch
from .fsm import FsmWatch, RestoreWatch
from .futures import FutureWatch, Kind, Outcome, QuestionWatch
from .membership import MemberWatch, Roster, StrangerWatch
from .messages import MessageWatch
from .shutdown import Ends
from .state import ClusterView, Known, Seen, SnapshotWatch
from .timing import Timekeeper

T = TypeVar("T")
Args = TypeVarTuple("Args")

_WAKES_WITHIN = 0.5  # Virtual seconds from the completion of a future until its waiter runs.


def _undisturbed(method: Callable[[Judge, T, *Args], None]) -> Callable[[Judge, T, *Args], None]:
    """Make an observer method atomic, even if the simulation preempts threads between lines.

    Events from a server with a foreign log go to ``ForeignLogChecker`` instead, because the other invariants
    apply only to the cluster's own log. Both this decorator and that checker identify events by method name.
    """
    about_all = method.__name__ in ("renewed", "disk_wiped", "answered")
    untraced = unseen(method)

    @wraps(method)
    def call(checker: Judge, whom: T, /, *args: *Args) -> None:
        if checker.strangers.here and not about_all and checker.strangers.is_one(_name_of(whom)):
            checker.strangers.look(method.__name__, (whom, *args), checker.known.logs)
            return
        scheduler = checker._cluster.scheduler
        before, scheduler.undisturbed = scheduler.undisturbed, True
        try:
            if scheduler.lines is None:
                method(checker, whom, *args)
            else:
                untraced(checker, whom, *args)
        finally:
            scheduler.undisturbed = before

    return call


def _name_of(server: object) -> str:
    """Return the server ID for a ``SimServer``, a server ID or an address."""
    return server.split(":")[0] if isinstance(server, str) else getattr(server, "id", "")


class Judge:
    """The observer that dispatches simulation events to the checkers. A violation stops the simulation.

    Attributes:
        observed: The observations so far, shared by all checkers.
        healthy_since: The time from which the cluster is fault-free, so that commands must succeed.
        coverage_observer: Counts the situations that the run reaches.
        futures: Checks the futures of commands.
        api_calls: Checks the futures of all other API calls.
        restores: Tracks user restores.
        voter_sets: Reports which configurations include a server.
    """

    def __init__(self, cluster: ClusterView) -> None:
        self._cluster = cluster
        self.known = known = Known()
        self.calm_since = inf
        self.scout = Scout(self, cluster)
        self.futures = FutureWatch(self, cluster, self.broken)
        self.questions = QuestionWatch(self, cluster, self.broken)
        self.timekeeper = Timekeeper(self, cluster, self.broken)
        self.vote_watch = VoteWatch(self.broken)
        self.candidacies = Candidacies(self.broken)
        self.snapshot_watch = SnapshotWatch(self.broken)
        self.restores = RestoreWatch(self.broken, cluster.written_anew)
        self._member_watch: MemberWatch | None = None
        self.strangers = StrangerWatch(self.broken, self.scout.reached)
        self.roster = Roster(cluster, known.servers, lambda: self.member_watch)
        self.offices = OfficeWatch(self, cluster, known, self.broken)
        self.disks = DiskWatch(self, cluster, known, self.broken)
        self.messages = MessageWatch(self, cluster, known, self.broken)
        self.machines = FsmWatch(self, cluster, known, self.broken)
        self.ends = Ends(self, cluster, known, self.broken)

    @property
    def committed(self) -> list[Log]:
        """The committed entries, by index. The first entry committed at an index is kept."""
        return self.known.committed

    @property
    def last_term(self) -> int:
        """The latest term that had a leader."""
        return self.known.last_term

    @property
    def coverage(self) -> Coverage:
        """The number of times that each situation was reached."""
        return self.scout.coverage

    def seen(self, server: str) -> Seen:
        """Return the observed state of a server."""
        return self.known.seen(server)

    # -- membership --------------------------------------------------------------------------------

    @property
    def members(self) -> Configuration:
        """The latest committed configuration, or the bootstrap configuration if none is committed."""
        return self.member_watch.members

    @property
    def member_watch(self) -> MemberWatch:
        """The membership checker, created on first use."""
        if self._member_watch is None:
            self._member_watch = MemberWatch(self._cluster.configuration, self.broken, self.scout.reached)
        return self._member_watch

    def leader_of(self, term: int) -> str | None:
        """Return the ID of the leader of ``term``, or None if the term had no leader."""
        return self.known.leaders.get(term)

    def check_change(self, server: str, future: Any) -> None:
        """Check that the configuration of a successful membership change is committed (I11)."""
        if future.index not in self.member_watch.before:
            self.broken(
                "I11",
                f"{server} reported that configuration {future.index} is in effect, but it is not committed",
            )

    def check_follows(self, change: int, upon: int) -> None:
        """Check that the conditional change at index ``change`` directly follows its ``prev_index`` (I10)."""
        before = self.member_watch.before[change]
        if before != upon:
            self.broken(
                "I10",
                f"membership change {change} required configuration {upon}, but configuration {before} "
                "was in effect",
            )

    def check_snapshot(self, raft: Raft, applied: int, index: int) -> None:
        """Check that a requested snapshot covers everything applied before the request (I5)."""
        if index < applied:
            self.broken(
                "I5",
                f"{raft} had applied entry {applied} when a snapshot was requested, but the snapshot "
                f"ends at {index}",
            )

    # -- server lifecycle --------------------------------------------------------------------------

    @_undisturbed
    def starting(self, server: SimServer) -> None:
        """Record that a new incarnation of the server is starting."""
        self.known.seen(server.id).begin()
        self.timekeeper.sign_of_life(server.id)

    @_undisturbed
    def started(self, server: SimServer, raft: Raft) -> None:
        """Check the state that the server loaded from its disk."""
        self.ends.check_started(server, raft)

    def watch(self, server: SimServer, group: Group, raft: Raft) -> None:
        """Observe an incarnation's published state at every point where one of its threads can be preempted."""
        state: NodeState = raft._state
        role: RaftState | None = None
        ballot: Ballot | None = None
        commit = 0

        def look() -> None:
            nonlocal role, ballot, commit
            if state.commit_index != commit or state.role is not role or state.ballot is not ballot:
                commit, role, ballot = state.commit_index, state.role, state.ballot
                self._published(server, raft, role, ballot, commit)

        group.watch = look

    @_undisturbed
    def _published(self, server: SimServer, raft: Raft, role: RaftState, ballot: Ballot, commit: int) -> None:
        self.offices.published(server, raft, role, ballot, commit)

    @_undisturbed
    def crashing(self, server: SimServer) -> None:
        """Run the final checks for an incarnation that is about to crash."""
        self.ends.check_failure(server)
        self.futures.ended(server.group)
        self.questions.ended(server.group)
        self.scout.crashing(server, self.known.seen(server.id))
        self.timekeeper.died(server)

    def stopping(self, server: SimServer) -> None:
        """Record that an incarnation is about to shut down gracefully."""
        self.scout.stopping(self.known.seen(server.id), self.futures.pending(server.group))

    def damaged(self, server: str) -> None:
        """Record that a fault corrupted a record on the server's disk."""
        self.known.seen(server).is_damaged = True

    def holds_its_past(self, server: SimServer) -> bool:
        """Return whether the server's durable state is intact, or it has caught up after losing its disk."""
        seen = self.known.seen(server.id)
        return not seen.is_damaged and seen.ballot.newborn is None and seen.ballot.term > 0

    def is_lost(self, server: SimServer) -> bool:
        """Return whether the server has lost durable state or depends on an uncommitted user restore.

        With one such voter out of three, the cluster needs both other voters, so the simulated operator must
        not risk another disk.
        """
        seen = self.known.seen(server.id)
        newborn = seen.ballot.newborn
        is_wiped = not seen.ballot.term and len(seen.former.logs) > 1
        has_no_past = is_wiped or (newborn is not None and not newborn.has_joined)
        return seen.is_damaged or has_no_past or self.restores.is_stranded(seen.disk, self.known.committed)

    def may_lose_one(self) -> bool:
        """Return whether a disk can safely be lost: no server is lost and no user restore is in flight."""
        is_any_lost = any(self.is_lost(server) for server in self._cluster.servers.values())
        return not is_any_lost and not self.questions.is_open(Kind.RESTORE)

    @_undisturbed
    def disk_wiped(self, server: str) -> None:
        """Record that a server's disk was erased. Its former entries still count toward past quorums."""
        former = self.known.seen(server).disk
        self.known.servers[server] = Seen()
        self.known.servers[server].former = former
        self.scout.reached("disk wiped")

    @_undisturbed
    def renewed(self, server: str) -> None:
        """Record that a non-member received an empty disk. Its former entries no longer count."""
        self.strangers.leaves(server)
        self.known.servers[server] = Seen()
        self.known.servers[server].came_at = len(self.known.committed) - 1
        self.scout.reached("removed server renewed")

    @_undisturbed
    def recovering(self, server: SimServer, configuration: Configuration) -> None:
        """Record a disaster recovery from ``server``, whose entire log counts as committed from now on.

        All other servers are permanently lost. The survivor must hold every entry that was committed before.
        """
        seen = self.known.seen(server.id)
        logs, last = seen.logs, len(seen.logs) - 1
        for log in self.known.committed:
            if log.index > last or logs[log.index].term != log.term:
                self.broken(
                    "I4", f"{server.id} has the longest log but is missing committed entry {log.index}"
                )
        for log in logs[len(self.known.committed) :]:
            self.offices.is_committed(server.id, log, seen.ballot.term)
        self.member_watch.recovered(configuration, last)
        self.snapshot_watch.recovered(last, configuration)
        seen.disk.go_by(configuration, last)
        # The terms and votes of the lost servers can no longer affect the cluster.
        self.known.begin_terms()

    # -- disks, state machines and messages --------------------------------------------------------

    @_undisturbed
    def disk_changed(self, server: str, transaction: Transaction) -> None:
        """Check a durable change to a server's log or hard state (I2, I3, I7, I9)."""
        self.disks.changed(server, transaction)

    @_undisturbed
    def snapshot_kept(self, server: str, stored: StoredSnapshot) -> None:
        """Check a snapshot that has become durable (I5, I9)."""
        self.disks.snapshot_kept(server, stored)

    @_undisturbed
    def applying(self, server: SimServer, log: Log) -> None:
        """Check that ``log`` is not reported as applied before the FSM receives it (I9)."""
        self.machines.applying(server, log)

    @_undisturbed
    def applied(self, server: SimServer, log: Log, result: Any) -> None:
        """Check that the FSM was allowed to apply ``log`` and that ``result`` matches other servers (I5)."""
        self.machines.applied(server, log, result)

    @_undisturbed
    def restoring(self, server: SimServer, meta: SnapshotMeta) -> None:
        """Check that a snapshot is not reported as applied before the FSM restores it (I9)."""
        self.machines.restoring(server, meta)

    @_undisturbed
    def restored(self, server: SimServer, meta: SnapshotMeta) -> None:
        """Check a snapshot that the FSM has restored (I5)."""
        self.machines.restored(server, meta)

    @_undisturbed
    def tried_out(self, server: SimServer, meta: SnapshotMeta | None) -> None:
        """Record that the FSM loaded a staged user restore, or rolled it back."""
        self.machines.tried_out(server, meta)

    @_undisturbed
    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Check an outgoing request (I1, I2, I3, I6, I8)."""
        self.messages.request_sent(src, dst, request)

    @_undisturbed
    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Check that everything a response acknowledges is durable (I8)."""
        self.messages.response_sent(src, dst, request, response)

    # -- callers -----------------------------------------------------------------------------------

    @_undisturbed
    def asked(
        self, server: SimServer, group: Group, command: bytes, future: ApplyFuture, led_in: int | None = None
    ) -> None:
        """Start tracking the future that ``apply`` returned for ``command``.

        Args:
            led_in: The result of ``leader_term`` before the call. Pass it if the server may be elected during
                the call.
        """
        self.futures.made(server, group, command, future, led_in)

    @_undisturbed
    def woken(self, server: SimServer, outcome: Outcome, waited_since: float) -> None:
        """Check that a waiting caller was woken promptly after its future completed (I11)."""
        done_at = outcome.answered_at
        if not done_at:
            return
        if self.timekeeper.could_act_for(server.id, max(done_at, waited_since)) > _WAKES_WITHIN:
            self.broken(
                "I11",
                f"the caller waiting for {outcome.command!r} on {server.id} was not woken when the future "
                f"completed at {done_at:.6f}",
            )

    @_undisturbed
    def answered(self, outcome: Outcome) -> None:
        """Check that a client's command did not time out on a healthy cluster (I14)."""
        if outcome.in_haste or outcome.asked_at < self.calm_since:
            return
        if type(outcome.error) in (TimeoutError, EnqueueTimeoutError):
            self.broken("I14", f"{outcome.command!r} timed out on a healthy cluster: {outcome.error}")

    def not_applied(self, command: bytes) -> None:
        """Record that a command was reported as not applied. Commands are unique, so it must never commit."""
        self.known.refused[command] = None
        if command in self.known.places:
            self.broken(
                "I11", f"{command!r} was rejected but is committed as entry {self.known.places[command]}"
            )

    def in_doubt(self, command: bytes) -> None:
        """Record that a command's outcome was reported as unknown."""
        self.known.open[command] = None

    def logged_error(
        self, text: str, stuck_thread: str | None = None, unknown_leader: tuple[str, str] | None = None
    ) -> None:
        """Fail the run for an error that pyraft logged, unless a fault explains it.

        Args:
            stuck_thread: The thread that a shutdown gave up waiting for, if the error reports one.
            unknown_leader: The ids of a server and of the leader that it rejected as a non-member.
        """
        if not (
            self.strangers.expects(text)
            or (unknown_leader is not None and self._is_about_unknown_leader(*unknown_leader))
            or (stuck_thread is not None and self._is_about_held_thread(stuck_thread))
        ):
            self.broken("log", f"unexpected error in the log: {text}")

    def _is_about_held_thread(self, name: str) -> bool:
        """Return whether a fault is delaying the named thread, which can outlast the shutdown timeout."""
        return any([task.is_held and task.name == name for task in self._cluster.scheduler.tasks()])

    def _is_about_unknown_leader(self, server: str, leader: str) -> bool:
        """Return whether ``leader`` is absent from the latest configuration in the log of ``server``.

        A server that already follows another leader treats such a leader as foreign. That is expected if the
        leader was removed and its message is late, or if the server has not yet learned that the leader was
        added.
        """
        return self.seen(server).disk.members.find(leader) is None

    def broken(self, invariant: str, what: str) -> None:
        """Report a violated invariant and stop the simulation."""
        self._cluster.scheduler.fail(Violation(invariant, what))
