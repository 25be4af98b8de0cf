"""Recognizes and counts the situations that a simulated run reaches.

A simulation proves nothing about a situation that it never reaches. Long runs list the situations that were
never reached, so that the fault mix can be tuned until that list is empty. This module checks no invariants.
``InvariantChecker`` and its checkers pass events to it.

The situation names are the keys of the public ``RunResult.coverage``, so their spelling is fixed.
``SITUATIONS`` explains each of them. ``seen`` is what the checkers have observed of one server (state.py).
"""

from ...core.rules.election import HardState, majority
from ...core.state.node_state import HARD_STATE_KEY, RaftState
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
from ..sim.disk import CRASH_POINTS, Transaction
from ..sim.server import SimServer
from .state import WINDOWS, ClusterView, Observations, ObservedServer, current_crash_window

SITUATIONS: dict[str, str] = {
    # Elections
    "leader elected": "a server won an election",
    "leader elected with an uncommitted suffix": (
        "the new leader's log ended with uncommitted entries from older terms"
    ),
    "two leaders at once": "a server was elected while another was still the leader of an older term",
    "split vote": "two candidates received votes in the same term",
    "candidate became follower": "a candidate discovered a leader or a higher term",
    "pre-vote refused": "a voter rejected a pre-vote request",
    "vote refused: older log": "the candidate's log was less up to date than the voter's",
    "vote refused: leader heard": (
        "the voter had recent contact with a leader and did not adopt the candidate's term"
    ),
    "vote refused: given to another": "the voter had already voted for another candidate in that term",
    "newborn refused to vote": "a server that lost its disk rejected a vote because it had not caught up",
    "wiped server grew up": "a server that lost its disk caught up and may vote again",
    # Leaders
    "leader stepped down: lease": "the leader lost contact with a quorum for too long",
    "leader stepped down: higher term": "the leader discovered a higher term",
    "leader stepped down: slow write": "a write to the leader's disk took longer than the election timeout",
    "leader crashed": "the leader's process or machine crashed",
    "leader frozen past its lease": "a leader resumed after being paused for longer than its lease",
    "leader shut down in good order": "shutdown() was called on a leader",
    "answer for an ended leadership": (
        "a follower accepted a request from a leader that had since stepped down"
    ),
    "commit ahead of the leader's disk": "a quorum of followers stored an entry before the leader did",
    "commit with a voter missing": "an entry was committed before every voter had it",
    "Figure 8": "entries from an older term were stored on a majority but not committed",
    # Replication
    "uncommitted suffix replaced": "a follower truncated entries that conflicted with the leader's log",
    "stale entry stored at a committed index": (
        "a follower stored an entry that conflicts with a committed one"
    ),
    "follower log longer than the leader's": "a follower had more entries than the leader that contacted it",
    "probe went back twice": "the leader needed more than one rejection to find where two logs match",
    "stale term refused": "a follower rejected a request from the leader of an older term",
    "duplicate entries received": "a follower received entries that it had already acknowledged",
    "older request after a newer one": "a request arrived after a later request from the same leader",
    "batch cut by count": "a request reached the maximum number of entries",
    "batch cut by bytes": "a request reached the maximum size",
    "in-flight window full": "the maximum number of requests was in flight to one follower",
    "stream broken with entries outstanding": "a replication stream was abandoned with requests in flight",
    "big batch": "a request carried at least 50 entries",
    "heartbeat on the fast path": "a heartbeat was handled without the main thread",
    "heartbeat on the main thread": "a heartbeat was handled by the main thread",
    # Snapshots
    "log compacted": "entries covered by a snapshot were deleted",
    "log replaced by a snapshot": "a follower's log ended before the leader's snapshot or conflicted with it",
    "snapshot installed on an empty log": "a server with an empty log received a snapshot",
    "snapshot sent": "a leader had compacted entries that a follower needed and started to send a snapshot",
    "stale snapshot ignored": "a follower received a snapshot older than its commit index",
    "FSM restored": "a state machine restored a snapshot",
    "crash while a snapshot was stored": "a process crashed while it was storing a snapshot",
    "snapshot damaged": "a bit was flipped in a server's newest snapshot",
    "state restored from outside": "a user restore replaced the state of the cluster",
    "backup written": "a server wrote a backup while faults were active",
    "backup taken back": (
        "a staged user restore was rolled back, and the state machine returned to its old state"
    ),
    "restore refused: not leader": "a user restore was requested on a server that was not the leader",
    "restore lost with its leader": (
        "the leader stepped down during a user restore, so the outcome was unknown"
    ),
    "commands aborted by a restore": "a user restore aborted uncommitted commands",
    "stopped by a snapshot from outside": (
        "a server stopped because the cluster had continued without its user restore"
    ),
    "majority lost and recovered": "an operator recovered the cluster from its only surviving server",
    # Membership
    "configuration changed": "a leader committed a configuration other than the bootstrap configuration",
    "configuration rolled back": "a server truncated an uncommitted configuration",
    "server added": "a committed change added a server",
    "removed server added again": "a committed change added a former member",
    "removed server renewed": "a removed server received an empty disk",
    "nonvoter promoted": "a committed change promoted a non-voter",
    "voter demoted": "a committed change demoted a voter other than the leader",
    "server removed": "a committed change removed a server other than the leader",
    "leader removed itself": "a committed change removed the leader",
    "leader demoted itself": "a committed change demoted the leader",
    "address changed": "a committed change updated a member's address",
    "even number of voters": "a committed change left an even number of voters",
    "odd number of voters": "a committed change left an odd number of voters",
    "one voter left": "a committed change left a single voter",
    "new voter had got a snapshot": "a new voter had caught up from a snapshot",
    "removed server knocked": "a non-member requested votes",
    "candidate with an uncommitted configuration": (
        "a candidate campaigned under an uncommitted configuration"
    ),
    "vote asked of one who does not know the candidate's": (
        "a candidate requested a vote from a server whose configuration did not list it as a voter"
    ),
    "two changes at once": "a membership change was requested while another was pending on the same server",
    "change succeeded": "a membership change was reported as successful",
    "change refused: illegal": (
        "a change was rejected for an unknown server, the last voter, a used address or a stale prev_index"
    ),
    "change refused: handing over": "a change was rejected during a leadership transfer",
    "change gave up in time": "a change timed out in the queue or while a new voter was catching up",
    "change lost with its leader": "the leader stepped down before a change was committed",
    # Leadership transfers
    "transfer succeeded": "the target became the leader",
    "transfer failed": "the target did not catch up, did not respond or was not elected",
    "transfer refused: another goes on": "another leadership transfer was in progress",
    "transfer refused: no voter": "the target was a non-voter",
    "transfer refused: no target": (
        "the target was a non-member or the leader itself, or there was no other voter"
    ),
    "candidate told to stand": "a candidate requested votes as the target of a leadership transfer",
    "refused: handing over": "a command was rejected during a leadership transfer",
    "campaign asked for": "campaign() was called on a server",
    "campaign refused": "campaign() was called on a server that may not campaign",
    # Reads
    "read on a leader": "a leader obtained a read index",
    "read on a follower": "a follower obtained a read index",
    "read on a server without a vote": "a non-voter or former member obtained a read index",
    "state read between two commands": "a read function was called with the state",
    "read through an election": "a new leader was elected while a read index request was pending",
    "read timed out": "a read index request timed out",
    "leadership verified": "a quorum confirmed the leader after a verify_leader() call",
    "leadership not confirmed": "verify_leader() failed because the server was not the leader",
    # Foreign logs
    "another log refused": "a request was rejected because the two servers' logs are foreign to each other",
    "another log asked": "a request passed between two servers with foreign logs without that being detected",
    # Disks and crashes
    "crash with a commit in flight": "a process crashed during a disk write",
    "commit in flight landed new": "a write that was in flight survived the crash",
    "commit in flight landed old": "a write that was in flight was lost in the crash",
    "vote lost in a crash": "a vote or term that was being written was lost in the crash",
    "crash between truncation and append": "a minimal store had deleted entries but not yet replaced them",
    "crash between append and ack": "a follower crashed after storing entries but before acknowledging them",
    "crash between a leader's snapshot and the end of the old log": (
        "a process crashed after storing a received snapshot but before deleting its old log"
    ),
    "crash between a snapshot and its compaction": (
        "a local snapshot was durable, but the log was not yet compacted"
    ),
    "crash between two steps of a compaction": (
        "a process crashed after deleting only some of the entries that a snapshot covers"
    ),
    "all servers down": "no server was running",
    "disk wiped": "a server lost its disk",
    "stopped by a full disk": "a server stopped itself because its disk was full",
    "stopped by an I/O error": "a server stopped itself after an I/O error",
    "stopped by a corrupt record": "a server stopped itself after reading a corrupt record",
    "stopped by its FSM": "a server stopped itself because its FSM failed",
    # Commands
    "refused: not leader": "a command was submitted to a server that was not the leader",
    "refused: queue full": "a command timed out waiting for space in the queue",
    "refused: shut down": "a command was submitted to a server that was shutting down",
    "leadership lost": "the leader stepped down before a command was committed",
    "shut down with commands under way": "a server shut down with commands in flight",
    "unknown outcome, applied": "a command was committed after its outcome had been reported as unknown",
    "answer after the caller gave up": "a future completed after its caller had stopped waiting",
    "FSM far behind": "a state machine was 100 entries behind the commit index",
    "starvation ended": "starved threads resumed",
    # On-disk state
    "checkpoint stored": "a server with an on-disk state stored a checkpoint",
    "state commits undone": "a power loss took an on-disk state back to an earlier commit",
    "session command repeated": "a session sent a completed command again and received a result",
    **{f"crashed {point}": f"a server crashed at the crash point '{point}'" for point in CRASH_POINTS},
}
"""A description of each situation, by coverage name."""

