"""The leader's in-flight entries: committing them and passing them to the FSM.

Main thread only.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from ...configuration import Configuration
from ...futures import RaftFuture
from ...log import Log
from ..context import NodeContext
from ..reads.rounds import ReadIndexRounds
from ..rules.commitment import leader_commit_index
from ..state.leadership import Leadership
from .membership import MembershipChanges
from .peers import Peers


class InflightBatch(NamedTuple):
    """Entries that were appended together and are not committed yet, with their futures."""

    logs: Sequence[Log]
    futures: Sequence[RaftFuture[Any] | None]
    appended_at: float  # time of the append


class CommitListener(Protocol):
    """The part of the leader that ``InflightList`` calls."""

    def configuration_committed(self) -> None:
        """Handle the commit of the latest configuration."""


class InflightList:
    """The uncommitted entries of one term of leadership, and the logic that commits them.

    Attributes:
        first_of_term: The index of the leader's first entry. Until that entry is committed, the commit index
            may be lower than an index that an earlier leader acknowledged.
        written: The last index that is durable in the leader's own log.
        in_flight: The batches that are appended but not committed, in log order.
    """

    def __init__(
        self,
        node: NodeContext,
        leadership: Leadership,
        peers: Peers,
        reads: ReadIndexRounds,
        changes: MembershipChanges,
        leader: CommitListener,
    ) -> None:
        self._node = node
        self._leadership = leadership
        self._peers = peers
        self._reads = reads
        self._changes = changes
        self._leader = leader
        self.written = node.state.log.last.index
        self.first_of_term = self.written + 1
        self.in_flight: deque[InflightBatch] = deque()
        self._counted: Configuration | None = None  # the configuration that the next two are derived from
        self._other_voters: list[str] = []
        self._is_voter = False

    def on_written(self, index: int) -> None:
        """Count the leader's own log as durable up to ``index``."""
        self.written = index
        # The main thread handles no acknowledgment during the write, so no peer counts for these entries yet. A commit
        # is possible only without other voters, or if a new configuration has a quorum for earlier entries.
        if not self._other_voters or self._node.state.configurations.latest is not self._counted:
            self.advance()

    def _find_voters(self, configuration: Configuration) -> None:
        self._counted = configuration
        self._other_voters = [voter.id for voter in configuration.voters if voter.id != self._node.id]
        self._is_voter = configuration.is_voter(self._node.id)

    def advance(self) -> None:
        """Commit the entries that a quorum has persisted, and pass them to the FSM in one batch."""
        state, peers = self._node.state, self._peers.by_id
        if state.configurations.latest is not self._counted:
            self._find_voters(state.configurations.latest)
        matched = [self.written] if self._is_voter else []
        for id in self._other_voters:
            matched.append(peers[id].replication.match_index if id in peers else 0)
        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)
        # A quorum of followers may acknowledge entries before the leader's own write has finished. Raft
        # allows committing them, but the leader applies only entries that are durable in its own log.
        commit = min(commit, self.written)
        if commit <= state.commit_index:
            return
        before, configuration = state.commit_index, state.configurations.committed_index
        state.advance_commit(commit)
        self._leadership.commit_index = commit
        self._send_to_fsm(before, commit)
        self._peers.announce_commit()
        if before < self.first_of_term <= commit:
            self._reads.own_term_committed()
        if state.configurations.committed_index != configuration:
            self._leader.configuration_committed()
        if self._changes.is_waiting:
            self._changes.advance()

    def reset_to_snapshot(self, index: int) -> None:
        """Reset the indexes after a snapshot at ``index`` has replaced the log."""
        self._leadership.commit_index = self.written = index
        # Treat this as the start of the term: the restored state must not be read until the no-op that
        # follows the snapshot is committed.
        self.first_of_term = index + 1

    def drain(self) -> list[RaftFuture[Any]]:
        futures = [future for batch in self.in_flight for future in batch.futures if future is not None]
        self.in_flight.clear()
        return futures

    def _send_to_fsm(self, before: int, commit: int) -> None:
        """Pass the committed prefix of the in-flight list to the FSM thread."""
        node = self._node
        if before + 1 < self.first_of_term:  # The FSM thread reads entries of earlier terms from the log.
            node.fsm.committed_up_to(min(commit, self.first_of_term - 1))
        logs: list[Log] = []
        futures: list[RaftFuture[Any] | None] = []
        while self.in_flight and self.in_flight[0].logs[0].index <= commit:
            batch = self.in_flight.popleft()
            if batch.logs[-1].index > commit:
                count = commit + 1 - batch.logs[0].index
                rest = InflightBatch(batch.logs[count:], batch.futures[count:], batch.appended_at)
                self.in_flight.appendleft(rest)
                batch = InflightBatch(batch.logs[:count], batch.futures[:count], batch.appended_at)
            logs.extend(batch.logs)
            futures.extend(batch.futures)
            self._leadership.commit_s = node.runtime.now() - batch.appended_at
            node.metrics.commit_seconds.add(self._leadership.commit_s, len(batch.logs))
        if logs:
            node.fsm.committed(logs, futures)
