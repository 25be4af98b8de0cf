"""The situations that a simulated run can reach, and how often it did.

A simulator that never meets a situation proves nothing about it.  Long runs list what was never
reached, and the mix of faults is tuned until nothing is.

Recognises from outside which situations a simulated run reaches, and counts them.

It judges nothing: the judge (invariants.py) tells it what happens.
"""

from __future__ import annotations

from collections.abc import Mapping

from ...core.rules.election import Ballot, majority
from ...core.state.node_state import BALLOT_KEY, RaftState
from ...errors import (
    AbortedByRestoreError,
    ConfigError,
    CorruptStoreError,
    EnqueueTimeoutError,
    FSMFailedError,
    LeadershipLostError,
    LeadershipTransferInProgressError,
    NotLeaderError,
    NotVoterError,
    RaftError,
    RaftShutdownError,
    ReadTimeoutError,
    StorageError,
    StoreFullError,
    TransferFailedError,
)
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
)
from ..sim.disk import Transaction
from ..sim.server import SimServer
from .state import WINDOWS, ClusterView, Observations, Seen, window_of

SITUATIONS: dict[str, str] = {
    # elections
    "leader elected": "a server won an election",
    "leader elected with an uncommitted suffix": "its log ended in entries of older terms, not yet committed",
    "two leaders at once": "a server was elected while another still led an older term",
    "split vote": "two candidates of one term got votes",
    "candidate became follower": "a candidate found a leader or a later term",
    "pre-vote refused": "a voter would not vote for who asked",
    "vote refused: older log": "the candidate's log ended before the voter's",
    "vote refused: leader heard": "the voter heard from a leader a moment ago, and did not even take the term",
    "vote refused: given to another": "the voter's vote of that term was spent",
    "newborn refused to vote": "a server whose disk was lost had not caught up yet",
    "wiped server grew up": "such a server had caught up and votes again",
    # leaders
    "leader stepped down: lease": "no majority answered for too long",
    "leader stepped down: higher term": "it met a later term",
    "leader stepped down: slow write": "its own disk took longer than the election timeout",
    "leader crashed": "the process or the machine of a leader died",
    "leader frozen past its lease": "a leader went on after standing still for longer than its lease",
    "leader lost for good": "a leader died after all faults, and the others had to go on without it",
    "leader shut down in good order": "shutdown() of a leader",
    "answer for an ended leadership": "a request of a leadership that had ended was accepted by a follower",
    "commit ahead of the leader's disk": "a majority of followers held an entry before the leader's own write was done",
    "commit with a voter missing": "an entry was committed that not every voter had",
    "Figure 8": "entries of an older term were on a majority and not committed",
    # replication
    "uncommitted suffix replaced": "a follower dropped entries that another leader had",
    "stale entry stored at a committed index": "a follower took an entry that another leader's commit had overtaken",
    "follower log longer than the leader's": "a follower held more entries than the leader that asked it",
    "probe went back twice": "the place where two logs meet was found after more than one refusal",
    "stale term refused": "a leader of an older term asked for something",
    "duplicate entries received": "entries came that the follower had acknowledged before",
    "older request after a newer one": "a request came that was overtaken by a later one of its leader",
    "batch cut by count": "a message took as many entries as it may",
    "batch cut by bytes": "a message took as many bytes as it may",
    "in-flight window full": "as many messages were on their way to one follower as there may be",
    "stream broken with entries outstanding": "a stream of entries was given up before all were answered",
    "big batch": "one message brought more than 50 entries",
    "heartbeat on the fast path": "a heartbeat was answered without the main thread",
    "heartbeat on the main thread": "a heartbeat was answered by the main thread",
    # snapshots
    "log compacted": "entries that a snapshot covers were dropped",
    "log replaced by a snapshot": "a follower's log ended before a leader's snapshot, or contradicted it",
    "snapshot installed on an empty log": "a server without a log got a snapshot",
    "snapshot sent": "a leader did not have what a follower lacked, and began to send a snapshot",
    "stale snapshot ignored": "a snapshot came that said nothing new",
    "FSM restored": "a state machine began from a snapshot",
    "crash while a snapshot was stored": "a process died while its disk took a snapshot in",
    "snapshot damaged": "a bit of the newest snapshot of a server was flipped",
    "state restored from outside": "a snapshot from outside replaced the state of the cluster",
    "backup written": "a server wrote a backup while faults went on",
    "backup taken back": "... and was not restored, so that a state machine got its old state again",
    "restore refused: not leader": "... and a server that did not lead, or not any more, was asked for that",
    "restore lost with its leader": "... and nobody knew whether it would",
    "commands aborted by a restore": "commands were in the log, not committed, when it was replaced",
    "stopped by a snapshot from outside": "a server stood on one that the others had gone on without",
    "majority lost and recovered": "an operator recovered the cluster from the one server that was left",
    # members
    "configuration changed": "a leader committed a configuration after the first",
    "configuration rolled back": "a server dropped a configuration that was not committed",
    "server added": "... which had one more server",
    "removed server added again": "... that had been a member before",
    "removed server renewed": "a server that was no member any more got an empty disk",
    "nonvoter promoted": "... in which a member without a vote got one",
    "voter demoted": "... in which another voter than the leader lost its vote",
    "server removed": "... which lacked a server, not the leader",
    "leader removed itself": "... which lacked the leader",
    "leader demoted itself": "... in which the leader lost its vote",
    "address changed": "... in which a member had another address",
    "even number of voters": "... with an even number of voters",
    "odd number of voters": "... with an odd number of voters",
    "one voter left": "... with a single voter",
    "new voter had got a snapshot": "a server that was to vote had been brought up to date by a snapshot",
    "removed server knocked": "a server that is no member asked for votes",
    "candidate with an uncommitted configuration": "the configuration that a candidate went by was not committed",
    "vote asked of one who does not know the candidate's": "by the log of who was asked the candidate had no vote",
    "two changes at once": "a server was asked for a change while it had not answered another",
    "change succeeded": "whoever asked for a change was told so",
    "change refused: illegal": "an unknown server, the last voter, a taken address, or an old prev_index",
    "change refused: handing over": "... because leadership was being handed over",
    "change gave up in time": "a change waited in vain for its turn or for a new voter to catch up",
    "change lost with its leader": "a leader lost its office before a change was committed",
    # transfers
    "transfer succeeded": "the target leads",
    "transfer failed": "the target did not catch up, did not answer, or was not elected",
    "transfer refused: another goes on": "leadership was being handed over already",
    "transfer refused: no voter": "the target has no vote",
    "transfer refused: no target": "the target is no member, or the leader itself, or there is nobody else",
    "candidate told to stand": "a candidate asked for votes because its leader wanted it to",
    "refused: handing over": "a command came while leadership was being handed over",
    "campaign asked for": "somebody wanted a server to stand for election",
    "campaign refused": "... which may not",
    # reads
    "read on a leader": "a read index that a leader asked for itself",
    "read on a follower": "... and a follower",
    "read on a server without a vote": "... and a member, or former member, that has no vote",
    "state read between two commands": "a function of a reader was called with the state",
    "read through an election": "another leader was elected between a question for the read index and its answer",
    "read timed out": "nobody could tell a read index in time",
    "leadership verified": "a majority confirmed a leader after it was asked",
    "leadership not confirmed": "a server was asked whether it led, and did not, or not any more",
    # another cluster's log
    "another log refused": "a server heard that its log and the other's are not one log",
    "another log asked": "... and a request that went between two such servers without that",
    # disks and crashes
    "crash with a commit in flight": "a process died while its disk wrote",
    "commit in flight landed new": "... and what it wrote was there afterwards",
    "commit in flight landed old": "... and what it wrote was not there afterwards",
    "vote lost in a crash": "... and it was a vote or a term",
    "crash between append and ack": "a follower died after it had stored entries and before it said so",
    "crash between a leader's snapshot and the end of the old log": "a received snapshot was durable, and no more",
    "crash between a snapshot and its compaction": "an own snapshot was durable, and the log still whole",
    "crash between two steps of a compaction": "a part of what a snapshot covers was dropped",
    "all servers down": "no process ran",
    "disk wiped": "a server lost its disk",
    "stopped by a full disk": "a server stopped by itself",
    "stopped by an I/O error": "a server stopped by itself",
    "stopped by a corrupt record": "a server stopped by itself",
    "stopped by its FSM": "a server stopped by itself",
    # commands
    "refused: not leader": "a command came to a server that does not lead",
    "refused: queue full": "a command found no room in time",
    "refused: shut down": "a command came to a server that was stopping",
    "leadership lost": "the leader of a command's term lost its office before it was committed",
    "shut down with commands under way": "commands in the log of a server that stopped",
    "unknown outcome, applied": "a command was committed after its client had been told that nobody knows",
    "answer after the caller gave up": "a future was done after its caller had stopped waiting",
    "FSM far behind": "a state machine was more than 100 entries behind the commit index",
    "starvation ended": "threads that were held back ran again",
}
"""What each situation means, by name."""

