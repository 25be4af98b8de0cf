"""What callers propose goes into the leader's log, a batch at a time, and to every follower.

Main thread only.  Entries go to the replicators from memory before the leader's own
write; its own copy counts only after that write returned (dissertation §10.2.1).

When the leader leaves its queue alone for a moment, because callers are on the way with more.  Main thread only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Any

from ...errors import LeadershipTransferInProgressError
from ...futures import RaftFuture
from ...log import EntryEncoder, Log, LogType
from ..context import NodeContext
from ..roles.base import Next, RoleName
from ..rules.log_checksum import data_of_its_own
from ..state.leadership import Leadership
from ..state.proposals import Proposal, futures_of
from .inflight import Batch, Committing
from .peers import Peers
from .transfer import Transfers
from .user_restore import ExternalRestore

LONGEST_WAIT_FOR_CALLERS = 0.05  # seconds
_SLOW_CALLERS = 0.003, 0.001  # seconds, and for each: another thread keeps the interpreter from them


class Appending:
    """The way into the log of one leadership.

    Attributes:
        callers: the wait for more of them.
        taken: proposals that are out of the queue and not yet in flight.
    """

    def __init__(
        self,
        node: NodeContext,
        leadership: Leadership,
        peers: Peers,
        commits: Committing,
        transfers: Transfers,
        restore: ExternalRestore,
    ) -> None:
        self._node = node
        self._leadership = leadership
        self._peers = peers
        self._commits = commits
        self._transfers = transfers
        self._restore = restore
        self.callers = CallersWait(node)
        self.taken: list[Proposal] = []
        self._unapplied: deque[tuple[int, int]] = deque()  # (last index, bytes) of appended batches
        self._unapplied_bytes = 0

    def append_waiting(self) -> Next | None:
        """Take everything that waits, bounded by entries and bytes, into the log at once.

        Raises:
            StorageError: as ``append``.
        """
        node, config = self._node, self._node.config
        is_handing_over, is_restoring = self._transfers.is_active, self._restore.is_active
        is_refusing = is_handing_over or is_restoring
        if not self.callers.end() and self.callers.begin(is_refusing):
            return None
        node.proposals.channel.clear()  # before looking: a later poke is then not lost
        if is_handing_over:
            self._refuse_during_transfer()
            return None
        if is_restoring:
            return None  # its end pokes
        entries, size = self._room()
        if not entries or not size:
            return None  # the FSM pokes when it gets on
        proposals = node.proposals.take(
            min(entries, config.max_append_entries), min(size, config.max_append_bytes)
        )
        if not proposals:
            return None
        self.taken = proposals  # theirs are the futures to fail if something goes wrong from here on
        waited = node.proposals.longest_wait()
        if waited is not None:
            node.metrics.queue_seconds.add(waited)
        logs, futures = self._entries_for(proposals)
        transition = self.append(logs, futures)
        if len(node.proposals):
            node.proposals.channel.poke()  # RPCs that came meanwhile go first
            self.callers.left_some = True
        return transition

    def append(self, logs: list[Log], futures: list[RaftFuture[Any] | None]) -> Next | None:
        """Append to the in-flight list, let the replicators go, write, and only then count ourselves.

        Raises:
            StorageError: the write failed.  The entries may be at followers already, so their
                indexes are spent: this leadership and this server end.
        """
        node, commits = self._node, self._commits
        began = node.runtime.now()
        commits.in_flight.append(Batch(logs, futures, began))
        self.taken = []
        before = node.state.log.last
        size = node.state.log.stage(logs)
        self._unapplied.append((logs[-1].index, size))
        self._unapplied_bytes += size
        self._leadership.write_began_at = began
        later = [
            peer.replicator
            for peer in self._peers.by_id.values()
            if peer.replicator.offer(logs, size, before, began)
        ]
        writing = node.runtime.measured()
        node.state.log.write_staged(node.state.commit_index)
        self._leadership.write_began_at = None
        node.metrics.log_written(node.runtime.measured() - writing, logs[0].index, logs[-1].index)
        for replicator in later:
            replicator.poke()
        took = node.runtime.now() - began
        node.metrics.appended_entries_total += len(logs)
        node.metrics.appended_batches_total += 1
        commits.written = logs[-1].index
        commits.advance()
        if took >= node.config.election_timeout and len(node.state.configuration.voters) > 1:
            node.log.warning("stepping down: a log write took %.3f s", took)
            return Next(RoleName.FOLLOWER)
        return None

    def first_entry(self) -> Log:
        """A no-op that nobody else writes, so that logs of two leaders of one term differ from there on.

        There are two where a cluster was copied, or begun twice with the same members (rules/lineage.py).
        """
        return self.own_entry(LogType.NOOP, data_of_its_own(self._node.runtime.wall_time_ns()))

    def own_entry(self, type: LogType, data: bytes) -> Log:
        """The next entry, of the leader itself."""
        last = self._node.state.log.last
        now = self._node.runtime.wall_time_ns()
        return Log(last.index + 1, self._leadership.term, type, data, b"", now)

    def _refuse_during_transfer(self) -> None:
        node, config = self._node, self._node.config
        waiting = node.proposals.take(config.max_proposals, config.max_proposal_bytes)
        node.notifier.fail(futures_of(waiting), handing_over(node.id))
        if len(node.proposals):
            node.proposals.channel.poke()

    def _room(self) -> tuple[int, int]:
        """How many more entries, and bytes, the log may run ahead of the FSM; 0: it must get on first."""
        config, applied, waiting = self._node.config, self._node.fsm.applied_index, self._node.proposals
        while self._unapplied and self._unapplied[0][0] <= applied:
            self._unapplied_bytes -= self._unapplied.popleft()[1]
        ahead = self._node.state.log.last.index - max(applied, self._commits.first_of_term - 1)
        return (
            _worthwhile(ahead, config.max_uncommitted_entries, min(len(waiting), config.max_append_entries)),
            _worthwhile(
                self._unapplied_bytes,
                config.max_uncommitted_bytes,
                min(waiting.waiting_bytes, config.max_append_bytes),
            ),
        )

    def _entries_for(self, proposals: list[Proposal]) -> tuple[list[Log], list[RaftFuture[Any] | None]]:
        """Give each proposal its index and term, and encode it once for disk and followers."""
        term = self._leadership.term
        now = self._node.runtime.wall_time_ns()
        encode = EntryEncoder(term, now)
        logs: list[Log] = []
        futures: list[RaftFuture[Any] | None] = []
        for index, proposal in enumerate(proposals, self._node.state.log.last.index + 1):
            kind, data, extensions, future = proposal
            encoded = encode(index, kind, data, extensions)
            logs.append(Log(index, term, kind, data, extensions, now, encoded))
            future._index = index
            futures.append(future)
        return logs, futures


def _worthwhile(used: int, limit: int, wanted: int) -> int:
    """What is left of ``limit``; 0 if that is little beside what is ``wanted``.

    A write for every few entries that the FSM gets on would cost more than waiting for room for a batch.
    """
    left = limit - used
    return left if left >= max(min(wanted, (limit + 1) // 2), 1) else 0


def handing_over(id: str) -> Callable[[], LeadershipTransferInProgressError]:
    """Why a leader refuses a command or a change for the moment."""
    return lambda: LeadershipTransferInProgressError(
        f"{id} is handing over its leadership and takes no commands meanwhile: try again in a moment, on the new leader"
    )


class CallersWait:
    """The wait for callers who have just got their answers, and are likely to bring more.

    A batch for all of them costs hardly more than one for the first, and as long as they are
    woken one by one this thread does not come in between.  While it lasts, the queue's mark stays
    set and nobody pokes.  What ends it is whoever is woken last, a full queue, time, or any poke.

    Attributes:
        ends_at: when at the latest, while it lasts; else inf.
        left_some: whether the latest taking did not empty the queue.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.ends_at = inf
        self.left_some = False

    def end(self) -> bool:
        """End the wait, and hurry those who are late; return whether there was one."""
        if self.ends_at == inf:
            return False
        node = self._node
        lasted = LONGEST_WAIT_FOR_CALLERS - (self.ends_at - node.runtime.now())
        self.ends_at = inf
        if lasted > _SLOW_CALLERS[0] + _SLOW_CALLERS[1] * len(node.proposals):
            node.runtime.hurry_callers()
        return True

    def begin(self, is_refusing: bool) -> bool:
        """Begin to wait if anybody is on the way; return whether it has begun.

        Args:
            is_refusing: whether commands are refused or held back, so that a batch is not what to wait for.
        """
        node, config = self._node, self._node.config
        goes_on, self.left_some = self.left_some, False
        if goes_on or is_refusing:
            return False
        if not len(node.proposals) or node.proposals.has(config.max_append_entries, config.max_append_bytes):
            return False
        if not node.runtime.after_callers(node.proposals.channel.insist):
            return False
        self.ends_at = node.runtime.now() + LONGEST_WAIT_FOR_CALLERS
        return True
