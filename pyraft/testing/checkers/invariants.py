"""What Raft promises, checked while a simulated cluster runs.

The judge watches from outside: every change of a disk at the moment when it becomes durable,
every message at the moment when it is sent, every command that an FSM was given, every future, and
what a server publishes, at the first point where another thread could see it.  Each check
costs the same however long the run is.

| id  | promise                                                    | source                 |
|-----|------------------------------------------------------------|------------------------|
| I1  | at most one leader in a term, whom a majority voted for    | §5.2 Election Safety   |
| I2  | a leader only appends, and sends nothing but its own log   | §5.3 Leader Append-Only|
| I3  | equal index and term: equal logs up to there               | §5.3 Log Matching      |
| I4  | a leader holds every entry committed before                | §5.4 Leader Completeness|
| I5  | an FSM gets what is committed, in order, each entry once   | §5.4.3 State Machine Safety |
|     | and answers the same on every server                       | §2                     |
|     | who asks for a snapshot gets all that was applied before   | §7                     |
| I6  | leaders commit what is durable on a majority and on their own disk, up to an entry of their term | §5.4.2 |
| I7  | terms, commit and applied index do not go back; one vote in a term | Figure 2       |
|     | what was acknowledged in a term is not dropped in it       | §5.3                   |
| I8  | what a server says, and what it goes by, is durable before | Figure 2, persistent state |
| I9  | applied <= committed <= log end; the log has no gap        | Figure 2               |
| I10 | a configuration entry follows a committed one, and changes one voter at most | dissertation §4.1 |
|     | who stands for election or leads goes by the latest one in its log | §4.1 |
|     | a leader proposes one only after it has committed an entry of its term | §4.1, erratum |
|     | a change is made only upon the configuration that it names | hashicorp/raft, prevIndex |
| I11 | a future is done once, and whoever waits for it is woken   | §8                     |
|     | a success names the command's entry and has the FSM's answer | §8                   |
|     | what was refused is never committed, and a change that succeeded is | §8            |
|     | no leader says that it does not lead, and no voter that it may not stand |        |
| I12 | after shutdown no thread and no future is left             | docs/design/threads.md |
| I13 | a read index covers what was committed before the question, and the FSM has it | dissertation §6.4 |
|     | a leader is confirmed only if a majority had not left its term before the question | §6.4 |
| I14 | once the faults end: a leader, equal states, new commands succeed | §5.2, §9.3      |
|     | a majority that nothing disturbs has a leader who commits, also before | §5.2       |
| transfer | it succeeds only if the target leads                  | dissertation §3.10     |
| lease | a leader that no majority answers steps down in time     | dissertation §6.2      |
| campaign | a follower that hears from nobody stands for election | §5.2                   |
| latency | with nothing wrong, things take a few round trips      | no wake-up is lost     |
| rest | when nothing is under way, logs are short, counters 0, and questions answered | |
| office | a leader who could not hand over stays             | dissertation §3.10     |
|     | nobody stands while it hears a leader, and nobody follows who was cut off or removed | §4.2.3 |
|     | nobody begins a term without pre-votes or its leader's order | dissertation §9.6    |
| start | after a crash a server starts, from its newest snapshot, and finishes what was begun | |
| log | no error is logged that nothing explains                   |                        |
| stopped | a server stops by itself only for what was done to it  |                        |

Clients' histories are checked for linearizability besides (linearizability.py).  Here is who tells the parts what
happens; what each checks:

| module                             | watches                                                       |
|------------------------------------|---------------------------------------------------------------|
| office_watch.py, vote_watch.py     | who leads and commits; whom to vote for                       |
| candidacies.py                     | who may begin a term                                          |
| disk_watch.py, log_watch.py        | logs and ballots on disks; snapshots                          |
| message_watch.py                   | what servers say                                              |
| fsm_watch.py, restore_watch.py     | state machines; snapshots from outside                        |
| future_watch.py, question_watch.py | what callers are answered                                     |
| member_watch.py, stranger_watch.py | changes of members; servers with another cluster's log        |
| punctuality.py, exercises.py       | what must happen in time                                      |
| crowds.py, offices.py              | many who ask at once; who leads while all is well             |
| at_rest.py, survival.py            | a cluster at rest, and one without a minority                 |
| availability.py                    | whether a majority gets on while faults strike the others     |
| aftermath.py, electable.py         | what follows an episode; who can elect a leader               |
| ends.py, end_checks.py             | the end of a server, and of a run (I14, I5 and I12 once more) |

What the judge knows is in known.py and seen.py.  What runs have reached is counted by the names in coverage.py and
crash_windows.py.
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

_WAKES_WITHIN = 0.5  # virtual seconds from a future's end until its waiter runs


def _undisturbed(method: Callable[[Judge, T, *Args], None]) -> Callable[[Judge, T, *Args], None]:
    """``method``, in one step even where the simulation switches between lines of production code.

    Not for a server that has another log: the promises are about the cluster's.
    """
    about_all = method.__name__ in ("renewed", "disk_wiped", "answered")
    untraced = unseen(method)

    @wraps(method)
    def call(judge: Judge, whom: T, /, *args: *Args) -> None:
        if judge.strangers.here and not about_all and judge.strangers.is_one(_name_of(whom)):
            judge.strangers.look(method.__name__, (whom, *args), judge.known.logs)
            return
        scheduler = judge._cluster.scheduler
        before, scheduler.undisturbed = scheduler.undisturbed, True
        try:
            if scheduler.lines is None:
                method(judge, whom, *args)
            else:
                untraced(judge, whom, *args)
        finally:
            scheduler.undisturbed = before

    return call


def _name_of(server: object) -> str:
    """The id of a server that is given as such, by its id or by its address."""
    return server.split(":")[0] if isinstance(server, str) else getattr(server, "id", "")


class Judge:
    """Watches a cluster.  A violation stops the simulation.

    Attributes:
        known: what it has seen so far, for all its parts.
        calm_since: from this instant on nothing is wrong any more, so commands must succeed.
        scout: counts the situations that were reached.
        futures: of commands, that were given to callers.
        questions: the futures of all else.
        restores: the snapshots from outside.
        roster: who counts on which server.
        offices, disks, messages, machines, ends: watch what their modules say.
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
        """Every committed entry, by index; the first writer wins."""
        return self.known.committed

    @property
    def last_term(self) -> int:
        """The latest term that had a leader."""
        return self.known.last_term

    @property
    def coverage(self) -> Coverage:
        """How often each situation was reached."""
        return self.scout.coverage

    def seen(self, server: str) -> Seen:
        """What is known of the server."""
        return self.known.seen(server)

    # -- members -----------------------------------------------------------------------------------

    @property
    def members(self) -> Configuration:
        """The latest committed configuration; the bootstrap's before any is committed."""
        return self.member_watch.members

    @property
    def member_watch(self) -> MemberWatch:
        """Knows the configurations."""
        if self._member_watch is None:
            self._member_watch = MemberWatch(self._cluster.configuration, self.broken, self.scout.reached)
        return self._member_watch

    def leader_of(self, term: int) -> str | None:
        """Who led that term, None if nobody did."""
        return self.known.leaders.get(term)

    def check_change(self, server: str, future: Any) -> None:
        """I10, I11: a change of members succeeded, so its configuration is committed."""
        if future.index not in self.member_watch.before:
            self.broken(
                "I11", f"{server} says that configuration {future.index} is in force: it is not committed"
            )

    def check_follows(self, change: int, upon: int) -> None:
        """I10: the change at the index ``change`` was asked for only if that at ``upon`` was still in force."""
        before = self.member_watch.before[change]
        if before != upon:
            self.broken(
                "I10", f"change {change} was to be made upon configuration {upon}, and {before} was in force"
            )

    def check_snapshot(self, raft: Raft, applied: int, index: int) -> None:
        """I5: who asks for a snapshot gets all that was applied before."""
        if index < applied:
            self.broken(
                "I5", f"{raft} was asked for a snapshot at entry {applied}, and its snapshot ends at {index}"
            )

    # -- lives and deaths --------------------------------------------------------------------------

    @_undisturbed
    def starting(self, server: SimServer) -> None:
        """A new incarnation begins."""
        self.known.seen(server.id).begin()
        self.timekeeper.sign_of_life(server.id)

    @_undisturbed
    def started(self, server: SimServer, raft: Raft) -> None:
        """It has read its disk."""
        self.ends.check_started(server, raft)

    def watch(self, server: SimServer, group: Group, raft: Raft) -> None:
        """Look at what an incarnation publishes whenever one of its threads could be switched out."""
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
        """An incarnation is about to die."""
        self.ends.check_failure(server)
        self.futures.ended(server.group)
        self.questions.ended(server.group)
        self.scout.crashing(server, self.known.seen(server.id))
        self.timekeeper.died(server)

    def stopping(self, server: SimServer) -> None:
        """An incarnation is asked to end in good order."""
        self.scout.stopping(self.known.seen(server.id), self.futures.pending(server.group))

    def damaged(self, server: str) -> None:
        """A record on the server's disk is not what it was."""
        self.known.seen(server).is_damaged = True

    def holds_its_past(self, server: SimServer) -> bool:
        """Whether everything that the server ever promised is on its disk, or made up for."""
        seen = self.known.seen(server.id)
        return not seen.is_damaged and seen.ballot.newborn is None and seen.ballot.term > 0

    def is_lost(self, server: SimServer) -> bool:
        """Whether it has lost its past, or stands on a snapshot from outside that may never be committed.

        With one such voter among three all the others are needed, so operators risk no other one.
        """
        seen = self.known.seen(server.id)
        newborn = seen.ballot.newborn
        is_wiped = not seen.ballot.term and len(seen.former.logs) > 1
        has_no_past = is_wiped or (newborn is not None and not newborn.has_joined)
        return seen.is_damaged or has_no_past or self.restores.is_stranded(seen.disk, self.known.committed)

    def may_lose_one(self) -> bool:
        """Whether operators may risk a disk: no server is lost, and none may become so by a restore."""
        is_any_lost = any(self.is_lost(server) for server in self._cluster.servers.values())
        return not is_any_lost and not self.questions.is_open(Kind.RESTORE)

    @_undisturbed
    def disk_wiped(self, server: str) -> None:
        """Its disk is empty now; what it held still counts as having been on a majority."""
        former = self.known.seen(server).disk
        self.known.servers[server] = Seen()
        self.known.servers[server].former = former
        self.scout.reached("disk wiped")

    @_undisturbed
    def renewed(self, server: str) -> None:
        """A server that is no member has a new disk: what it held before does not count any more."""
        self.strangers.leaves(server)
        self.known.servers[server] = Seen()
        self.known.servers[server].came_at = len(self.known.committed) - 1
        self.scout.reached("removed server renewed")

    @_undisturbed
    def recovering(self, server: SimServer, configuration: Configuration) -> None:
        """All others are lost for good: what ``server`` holds is all there is, and is committed from now on.

        It holds what was committed before, or this is no story to judge.
        """
        seen = self.known.seen(server.id)
        logs, last = seen.logs, len(seen.logs) - 1
        for log in self.known.committed:
            if log.index > last or logs[log.index].term != log.term:
                self.broken(
                    "I4", f"{server.id} has the longest log, and lacks entry {log.index}, which is committed"
                )
        for log in logs[len(self.known.committed) :]:
            self.offices.is_committed(server.id, log, seen.ballot.term)
        self.member_watch.recovered(configuration, last)
        self.snapshot_watch.recovered(last, configuration)
        seen.disk.go_by(configuration, last)
        # What the others had done in other terms, nobody will hear of any more.
        self.known.begin_terms()

    # -- disks, state machines and messages: see their modules -------------------------------------

    @_undisturbed
    def disk_changed(self, server: str, transaction: Transaction) -> None:
        """I2, I3, I7, I9: the log and the ballot on a disk have changed."""
        self.disks.changed(server, transaction)

    @_undisturbed
    def snapshot_kept(self, server: str, stored: StoredSnapshot) -> None:
        """I5, I9: a snapshot is durable."""
        self.disks.snapshot_kept(server, stored)

    @_undisturbed
    def applying(self, server: SimServer, log: Log) -> None:
        """I9: an FSM is about to be given ``log``: nobody may believe that it has it."""
        self.machines.applying(server, log)

    @_undisturbed
    def applied(self, server: SimServer, log: Log, result: Any) -> None:
        """I5: an FSM was given ``log`` and answered ``result``."""
        self.machines.applied(server, log, result)

    @_undisturbed
    def restoring(self, server: SimServer, meta: SnapshotMeta) -> None:
        """I9: an FSM is about to get the state of a snapshot: nobody may believe that it has it."""
        self.machines.restoring(server, meta)

    @_undisturbed
    def restored(self, server: SimServer, meta: SnapshotMeta) -> None:
        """I5: an FSM has the state of a snapshot."""
        self.machines.restored(server, meta)

    @_undisturbed
    def tried_out(self, server: SimServer, meta: SnapshotMeta | None) -> None:
        """An FSM has the state of a snapshot from outside that is none yet; or (None, or its place) its own again."""
        self.machines.tried_out(server, meta)

    @_undisturbed
    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """I1, I2, I3, I6, I8: a server speaks."""
        self.messages.request_sent(src, dst, request)

    @_undisturbed
    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """I8: what an answer promises must be on disk."""
        self.messages.response_sent(src, dst, request, response)

    # -- callers -----------------------------------------------------------------------------------

    @_undisturbed
    def asked(
        self, server: SimServer, group: Group, command: bytes, future: ApplyFuture, led_in: int | None = None
    ) -> None:
        """A caller was given ``future``.

        Args:
            led_in: what ``leads_in`` said before the call, for callers in whose middle a server may be elected.
        """
        self.futures.made(server, group, command, future, led_in)

    @_undisturbed
    def woken(self, server: SimServer, outcome: Outcome, waited_since: float) -> None:
        """I11: a caller that waited goes on."""
        done_at = outcome.answered_at
        if not done_at:
            return
        if self.timekeeper.could_act_for(server.id, max(done_at, waited_since)) > _WAKES_WITHIN:
            self.broken(
                "I11",
                f"who waited for {outcome.command!r} on {server.id} was not woken when it was done at {done_at:.6f}",
            )

    @_undisturbed
    def answered(self, outcome: Outcome) -> None:
        """I14: a client goes on, with an answer or without."""
        if outcome.in_haste or outcome.asked_at < self.calm_since:
            return
        if type(outcome.error) in (TimeoutError, EnqueueTimeoutError):
            self.broken("I14", f"nothing is wrong, but {outcome.command!r} got no answer: {outcome.error}")

    def not_applied(self, command: bytes) -> None:
        """A client was told that its command, which nobody sends twice, is in nobody's log."""
        self.known.refused[command] = None
        if command in self.known.places:
            self.broken(
                "I11", f"{command!r} was refused, and is committed as entry {self.known.places[command]}"
            )

    def in_doubt(self, command: bytes) -> None:
        """A client was told that nobody knows about its command."""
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
            self.broken("log", f"an error was logged: {text}")

    def _is_about_held_thread(self, name: str) -> bool:
        """A fault may hold a thread for longer than a shutdown waits for it."""
        return any([task.is_held and task.name == name for task in self._cluster.scheduler.tasks()])

    def _is_about_unknown_leader(self, server: str, leader: str) -> bool:
        """To who hears another leader, one that its own log does not name is like another cluster's.

        It may have been removed and speak late, or have been added without the other's knowledge.
        """
        return self.seen(server).disk.members.find(leader) is None

    def broken(self, promise: str, what: str) -> None:
        """A promise does not hold: end the simulation."""
        self._cluster.scheduler.fail(Violation(promise, what))