_FAR_BEHIND = 100  # entries
_BIG_BATCH = 50  # entries
_FAILURES: dict[str, list[tuple[type[RaftError], str]]] = {
    "read": [(ReadTimeoutError, "read timed out")],
    "verify": [(NotLeaderError, "leadership not confirmed")],
    "change": [
        (ConfigError, "change refused: illegal"),
        (EnqueueTimeoutError, "change gave up in time"),
        (LeadershipTransferInProgressError, "change refused: handing over"),
        (LeadershipLostError, "change lost with its leader"),
    ],
    "transfer": [
        (TransferFailedError, "transfer failed"),
        (LeadershipTransferInProgressError, "transfer refused: another goes on"),
        (NotVoterError, "transfer refused: no voter"),
        (ConfigError, "transfer refused: no target"),
    ],
    "campaign": [(NotVoterError, "campaign refused")],
    "restore": [
        (NotLeaderError, "restore refused: not leader"),
        (LeadershipLostError, "restore lost with its leader"),
    ],
}
"""By kind of question: what an error of a class means."""


class Coverage(dict[str, int]):
    """How often each situation was reached; those that were not are missing."""

    def reached(self, situation: str) -> None:
        """Count ``situation``.

        Raises:
            ConfigError: it is neither in ``SITUATIONS`` nor in ``WINDOWS``.
        """
        if situation not in SITUATIONS and situation not in WINDOWS:
            raise ConfigError(f"{situation!r} is not a situation: add it to SITUATIONS with its meaning")
        self[situation] = self.get(situation, 0) + 1