_FAR_BEHIND = 100  # Entries.
_BIG_BATCH = 50  # Entries.
_SITUATIONS_BY_ERROR: dict[str, list[tuple[type[RaftError], str]]] = {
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
"""The situation that each error type represents, by kind of API call."""


class Coverage(dict[str, int]):
    """The number of times that each situation was reached. Situations that were never reached are absent."""

    def reached(self, situation: str) -> None:
        if situation not in SITUATIONS and situation not in WINDOWS:
            raise ConfigError(f"unknown situation {situation!r}: add it to SITUATIONS with a description")
        self[situation] = self.get(situation, 0) + 1


class _Link:
    """The replication traffic from one leader to one follower in one term."""

    __slots__ = ("commit", "outstanding", "rejections", "term")

    def __init__(self, term: int) -> None:
        self.term = term
        self.outstanding = 0  # Requests with entries that await a response.
        self.rejections = 0  # Consecutive rejections.
        self.commit = 0  # The highest commit index in any delivered request.


class CoverageObserver:
    """Recognizes situations in simulation events, and counts them in ``coverage``."""

    def __init__(self, checker: Observations, cluster: ClusterView) -> None:
        self.coverage = Coverage()
        self._checker = checker
        self._cluster = cluster
        self._links: dict[tuple[str, str], _Link] = {}
        self._candidates: dict[int, str] = {}  # The latest candidate to receive a vote, by term.
        self._in_figure_8: set[int] = set()  # Terms that were already counted.
        self._was_holding = False
        self._crashing: tuple[ObservedServer, int, str] | None = None  # Server, step count and crash window.

    def reached(self, situation: str) -> None:
        self.coverage.reached(situation)

    # -- roles -----------------------------------------------------------------------------------

    def role_changed(
        self, server: SimServer, seen: ObservedServer, after: RaftState, seconds_without_quorum: float
    ) -> None:
        """Record a change from ``seen.role`` to ``after``. Guess from the timing why a leader has stepped down."""
        if seen.role is RaftState.LEADER and after is RaftState.FOLLOWER:
            config = self._cluster.config
            if seen.published_hard_state.term > seen.last_led_term:
                self.reached("leader stepped down: higher term")
            elif seen.last_write_seconds >= config.election_timeout * 0.9:
                self.reached("leader stepped down: slow write")
            elif seconds_without_quorum > config.leader_lease_timeout * 0.8:
                self.reached("leader stepped down: lease")
            # A request with a higher term made the leader step down, and it adopts that term only as a follower.
            else:
                self.reached("leader stepped down: higher term")
        elif seen.role is RaftState.CANDIDATE and after is RaftState.FOLLOWER:
            self.reached("candidate became follower")
            seen.lost_elections += 1

    def elected(self, seen: ObservedServer, others: list[ObservedServer], committed: int) -> None:
        """Record an election, given the other running servers and the length of the committed log."""
        self.reached("leader elected")
        if len(seen.logs) > max(committed, 2):  # Every log starts with the bootstrap entry.
            self.reached("leader elected with an uncommitted suffix")
        if any(other.role is RaftState.LEADER for other in others):
            self.reached("two leaders at once")

    def voted(self, hard_state: HardState, before: HardState) -> None:
        """Record a hard state that has become durable."""
        if hard_state.voted_for is not None and hard_state.catch_up is None:
            first = self._candidates.setdefault(hard_state.term, hard_state.voted_for)
            if first != hard_state.voted_for:
                self._candidates[hard_state.term] = hard_state.voted_for
                self.reached("split vote")
        if before.catch_up is not None and hard_state.catch_up is None:
            self.reached("wiped server grew up")

    # -- commits ---------------------------------------------------------------------------------

    def committed(self, holders: int, voters: int) -> None:
        """Record that a leader committed an entry stored on ``holders`` of the voters."""
        if holders < voters:
            self.reached("commit with a voter missing")

    def stored(self, seen: ObservedServer, voters: list[ObservedServer], uncommitted: int) -> None:
        """Record that a server stored entries. ``uncommitted`` is the first uncommitted index."""
        if seen.role is RaftState.LEADER:
            last = seen.logs[-1]
            others = sum(other is not seen and other.holds(last.index, last.term) for other in voters)
            if others >= majority(len(voters)):
                self.reached("commit ahead of the leader's disk")
        for leader in voters:
            if leader.role is RaftState.LEADER and len(leader.logs) > uncommitted > 1:
                self._detect_figure_8(leader, voters, uncommitted)

    def _detect_figure_8(self, leader: ObservedServer, voters: list[ObservedServer], index: int) -> None:
        """Count "Figure 8" if the leader's first uncommitted entry is from an older term and on a majority.

        Figure 8 of the Raft paper shows that such an entry can still be overwritten.
        """
        term, entry = leader.last_led_term, leader.logs[index]
        if entry.term == term or term in self._in_figure_8:
            return
        if sum(other.holds(index, entry.term) for other in voters) >= majority(len(voters)):
            self._in_figure_8.add(term)
            self.reached("Figure 8")

    # -- messages --------------------------------------------------------------------------------

    def request_sent(self, src: str, dst: str, seen: ObservedServer, request: AnyRequest) -> None:
        if isinstance(request, InstallSnapshotRequest):
            self.reached("snapshot sent")
        elif isinstance(request, RequestVoteRequest | RequestPreVoteRequest):
            self._on_vote_request(src, dst, seen, request)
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

    def _on_vote_request(
        self, src: str, dst: str, seen: ObservedServer, request: RequestVoteRequest | RequestPreVoteRequest
    ) -> None:
        checker = self._checker
        if checker.members.find(src.split(":")[0]) is None:
            self.reached("removed server knocked")
        # Index 1 is the bootstrap configuration.
        if seen.disk.members_index >= max(len(checker.committed), 2):
            self.reached("candidate with an uncommitted configuration")
        if isinstance(request, RequestVoteRequest) and request.leadership_transfer:
            self.reached("candidate told to stand")
        if not checker.seen(dst.split(":")[0]).disk.members.is_voter(src.split(":")[0]):
            self.reached("vote asked of one who does not know the candidate's")

    def response_sent(
        self, src: str, dst: str, seen: ObservedServer, request: AnyRequest, response: AnyResponse
    ) -> None:
        """Record a response from ``src`` to the requester ``dst``."""
        if isinstance(response, AppendEntriesResponse) and isinstance(request, AppendEntriesRequest):
            if response.term > request.term:
                self.reached("stale term refused")
            elif request.is_heartbeat:
                is_fast_path = self._cluster.scheduler.current.name.startswith("net-")
                self.reached("heartbeat on the fast path" if is_fast_path else "heartbeat on the main thread")
            else:
                self._on_append_response(dst, src, seen, request, response)
        elif isinstance(response, RequestVoteResponse) and isinstance(request, RequestVoteRequest):
            if not response.granted:
                self._on_vote_rejected(seen, request, response)
        elif isinstance(response, RequestPreVoteResponse) and not response.granted:
            self.reached("pre-vote refused")
        elif isinstance(response, InstallSnapshotResponse):
            is_stale = isinstance(request, InstallSnapshotRequest) and seen.commit > request.last_log_index
            if response.success and is_stale:
                self.reached("stale snapshot ignored")

    def _on_append_response(
        self,
        leader: str,
        follower: str,
        seen: ObservedServer,
        request: AppendEntriesRequest,
        response: AppendEntriesResponse,
    ) -> None:
        link = self._link(leader, follower, request.term)
        sender = self._checker.seen(leader.split(":")[0])
        if response.last_log >= len(sender.logs) and seen.logs[-1].term < request.term:
            self.reached("follower log longer than the leader's")
        if request.leader_commit_index < link.commit:
            self.reached("older request after a newer one")
        link.commit = max(link.commit, request.leader_commit_index)
        if not response.success:
            link.rejections += 1
            if link.rejections == 2:
                self.reached("probe went back twice")
            return
        link.rejections = 0
        if request.entries:
            link.outstanding = max(link.outstanding - 1, 0)
            if seen.acked >= (request.term, request.entries[-1].index):
                self.reached("duplicate entries received")
        if sender.published_hard_state.term > request.term or sender.role is not RaftState.LEADER:
            self.reached("answer for an ended leadership")

    def _on_vote_rejected(
        self, seen: ObservedServer, request: RequestVoteRequest, response: RequestVoteResponse
    ) -> None:
        last = seen.logs[-1]
        if response.term < request.term:
            self.reached("vote refused: leader heard")
        elif response.term == request.term:
            if seen.hard_state.catch_up is not None:
                self.reached("newborn refused to vote")
            elif seen.hard_state.voted_for not in (None, request.header.id):
                self.reached("vote refused: given to another")
            elif (last.term, last.index) > (request.last_log_term, request.last_log_index):
                self.reached("vote refused: older log")

    def _link(self, leader: str, follower: str, term: int) -> _Link:
        link = self._links.get((leader, follower))
        if link is None or link.term != term:
            link = self._links[leader, follower] = _Link(term)
        return link

    # -- crashes and shutdowns -------------------------------------------------------------------

    def crashing(self, server: SimServer, seen: ObservedServer) -> None:
        if seen.role is RaftState.LEADER:
            self.reached("leader crashed")
        if server.disk.closing:
            self.reached("crash while a snapshot was stored")
        self._detect_crash_between_steps(server, seen)
        window = current_crash_window(server, seen)
        self._crashing = None if window is None else (seen, seen.steps, window)
        if server.disk.in_flight is not None:
            self.reached("crash with a commit in flight")
        elif seen.stored_unacked and seen.role is RaftState.FOLLOWER:
            self.reached("crash between append and ack")
        others = [other for other in self._cluster.servers.values() if other is not server]
        if others and not any(other.is_up for other in others):
            self.reached("all servers down")

    def _detect_crash_between_steps(self, server: SimServer, seen: ObservedServer) -> None:
        """Count a crash that falls between a durable snapshot and the log deletion that must follow it."""
        newest, raft = seen.disk.snapshot, server.raft
        if newest is None or raft is None or server.disk.in_flight is not None:
            return
        snapshot_index, first = raft._node.context.state.log.snapshot.index, server.disk.first_index
        if newest.index > max(snapshot_index, seen.commit):
            self.reached("crash between a leader's snapshot and the end of the old log")
        elif newest.index > snapshot_index:
            self.reached("crash between a snapshot and its compaction")
        elif first and first <= snapshot_index - self._cluster.config.trailing_logs:
            self.reached("crash between two steps of a compaction")

    def crashed(self, transaction: Transaction | None, landed: bool) -> None:
        """Record a crash, and whether the in-flight ``transaction`` survived it."""
        crashing, self._crashing = self._crashing, None
        if crashing is not None:
            seen, steps, window = crashing
            if seen.steps == steps:  # The second step of the window was lost.
                self.reached(window)
        if transaction is None:
            return
        self.reached("commit in flight landed new" if landed else "commit in flight landed old")
        if not landed and any(key == HARD_STATE_KEY for key, _ in transaction.values):
            self.reached("vote lost in a crash")

    def stopped_by_itself(self, failure: RaftError, has_diverged: bool) -> None:
        """``has_diverged`` says that the cluster committed other entries in place of the server's user restore."""
        if isinstance(failure, FSMFailedError):
            self.reached("stopped by its FSM")
        elif isinstance(failure, StoreFullError):
            self.reached("stopped by a full disk")
        elif isinstance(failure, CorruptStoreError):
            self.reached(
                "stopped by a snapshot from outside" if has_diverged else "stopped by a corrupt record"
            )
        elif isinstance(failure, StorageError):
            self.reached("stopped by an I/O error")

    def stopping(self, seen: ObservedServer, pending: int) -> None:
        """Record a graceful shutdown with ``pending`` incomplete futures."""
        if seen.role is RaftState.LEADER:
            self.reached("leader shut down in good order")
        if pending:
            self.reached("shut down with commands under way")

    def thawed(self, seen: ObservedServer, seconds: float) -> None:
        """Record that a server resumed after being paused for ``seconds``."""
        if seen.role is RaftState.LEADER and seconds > self._cluster.config.leader_lease_timeout:
            self.reached("leader frozen past its lease")

    # -- commands and other API calls ------------------------------------------------------------

    def future_failed(self, error: BaseException) -> None:
        """Record the failure of a command."""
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

    def api_call_failed(self, kind: str, error: BaseException) -> None:
        """Record the failure of an API call other than a command."""
        for error_type, situation in _SITUATIONS_BY_ERROR.get(kind, ()):
            if isinstance(error, error_type):
                self.reached(situation)
                return

    def applying(self, commit: int, index: int) -> None:
        if commit - index == _FAR_BEHIND:
            self.reached("FSM far behind")

    def tick(self, is_holding: bool) -> None:
        """Record whether the scheduler is starving any threads. Called periodically."""
        if self._was_holding and not is_holding:
            self.reached("starvation ended")
        self._was_holding = is_holding
