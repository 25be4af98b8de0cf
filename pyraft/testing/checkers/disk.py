"""Checks the log entries, snapshots and hard states that become durable."""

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
    """Checks every durable change to a server's disk (I2 to I9)."""

    def __init__(
        self, checker: _Checkers, cluster: ClusterView, known: Known, broken: Callable[[str, str], None]
    ) -> None:
        self._checker = checker
        self._cluster = cluster
        self._known = known
        self._broken = broken

    def changed(self, server: str, transaction: Transaction) -> None:
        """Check a durable change to a server's log or hard state (I2, I3, I7, I9)."""
        owner, seen = self._cluster.servers[server], self._known.seen(server)
        seen.latest_step = step_of(transaction, seen.latest_step)
        seen.steps += 1
        if transaction.delete is not None:
            first, last = transaction.delete
            # A conflicting suffix is deleted in the same transaction as its replacement.
            if transaction.logs:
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
            self._checker.scout.stored(seen, everybody, len(self._known.committed))

    def snapshot_kept(self, server: str, stored: StoredSnapshot) -> None:
        """Check a snapshot that has become durable (I5, I9)."""
        seen, meta = self._known.seen(server), stored.meta
        seen.latest_step = snapshot_step(stored, seen)
        seen.steps += 1
        if seen.role is RaftState.LEADER and meta.term == seen.led_in and meta.index >= len(seen.logs):
            self._checker.restores.begins(seen.disk, stored)
        is_foreign = self._checker.restores.is_one(meta.index, meta.term)
        if is_foreign:
            self._checker.restores.kept(server, stored)
        else:
            self._checker.snapshot_watch.kept(server, stored, self._known.committed)
        seen.disk.keep(meta, is_foreign)

    def _dropped(self, server: SimServer, seen: Seen, first: int, last: int) -> None:
        """Check a deletion without replacement entries, which a snapshot must normally justify."""
        disk, snapshot = seen.disk, self._stands_on(server, seen)
        end = len(disk.logs) - 1
        if first > disk.first and first <= end:
            self._suffix_dropped(server, seen, first)
        elif snapshot is None:
            self._broken("I9", f"{server.id} deleted entries {first}..{last} but has no snapshot")
        elif last <= disk.covered:  # A newer snapshot that conflicts with the log may already exist.
            disk.first = self._checker.restores.behind_marks(disk, last + 1)
            self._checker.scout.reached("log compacted")
        elif last < end or disk.holds_itself(snapshot):
            self._broken(
                "I9",
                f"{server.id} deleted entries {first}..{last} of a log that ends at {end}, but its snapshot "
                f"ends at {snapshot.index}",
            )
        else:
            stands_for = self._checker.restores.log_for(snapshot, self._known.committed)
            self._replaced(server, disk, stands_for)
            disk.stand_on(snapshot.index, stands_for)
            disk.go_by(snapshot.configuration, snapshot.configuration_index)
            seen.got_snapshot = True
            self._checker.scout.reached("log replaced by a snapshot")

    def _replaced(self, server: SimServer, disk: DiskLog, stands_for: list[Log]) -> None:
        """Check that a snapshot which replaces the log covers every committed entry in that log (I4)."""
        logs, committed = disk.logs, self._known.committed
        for index in range(min(len(logs), len(committed)) - 1, 0, -1):
            if logs[index].term == committed[index].term:
                if index >= len(stands_for) or stands_for[index].term != logs[index].term:
                    self._broken(
                        "I4",
                        f"{server.id} replaced committed entry {index} with a snapshot that does not cover "
                        "it",
                    )
                return

    def _stands_on(self, server: SimServer, seen: Seen) -> SnapshotMeta | None:
        """Return the durable snapshot on which the server's log is based, or the newest one during startup.

        Several snapshots can become durable together, and the main thread processes them one at a time.
        """
        if server.raft is None:
            return seen.disk.snapshot
        position = server.raft._node.context.state.log.snapshot
        return seen.disk.snapshots.get((position.index, position.term), seen.disk.snapshot)

    def may_stand_on_snapshot(self, server: SimServer, seen: Seen, commit: int) -> None:
        """Detect a snapshot installed on an empty log, which requires no log write."""
        snapshot = self._stands_on(server, seen)
        if snapshot is not None and commit >= len(seen.logs) and commit <= snapshot.index:
            seen.disk.stand_on(
                snapshot.index, self._checker.restores.log_for(snapshot, self._known.committed)
            )
            seen.disk.go_by(snapshot.configuration, snapshot.configuration_index)
            seen.got_snapshot = True
            self._checker.scout.reached("snapshot installed on an empty log")

    def _suffix_dropped(self, server: SimServer, seen: Seen, first: int) -> None:
        self._checker.scout.reached("uncommitted suffix replaced")
        if seen.role is RaftState.LEADER and server.is_up:
            self._broken(
                "I2",
                f"{server.id} truncated its log from entry {first} while it was the leader of term "
                f"{seen.led_in}",
            )
        is_committed = (
            first < len(self._known.committed) and seen.logs[first].term == self._known.committed[first].term
        )
        # A leader of an older term may lack the entry, and can still overwrite it on servers that were not
        # part of the quorum that committed it.
        if is_committed and self._known.committed_in[first] <= seen.ballot.term:
            self._broken("I4", f"{server.id} truncated committed entry {first}")
        term, last = seen.acked
        if first <= last and term == seen.ballot.term:
            self._broken(
                "I7",
                f"{server.id} truncated its log from entry {first} after acknowledging entry {last} in the "
                f"same term {term}",
            )
        self._checker.member_watch.dropped(seen.logs[first:])
        seen.disk.cut(first)

    def _appended(self, server: SimServer, seen: Seen, log: Log) -> None:
        index, term = log.index, log.term
        if index > len(seen.logs):
            self._broken(
                "I9", f"{server.id} stored entry {index} after entry {len(seen.logs) - 1}, leaving a gap"
            )
            return
        if index < len(seen.logs):
            self._suffix_dropped(server, seen, index)
        before = seen.logs[-1].term
        if term < before:
            self._broken(
                "I3", f"{server.id} stored entry {index} of term {term} after an entry of term {before}"
            )
        if term > seen.ballot.term:
            self._broken(
                "I8",
                f"{server.id} stored entry {index} of term {term}, but its durable state is {seen.ballot}",
            )
        if seen.role is RaftState.LEADER and term < seen.ballot.term and server.is_up:
            self._broken(
                "I7",
                f"{server.id} is still acting as the leader of term {term} after persisting a later term",
            )
        if seen.role is RaftState.LEADER and term != seen.led_in and server.is_up:
            self._broken(
                "I2", f"{server.id} is the leader of term {seen.led_in} but appended an entry of term {term}"
            )
        if before < term and index > 1 and log.type is not LogType.NOOP:
            self._broken(
                "I6", f"{server.id} stored {log!r} as the first entry of its term, which must be a no-op (§8)"
            )
        is_configuration, joined = log.type is LogType.CONFIGURATION, []
        if is_configuration:
            joined = self._checker.member_watch.stored(server.id, seen, log, self._known.committed)
        self.check_known(server, log, before)
        seen.disk.append(log)
        if is_configuration:
            self._checker.timekeeper.voters_changed(server.id)
        if any(self._known.seen(voter.id).got_snapshot for voter in joined):
            self._checker.scout.reached("new voter had got a snapshot")
        if index < len(self._known.committed) and self._known.committed[index].term != term:
            # This is not a violation: the server cannot win an election, and the commit checks cover the
            # rest.
            self._checker.scout.reached("stale entry stored at a committed index")

    def check_known(self, server: SimServer, log: Log, before: int) -> None:
        """Check that the index and term determine the entry and, by induction, the log before it (I3)."""
        known = self._known.logs.get((log.index, log.term))
        if known is None:
            self._known.logs[log.index, log.term] = (log.encoded, before)
        elif known[1] != before or known[0] != log.encoded:
            self._broken(
                "I3",
                f"the log of {server.id} differs from another log up to entry {log.index} of term {log.term}",
            )

    def _voted(self, server: str, seen: Seen, ballot: Ballot) -> None:
        before = seen.ballot
        if ballot.term < before.term:
            self._broken("I7", f"{server} decreased its term from {before.term} to {ballot.term}")
        if ballot.term == before.term and before.voted_for not in (None, ballot.voted_for):
            self._broken(
                "I7", f"{server} changed its vote in term {ballot.term} after voting for {before.voted_for}"
            )
        if ballot.voted_for is not None:
            self._known.votes.setdefault((ballot.term, ballot.voted_for), {})[server] = None
        if self._cluster.is_recovering:
            self._checker.vote_watch.recovering(server, ballot)
        is_standing = seen.role is RaftState.CANDIDATE and ballot.voted_for == server
        if is_standing and ballot.term > before.term and self._uses_pre_votes(server):
            self._checker.candidacies.check_was_encouraged(server, seen, ballot.term)
        self._checker.vote_watch.saved(server, seen, ballot, self._known.committed)
        self._checker.scout.voted(ballot, before)
        seen.ballot = ballot

    def _uses_pre_votes(self, server: str) -> bool:
        raft = self._cluster.servers[server].raft
        return raft is not None and bool(raft._node.context.config.pre_vote)
