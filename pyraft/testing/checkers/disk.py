"""What becomes durable: logs, snapshots and ballots."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ...core.rules.election import Ballot
from ...core.state.node_state import BALLOT_KEY, RaftState
from ...log import Log, LogType
from ...snapshots.base import SnapshotMeta
from ..sim.disk import StoredSnapshot, Transaction
from ..sim.server import SimServer
from .coverage import Scout
from .election import Candidacies, VoteWatch
from .fsm import RestoreWatch
from .membership import MemberWatch
from .state import (
    ClusterView,
    DiskLog,
    Known,
    Observations,
    Seen,
    SnapshotWatch,
    ballot_in,
    snapshot_step,
    step_of,
)
from .timing import Timekeeper


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    scout: Scout
    restores: RestoreWatch
    snapshot_watch: SnapshotWatch
    timekeeper: Timekeeper
    vote_watch: VoteWatch
    candidacies: Candidacies

    @property
    def member_watch(self) -> MemberWatch: ...


class DiskWatch:
    """I2 to I5, I7 and I9, of what is on a disk."""

    def __init__(
        self, judge: _Checkers, cluster: ClusterView, known: Known, broken: Callable[[str, str], None]
    ) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._judge = judge
        self._cluster = cluster
        self._known = known
        self._broken = broken

    def changed(self, server: str, transaction: Transaction) -> None:
        """I2, I3, I7, I9: the log and the ballot on a disk have changed."""
        owner, seen = self._cluster.servers[server], self._known.seen(server)
        seen.latest_step = step_of(transaction, seen.latest_step)
        seen.steps += 1
        if transaction.delete is not None:
            first, last = transaction.delete
            if transaction.logs:  # a conflicting suffix goes in one step with what replaces it
                if first < len(seen.logs):
                    self._suffix_dropped(owner, seen, first)
            else:
                self._dropped(owner, seen, first, last)
        for log in transaction.logs:
            self._appended(owner, seen, log)
        for key, _ in transaction.values:
            if key == BALLOT_KEY:
                self._voted(server, seen, ballot_in(transaction))
        if transaction.logs:
            seen.stored_unacked = True
            everybody = [self._known.seen(voter.id) for voter in seen.disk.members.voters]
            self._judge.scout.stored(seen, everybody, len(self._known.committed))

    def snapshot_kept(self, server: str, stored: StoredSnapshot) -> None:
        """I5, I9: a snapshot is durable."""
        seen, meta = self._known.seen(server), stored.meta
        seen.latest_step = snapshot_step(stored, seen)
        seen.steps += 1
        if seen.role is RaftState.LEADER and meta.term == seen.led_in and meta.index >= len(seen.logs):
            self._judge.restores.begins(seen.disk, stored)
        is_foreign = self._judge.restores.is_one(meta.index, meta.term)
        if is_foreign:
            self._judge.restores.kept(server, stored)
        else:
            self._judge.snapshot_watch.kept(server, stored, self._known.committed)
        seen.disk.keep(meta, is_foreign)

    def _dropped(self, server: SimServer, seen: Seen, first: int, last: int) -> None:
        """Entries go and nothing comes: because of a snapshot."""
        disk, snapshot = seen.disk, self._stands_on(server, seen)
        end = len(disk.logs) - 1
        if first > disk.first and first <= end:
            self._suffix_dropped(server, seen, first)
        elif snapshot is None:
            self._broken("I9", f"{server.id} drops entries {first}..{last} behind no snapshot")
        elif last <= disk.covered:  # a newer one, which contradicts the log, may be there already
            disk.first = self._judge.restores.behind_marks(disk, last + 1)
            self._judge.scout.reached("log compacted")
        elif last < end or disk.holds_itself(snapshot):
            self._broken(
                "I9",
                f"{server.id} drops entries {first}..{last} of ..{end}; its snapshot ends at {snapshot.index}",
            )
        else:
            stands_for = self._judge.restores.log_for(snapshot, self._known.committed)
            self._replaced(server, disk, stands_for)
            disk.stand_on(snapshot.index, stands_for)
            disk.go_by(snapshot.configuration, snapshot.configuration_index)
            seen.got_snapshot = True
            self._judge.scout.reached("log replaced by a snapshot")

    def _replaced(self, server: SimServer, disk: DiskLog, stands_for: list[Log]) -> None:
        """I4: a snapshot takes the place of the log: no committed entry may go that is not in it."""
        logs, committed = disk.logs, self._known.committed
        for index in range(min(len(logs), len(committed)) - 1, 0, -1):
            if logs[index].term == committed[index].term:
                if index >= len(stands_for) or stands_for[index].term != logs[index].term:
                    self._broken("I4", f"{server.id} drops entry {index}, which is committed, for a snapshot")
                return

    def _stands_on(self, server: SimServer, seen: Seen) -> SnapshotMeta | None:
        """The durable snapshot that the server says its log goes on behind; while it starts, the newest one.

        Some may have become durable together, and the main thread looks at one after the other.
        """
        if server.raft is None:
            return seen.disk.snapshot
        position = server.raft._node.context.state.log.snapshot
        return seen.disk.snapshots.get((position.index, position.term), seen.disk.snapshot)

    def may_stand_on_snapshot(self, server: SimServer, seen: Seen, commit: int) -> None:
        """A log that was empty vanishes without a write."""
        snapshot = self._stands_on(server, seen)
        if snapshot is not None and commit >= len(seen.logs) and commit <= snapshot.index:
            seen.disk.stand_on(snapshot.index, self._judge.restores.log_for(snapshot, self._known.committed))
            seen.disk.go_by(snapshot.configuration, snapshot.configuration_index)
            seen.got_snapshot = True
            self._judge.scout.reached("snapshot installed on an empty log")

    def _suffix_dropped(self, server: SimServer, seen: Seen, first: int) -> None:
        self._judge.scout.reached("uncommitted suffix replaced")
        if seen.role is RaftState.LEADER and server.is_up:
            self._broken("I2", f"{server.id} drops entries from {first} on while it leads term {seen.led_in}")
        is_committed = (
            first < len(self._known.committed) and seen.logs[first].term == self._known.committed[first].term
        )
        # A leader of an older term, who may lack it, still writes to those who did not help to commit it.
        if is_committed and self._known.committed_in[first] <= seen.ballot.term:
            self._broken("I4", f"{server.id} drops entry {first}, which is committed")
        term, last = seen.acked
        if first <= last and term == seen.ballot.term:
            self._broken(
                "I7",
                f"{server.id} drops entries from {first} on, and acknowledged {last} in the same term {term}",
            )
        self._judge.member_watch.dropped(seen.logs[first:])
        seen.disk.cut(first)

    def _appended(self, server: SimServer, seen: Seen, log: Log) -> None:
        index, term = log.index, log.term
        if index > len(seen.logs):
            self._broken("I9", f"{server.id} stores entry {index} after entry {len(seen.logs) - 1}: a gap")
            return
        if index < len(seen.logs):
            self._suffix_dropped(server, seen, index)
        before = seen.logs[-1].term
        if term < before:
            self._broken("I3", f"{server.id} stores entry {index} of term {term} after one of term {before}")
        if term > seen.ballot.term:
            self._broken("I8", f"{server.id} stores entry {index} of term {term}; disk: {seen.ballot}")
        if seen.role is RaftState.LEADER and term < seen.ballot.term and server.is_up:
            self._broken("I7", f"{server.id} has left term {term} by its disk, and goes on leading it")
        if seen.role is RaftState.LEADER and term != seen.led_in and server.is_up:
            self._broken("I2", f"{server.id} leads term {seen.led_in} and appends an entry of term {term}")
        if before < term and index > 1 and log.type is not LogType.NOOP:
            self._broken("I6", f"{server.id} stores {log!r}, and no no-op begins its term (§8)")
        is_configuration, joined = log.type is LogType.CONFIGURATION, []
        if is_configuration:
            joined = self._judge.member_watch.stored(server.id, seen, log, self._known.committed)
        self.check_known(server, log, before)
        seen.disk.append(log)
        if is_configuration:
            self._judge.timekeeper.voters_changed(server.id)
        if any(self._known.seen(voter.id).got_snapshot for voter in joined):
            self._judge.scout.reached("new voter had got a snapshot")
        if index < len(self._known.committed) and self._known.committed[index].term != term:
            # Not wrong by itself: such a server just cannot win.  Commit checks do the rest.
            self._judge.scout.reached("stale entry stored at a committed index")

    def check_known(self, server: SimServer, log: Log, before: int) -> None:
        """I3: index and term decide the entry, and the term of the one before it, and so on."""
        known = self._known.logs.get((log.index, log.term))
        if known is None:
            self._known.logs[log.index, log.term] = (log.encoded, before)
        elif known[1] != before or known[0] != log.encoded:
            self._broken(
                "I3", f"{server.id} has another log up to entry {log.index} of term {log.term} than others"
            )

    def _voted(self, server: str, seen: Seen, ballot: Ballot) -> None:
        before = seen.ballot
        if ballot.term < before.term:
            self._broken("I7", f"{server} goes back from term {before.term} to {ballot.term}")
        if ballot.term == before.term and before.voted_for not in (None, ballot.voted_for):
            self._broken("I7", f"{server} changes its vote of term {ballot.term} from {before.voted_for}")
        if ballot.voted_for is not None:
            self._known.votes.setdefault((ballot.term, ballot.voted_for), {})[server] = None
        if self._cluster.is_recovering:
            self._judge.vote_watch.recovering(server, ballot)
        is_standing = seen.role is RaftState.CANDIDATE and ballot.voted_for == server
        if is_standing and ballot.term > before.term and self._uses_pre_votes(server):
            self._judge.candidacies.check_was_encouraged(server, seen, ballot.term)
        self._judge.vote_watch.saved(server, seen, ballot, self._known.committed)
        self._judge.scout.voted(ballot, before)
        seen.ballot = ballot

    def _uses_pre_votes(self, server: str) -> bool:
        raft = self._cluster.servers[server].raft
        return raft is not None and bool(raft._node.context.config.pre_vote)