def never_reached(counts: Mapping[str, int]) -> list[str]:
    """The situations that ``counts`` lacks, in the table's order."""
    return [situation for situation in SITUATIONS if not counts.get(situation)]


class _Link:
    """What one leader has sent to one follower in one term."""

    __slots__ = ("commit", "outstanding", "refusals", "term")

    def __init__(self, term: int) -> None:
        self.term = term
        self.outstanding = 0  # requests with entries that are not answered
        self.refusals = 0  # in a row
        self.commit = 0  # the highest commit index of a request that arrived


class Scout:
    """Counts situations.

    Attributes:
        coverage: of the run so far.
    """

    def __init__(self, judge: Observations, cluster: ClusterView) -> None:
        self.coverage = Coverage()
        self._judge = judge
        self._cluster = cluster
        self._links: dict[tuple[str, str], _Link] = {}
        self._candidates: dict[int, str] = {}  # term -> who got its first vote
        self._in_figure_8: set[int] = set()  # terms; only looked up
        self._was_holding = False
        self._dying: tuple[Seen, int, str] | None = None  # its steps so far, and the window that it is in

    def reached(self, situation: str) -> None:
        """Count ``situation``."""
        self.coverage.reached(situation)

    # -- roles -----------------------------------------------------------------------------------

    def role_changed(self, server: SimServer, seen: Seen, after: RaftState, silence: float) -> None:
        """``silence``: for how long a leader had no majority."""
        if seen.role is RaftState.LEADER and after is RaftState.FOLLOWER:
            config = self._cluster.config
            if seen.goes_by.term > seen.led_in:
                self.reached("leader stepped down: higher term")
            elif seen.wrote_for >= config.election_timeout * 0.9:
                self.reached("leader stepped down: slow write")
            elif silence > config.leader_lease_timeout * 0.8:
                self.reached("leader stepped down: lease")
            else:  # the request that it left for its next role brings the later term
                self.reached("leader stepped down: higher term")
        elif seen.role is RaftState.CANDIDATE and after is RaftState.FOLLOWER:
            self.reached("candidate became follower")
            seen.stood_in_vain += 1

    def elected(self, seen: Seen, others: list[Seen], committed: int) -> None:
        """``seen`` leads now; ``others`` are the servers that run; ``committed`` entries are committed."""
        self.reached("leader elected")
        if len(seen.logs) > max(committed, 2):  # every log begins with the bootstrap's entry
            self.reached("leader elected with an uncommitted suffix")
        if any(other.role is RaftState.LEADER for other in others):
            self.reached("two leaders at once")

    def voted(self, ballot: Ballot, before: Ballot) -> None:
        """A ballot is durable."""
        if ballot.voted_for is not None and ballot.newborn is None:
            first = self._candidates.setdefault(ballot.term, ballot.voted_for)
            if first != ballot.voted_for:
                self._candidates[ballot.term] = ballot.voted_for
                self.reached("split vote")
        if before.newborn is not None and ballot.newborn is None:
            self.reached("wiped server grew up")

    # -- commits ---------------------------------------------------------------------------------

    def committed(self, holders: int, voters: int) -> None:
        """A leader committed an entry that ``holders`` of the voters hold."""
        if holders < voters:
            self.reached("commit with a voter missing")

    def stored(self, seen: Seen, voters: list[Seen], uncommitted: int) -> None:
        """``seen`` has entries durable; ``uncommitted`` is the first index that is not committed."""
        if seen.role is RaftState.LEADER:
            last = seen.logs[-1]
            others = sum(other is not seen and other.holds(last.index, last.term) for other in voters)
            if others >= majority(len(voters)):
                self.reached("commit ahead of the leader's disk")
        for leader in voters:
            if leader.role is RaftState.LEADER and len(leader.logs) > uncommitted > 1:
                self._look_for_figure_8(leader, voters, uncommitted)

    def _look_for_figure_8(self, leader: Seen, voters: list[Seen], index: int) -> None:
        """Whether a leader's oldest uncommitted entry is of an older term and on a majority."""
        term, entry = leader.led_in, leader.logs[index]
        if entry.term == term or term in self._in_figure_8:
            return
        if sum(other.holds(index, entry.term) for other in voters) >= majority(len(voters)):
            self._in_figure_8.add(term)
            self.reached("Figure 8")

    # -- messages --------------------------------------------------------------------------------

    def request_sent(self, src: str, dst: str, seen: Seen, request: AnyRequest) -> None:
        """A server asks."""
        if isinstance(request, InstallSnapshotRequest):
            self.reached("snapshot sent")
        elif isinstance(request, RequestVoteRequest | RequestPreVoteRequest):
            self._asks_for_votes(src, dst, seen, request)
        if not isinstance(request, AppendEntriesRequest) or request.is_heartbeat:
            return
        link = self._link(src, dst, request.term)
        entries = request.entries
        if not entries:
            if link.outstanding:
                self.reached("stream broken with entries outstanding")
            link.outstanding = 0
            return
        link.outstanding += 1
        config, count = self._cluster.config, len(entries)
        if link.outstanding >= config.max_inflight_appends:
            self.reached("in-flight window full")
        if count >= _BIG_BATCH:
            self.reached("big batch")
        if count >= config.max_append_entries:
            self.reached("batch cut by count")
        elif entries[-1].index < len(seen.logs) - 1:
            size = sum([len(entry.encoded) for entry in entries])
            if size + len(seen.logs[entries[-1].index + 1].encoded) > config.max_append_bytes:
                self.reached("batch cut by bytes")

    def _asks_for_votes(
        self, src: str, dst: str, seen: Seen, request: RequestVoteRequest | RequestPreVoteRequest
    ) -> None:
        judge = self._judge
        if judge.members.find(src.split(":")[0]) is None:
            self.reached("removed server knocked")
        if seen.disk.members_index >= max(len(judge.committed), 2):  # 1 is the bootstrap's
            self.reached("candidate with an uncommitted configuration")
        if isinstance(request, RequestVoteRequest) and request.leadership_transfer:
            self.reached("candidate told to stand")
        if not judge.seen(dst.split(":")[0]).disk.members.is_voter(src.split(":")[0]):
            self.reached("vote asked of one who does not know the candidate's")

    def response_sent(
        self, src: str, dst: str, seen: Seen, request: AnyRequest, response: AnyResponse
    ) -> None:
        """A server answers; ``dst`` is who asked."""
        if isinstance(response, AppendEntriesResponse) and isinstance(request, AppendEntriesRequest):
            if response.term > request.term:
                self.reached("stale term refused")
            elif request.is_heartbeat:
                fast = self._cluster.scheduler.current.name.startswith("net-")
                self.reached("heartbeat on the fast path" if fast else "heartbeat on the main thread")
            else:
                self._append_answered(dst, src, seen, request, response)
        elif isinstance(response, RequestVoteResponse) and isinstance(request, RequestVoteRequest):
            if not response.granted:
                self._vote_refused(seen, request, response)
        elif isinstance(response, RequestPreVoteResponse) and not response.granted:
            self.reached("pre-vote refused")
        elif isinstance(response, InstallSnapshotResponse):
            is_stale = isinstance(request, InstallSnapshotRequest) and seen.commit > request.last_log_index
            if response.success and is_stale:
                self.reached("stale snapshot ignored")

    def _append_answered(
        self,
        leader: str,
        follower: str,
        seen: Seen,
        request: AppendEntriesRequest,
        response: AppendEntriesResponse,
    ) -> None:
        link = self._link(leader, follower, request.term)
        asker = self._judge.seen(leader.split(":")[0])
        if response.last_log >= len(asker.logs) and seen.logs[-1].term < request.term:
            self.reached("follower log longer than the leader's")
        if request.leader_commit_index < link.commit:
            self.reached("older request after a newer one")
        link.commit = max(link.commit, request.leader_commit_index)
        if not response.success:
            link.refusals += 1
            if link.refusals == 2:
                self.reached("probe went back twice")
            return
        link.refusals = 0
        if request.entries:
            link.outstanding = max(link.outstanding - 1, 0)
            if seen.acked >= (request.term, request.entries[-1].index):
                self.reached("duplicate entries received")
        if asker.goes_by.term > request.term or asker.role is not RaftState.LEADER:
            self.reached("answer for an ended leadership")

    def _vote_refused(self, seen: Seen, request: RequestVoteRequest, response: RequestVoteResponse) -> None:
        last = seen.logs[-1]
        if response.term < request.term:
            self.reached("vote refused: leader heard")
        elif response.term == request.term:
            if seen.ballot.newborn is not None:
                self.reached("newborn refused to vote")
            elif seen.ballot.voted_for not in (None, request.header.id):
                self.reached("vote refused: given to another")
            elif (last.term, last.index) > (request.last_log_term, request.last_log_index):
                self.reached("vote refused: older log")

    def _link(self, leader: str, follower: str, term: int) -> _Link:
        link = self._links.get((leader, follower))
        if link is None or link.term != term:
            link = self._links[leader, follower] = _Link(term)
        return link

    # -- ends ------------------------------------------------------------------------------------

    def crashing(self, server: SimServer, seen: Seen) -> None:
        """A process is about to die."""
        if seen.role is RaftState.LEADER:
            self.reached("leader crashed")
        if server.disk.closing:
            self.reached("crash while a snapshot was stored")
        self._look_between_steps(server, seen)
        window = window_of(server, seen)
        self._dying = None if window is None else (seen, seen.steps, window)
        if server.disk.in_flight is not None:
            self.reached("crash with a commit in flight")
        elif seen.stored_unacked and seen.role is RaftState.FOLLOWER:
            self.reached("crash between append and ack")
        others = [other for other in self._cluster.servers.values() if other is not server]
        if others and not any(other.is_up for other in others):
            self.reached("all servers down")

    def _look_between_steps(self, server: SimServer, seen: Seen) -> None:
        """Whether one durable step is done and the next one, which belongs to it, is not."""
        newest, raft = seen.disk.snapshot, server.raft
        if newest is None or raft is None or server.disk.in_flight is not None:
            return
        position, first = raft._node.context.state.log.snapshot.index, server.disk.first_index
        if newest.index > max(position, seen.commit):
            self.reached("crash between a leader's snapshot and the end of the old log")
        elif newest.index > position:
            self.reached("crash between a snapshot and its compaction")
        elif first and first <= position - self._cluster.config.trailing_logs:
            self.reached("crash between two steps of a compaction")

    def crashed(self, transaction: Transaction | None, landed: bool) -> None:
        """A process died while ``transaction`` was under way."""
        dying, self._dying = self._dying, None
        if dying is not None and dying[0].steps == dying[1]:
            self.reached(dying[2])
        if transaction is None:
            return
        self.reached("commit in flight landed new" if landed else "commit in flight landed old")
        if not landed and any(key == BALLOT_KEY for key, _ in transaction.values):
            self.reached("vote lost in a crash")

    def stopped_by_itself(self, failure: RaftError, is_stranded: bool) -> None:
        """A server could not go on; ``is_stranded``: it stands on a snapshot that the others have not got."""
        if isinstance(failure, FSMFailedError):
            self.reached("stopped by its FSM")
        elif isinstance(failure, StoreFullError):
            self.reached("stopped by a full disk")
        elif isinstance(failure, CorruptStoreError):
            self.reached(
                "stopped by a snapshot from outside" if is_stranded else "stopped by a corrupt record"
            )
        elif isinstance(failure, StorageError):
            self.reached("stopped by an I/O error")

    def stopping(self, seen: Seen, pending: int) -> None:
        """A server is asked to shut down while ``pending`` futures are open."""
        if seen.role is RaftState.LEADER:
            self.reached("leader shut down in good order")
        if pending:
            self.reached("shut down with commands under way")

    def thawed(self, seen: Seen, seconds: float) -> None:
        """A server goes on after standing still for ``seconds``."""
        if seen.role is RaftState.LEADER and seconds > self._cluster.config.leader_lease_timeout:
            self.reached("leader frozen past its lease")

    # -- commands, and the rest ------------------------------------------------------------------

    def future_failed(self, error: BaseException) -> None:
        """A command was refused or lost."""
        if isinstance(error, NotLeaderError):
            self.reached("refused: not leader")
        elif isinstance(error, EnqueueTimeoutError):
            self.reached("refused: queue full")
        elif isinstance(error, LeadershipTransferInProgressError):
            self.reached("refused: handing over")
        elif isinstance(error, LeadershipLostError):
            self.reached("leadership lost")
        elif isinstance(error, AbortedByRestoreError):
            self.reached("commands aborted by a restore")
        elif isinstance(error, RaftShutdownError) and not error.outcome_unknown:
            self.reached("refused: shut down")

    def question_failed(self, kind: str, error: BaseException) -> None:
        """A read, a change of members or a transfer was refused or lost."""
        for failures, situation in _FAILURES.get(kind, ()):
            if isinstance(error, failures):
                self.reached(situation)
                return

    def applying(self, commit: int, index: int) -> None:
        """An FSM is given the entry at ``index``."""
        if commit - index == _FAR_BEHIND:
            self.reached("FSM far behind")

    def tick(self, is_holding: bool) -> None:
        """Called now and then."""
        if self._was_holding and not is_holding:
            self.reached("starvation ended")
        self._was_holding = is_holding
