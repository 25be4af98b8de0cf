"""What a leader has in flight: committed once a majority of the voters holds it durably, then handed to the FSM thread.

Main thread only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from ...futures import RaftFuture
from ...log import Log
from ..context import NodeContext
from ..rules.commitment import leader_commit_index
from ..state.leadership import Leadership
from .membership import MembershipChanges
from .peers import Peers
from .read_index import ReadRounds


class Batch(NamedTuple):
    """Entries of the in-flight list: in the log, not yet committed."""

    logs: Sequence[Log]
    futures: Sequence[RaftFuture[Any] | None]
    began: float  # when they were appended, for the metrics

    @property
    def last(self) -> int:
        return self.logs[-1].index


class CommittingLeader(Protocol):
    """What a commit needs of the leader."""

    def configuration_committed(self) -> None:
        """The latest configuration is."""


class Committing:
    """Which entries of one leadership are committed.

    Attributes:
        first_of_term: index of the first entry of this leadership.  Until it is committed, the commit index may
            be behind what an earlier leader acknowledged.
        written: index up to which our own copy is durable.  ``Appending`` moves it on.
        in_flight: what ``Appending`` has put into the log and is not committed, in its order.
    """

    def __init__(
        self,
        node: NodeContext,
        leadership: Leadership,
        peers: Peers,
        reads: ReadRounds,
        changes: MembershipChanges,
        leader: CommittingLeader,
    ) -> None:
        self._node = node
        self._leadership = leadership
        self._peers = peers
        self._reads = reads
        self._changes = changes
        self._leader = leader
        self.written = node.state.log.last.index
        self.first_of_term = self.written + 1
        self.in_flight: deque[Batch] = deque()

    def advance(self) -> None:
        """Commit what a majority of the voters holds durably, and hand it to the FSM in one batch."""
        state = self._node.state
        matched = []
        for voter in state.configuration.voters:
            if voter.id == self._node.id:
                matched.append(self.written)
            elif voter.id in self._peers.by_id:
                matched.append(self._peers.by_id[voter.id].session.match_index)
            else:
                matched.append(0)
        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)
        # A peer may acknowledge entries that our own write has not finished; the rule allows
        # to commit them, but what we have not got durably we do not hand out.
        commit = min(commit, self.written)
        if commit <= state.commit_index:
            return
        before, configuration = state.commit_index, state.configurations.committed_index
        if commit >= state.remembers_at:
            self._leadership.write_began_at = self._node.runtime.now()  # a disk may stall here, too
        state.advance_commit(commit)
        self._leadership.write_began_at = None
        self._leadership.commit_index = commit
        self._hand_over(before, commit)
        if before < self.first_of_term <= commit:
            self._reads.own_term_committed()
        if state.configurations.committed_index != configuration:
            self._leader.configuration_committed()
        if self._changes.is_waiting:
            self._changes.go_on()

    def begin_again_at(self, index: int) -> None:
        """A snapshot up to ``index`` has replaced the log."""
        self._leadership.commit_index = self.written = index
        # As if this term began here: until the no-op is on a majority nobody may read the new state.
        self.first_of_term = index + 1

    def give_up(self) -> list[RaftFuture[Any]]:
        """Forget what is in flight; return the futures of those who wait for it."""
        futures = [future for batch in self.in_flight for future in batch.futures if future is not None]
        self.in_flight.clear()
        return futures

    def _hand_over(self, before: int, commit: int) -> None:
        """Give the committed prefix of the in-flight list to the FSM thread."""
        node = self._node
        if before + 1 < self.first_of_term:
            node.fsm.committed_up_to(min(commit, self.first_of_term - 1))
        logs: list[Log] = []
        futures: list[RaftFuture[Any] | None] = []
        while self.in_flight and self.in_flight[0].logs[0].index <= commit:
            batch = self.in_flight.popleft()
            if batch.last > commit:
                count = commit + 1 - batch.logs[0].index
                rest = Batch(batch.logs[count:], batch.futures[count:], batch.began)
                self.in_flight.appendleft(rest)
                batch = Batch(batch.logs[:count], batch.futures[:count], batch.began)
            logs.extend(batch.logs)
            futures.extend(batch.futures)
            node.metrics.commit_seconds.add(node.runtime.measured() - batch.began, len(batch.logs))
        if logs:
            node.fsm.committed(logs, futures)
