"""Batching of proposals into the leader's log.

Main thread only. The replicators receive new entries from memory before the leader writes them to its own
disk, so the writes run in parallel. The leader counts its own copy toward the quorum only after its write has
returned (dissertation §10.2.1).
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
from ..rules.log_checksum import unique_noop_data
from ..state.leadership import Leadership
from ..state.proposals import Proposal, futures_of
from .forwarded import ForwardedCommands
from .inflight import InflightBatch, InflightList
from .peers import Peers
from .transfer import LeadershipTransfer
from .user_restore import UserRestore

MAX_BATCH_DELAY = 0.05  # seconds
_SLOW_WRITE = 10 * MAX_BATCH_DELAY
# A batch delay is expected to last at most this base time plus this time per proposal, in seconds. A longer
# delay means that another thread is keeping the GIL from the callers.
_SLOW_CALLERS = 0.003, 0.001


class Appender:
    """The path by which entries are added to the log during one term of leadership.

    Attributes:
        batch_delay: The delay that lets more proposals join a batch.
        forwarded: The commands that members have forwarded.
        taken: Proposals that have left the queue but are not in the in-flight list yet.
    """

    def __init__(
        self,
        node: NodeContext,
        leadership: Leadership,
        peers: Peers,
        inflight: InflightList,
        transfers: LeadershipTransfer,
        restore: UserRestore,
    ) -> None:
        self._node = node
        self._leadership = leadership
        self._peers = peers
        self._inflight = inflight
        self._transfers = transfers
        self._restore = restore
        self.batch_delay = BatchDelay(node)
        self.forwarded = ForwardedCommands(node, leadership.term)
        self._encoder = EntryEncoder(leadership.term, 0)
        self._is_forwarded_turn = False
        self._written_at = 0.0
        self.taken: list[Proposal] = []
        self._unapplied: deque[tuple[int, int]] = deque()  # (last index, size in bytes) of each batch
        self._unapplied_bytes = 0

    def append_queued(self) -> None:
        """Append the queued proposals as one batch, up to the entry and byte limits.

        Raises:
            StorageError: If the write failed. See ``append``.
        """
        node, config = self._node, self._node.config
        is_transferring, is_restoring = self._transfers.is_active, self._restore.is_active
        is_rejecting = is_transferring or is_restoring
        resume_at = self._written_at + MAX_BATCH_DELAY
        if node.metrics.log_write_latest_seconds > _SLOW_WRITE and node.runtime.now() < resume_at:
            # Otherwise each acknowledgment, and each step of a read, would wait for one more slow write.
            self.batch_delay.ends_at = resume_at
            return
        if not self.batch_delay.stop() and self.batch_delay.start(is_rejecting):
            return
        # Clear before reading the queue, so that a notification for a later proposal is not lost.
        node.proposals.channel.clear()
        if is_transferring:
            self._reject_during_transfer()
            return
        if is_restoring:
            return  # the end of the restore sends a new notification
        entries, size = self._capacity()
        if not entries or not size:
            return  # the FSM thread sends a notification when it makes progress
        logs, futures = self._next_batch(
            min(entries, config.max_append_entries), min(size, config.max_append_bytes)
        )
        if logs:
            self.append(logs, futures)
        if len(node.proposals) or node.forwarded_requests:
            node.proposals.channel.poke()  # via the inbox, so that pending RPCs are handled first
            self.batch_delay.has_backlog = True

    def _next_batch(self, max_count: int, max_bytes: int) -> tuple[list[Log], list[RaftFuture[Any] | None]]:
        """Take local or forwarded commands. If both are waiting, they alternate, so that neither starves."""
        node = self._node
        if node.forwarded_requests and (self._is_forwarded_turn or not len(node.proposals)):
            self._is_forwarded_turn = False
            logs = self.forwarded.take(max_count, max_bytes)
            return logs, [None] * len(logs)
        self._is_forwarded_turn = True
        proposals = node.proposals.take(max_count, max_bytes)
        if not proposals:
            return [], []
        self.taken = proposals  # if anything fails from here on, these futures must be failed
        queue_seconds = node.proposals.longest_wait()
        if queue_seconds is not None:
            node.metrics.queue_seconds.add(queue_seconds)
        return self._entries_for(proposals)

    def append(self, logs: list[Log], futures: list[RaftFuture[Any] | None]) -> None:
        """Add entries to the in-flight list, start replicating them, and write them to the local log.

        The leader counts its own copy only after the write has returned.

        Raises:
            StorageError: If the write failed. Followers may already have the entries, so their indexes cannot
                be reused in this term, and the server must stop.
        """
        node, inflight = self._node, self._inflight
        started_at = node.runtime.now()
        inflight.in_flight.append(InflightBatch(logs, futures, started_at))
        self.taken = []
        before = node.state.log.last
        size = node.state.log.stage(logs)
        self._unapplied.append((logs[-1].index, size))
        self._unapplied_bytes += size
        node.metrics.log_write_began_at = started_at
        to_notify = [
            peer.replicator
            for peer in self._peers.by_id.values()
            if peer.replicator.try_send_inline(logs, size, before, started_at)
        ]
        write_started_at = node.runtime.measured()
        node.state.log.write_staged(node.state.commit_index)
        node.metrics.log_written(node.runtime.measured() - write_started_at, logs[0].index, logs[-1].index)
        for replicator in to_notify:
            replicator.notify()
        self._written_at = node.runtime.now()
        node.metrics.appended_entries_total += len(logs)
        node.metrics.appended_batches_total += 1
        inflight.on_written(logs[-1].index)

    def first_entry(self) -> Log:
        """Return the no-op that starts the term, with data that is unique to this leader.

        Two leaders can have the same term if a cluster was copied, or bootstrapped twice with the same
        members. The unique data makes their log checksums differ from this entry on (see
        ``rules/log_checksum.py``).
        """
        return self.next_entry(LogType.NOOP, unique_noop_data(self._node.runtime.wall_time_ns()))

    def next_entry(self, type: LogType, data: bytes) -> Log:
        """Build the next log entry for data that originates from the leader rather than from a proposal."""
        last = self._node.state.log.last
        now = self._node.runtime.wall_time_ns()
        return Log(last.index + 1, self._leadership.term, type, data, b"", now)

    def _reject_during_transfer(self) -> None:
        node, config = self._node, self._node.config
        waiting = node.proposals.take(config.max_proposals, config.max_proposal_bytes)
        node.notifier.fail(futures_of(waiting), transfer_in_progress(node.id))
        self.forwarded.reject_all()
        if len(node.proposals):
            node.proposals.channel.poke()

    def _capacity(self) -> tuple[int, int]:
        """Return how many more entries and bytes may be appended. Zero means that the FSM must catch up
        first.
        """
        config, applied, waiting = self._node.config, self._node.fsm.applied_index, self._node.proposals
        while self._unapplied and self._unapplied[0][0] <= applied:
            self._unapplied_bytes -= self._unapplied.popleft()[1]
        ahead = self._node.state.log.last.index - max(applied, self._inflight.first_of_term - 1)
        entries = config.max_uncommitted_entries - ahead
        size = config.max_uncommitted_bytes - self._unapplied_bytes
        if entries > ahead and size > self._unapplied_bytes:
            return entries, size  # More than half of a limit is usable whatever is waiting.
        count = len(waiting)
        for request in self._node.forwarded_requests.values():
            count += len(request.commands)
        return (
            _usable_capacity(ahead, config.max_uncommitted_entries, min(count, config.max_append_entries)),
            _usable_capacity(
                self._unapplied_bytes,
                config.max_uncommitted_bytes,
                min(waiting.waiting_bytes, config.max_append_bytes),
            ),
        )

    def _entries_for(self, proposals: list[Proposal]) -> tuple[list[Log], list[RaftFuture[Any] | None]]:
        """Assign an index and term to each proposal, and encode it once for both the disk and the followers."""
        term = self._leadership.term
        now = self._node.runtime.wall_time_ns()
        self._encoder.set_time(now)
        encode = self._encoder.encode
        logs: list[Log] = []
        futures: list[RaftFuture[Any] | None] = []
        index = self._node.state.log.last.index
        for kind, data, extensions, future in proposals:
            index += 1
            encoded = encode(index, kind, data, extensions)
            logs.append(Log(index, term, kind, data, extensions, now, encoded))
            future._index = index
            futures.append(future)
        return logs, futures


def _usable_capacity(used: int, limit: int, wanted: int) -> int:
    """Return the unused part of ``limit``, or 0 if that is small compared with ``wanted``.

    Writing a few entries each time the FSM makes progress would cost more than waiting until a full batch
    fits.
    """
    unused = limit - used
    return unused if unused >= max(min(wanted, (limit + 1) // 2), 1) else 0


def transfer_in_progress(id: str) -> Callable[[], LeadershipTransferInProgressError]:
    """Return a factory for the error that rejects requests during a leadership transfer."""
    return lambda: LeadershipTransferInProgressError(
        f"{id} is transferring leadership and is not accepting commands; retry shortly on the new leader"
    )


class BatchDelay:
    """A short delay before the next batch, for callers that are likely to propose again right away.

    One batch for all of them costs little more than a batch for the first, and the main thread does not
    compete with them while they are woken one by one. During the delay the queue's notification flag stays
    set, so new proposals do not wake the main thread. The delay ends when the last caller has been woken, the
    queue is full, the timeout expires, or any other notification arrives.

    Attributes:
        ends_at: The deadline of the current delay, or infinity if there is none.
        has_backlog: Whether the previous batch left proposals in the queue.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.ends_at = inf
        self.has_backlog = False

    def stop(self) -> bool:
        """End the delay, and return whether one was active.

        If the delay took unusually long, the runtime is asked to wake more callers at a time.
        """
        if self.ends_at == inf:
            return False
        node = self._node
        elapsed = MAX_BATCH_DELAY - (self.ends_at - node.runtime.now())
        self.ends_at = inf
        if elapsed > _SLOW_CALLERS[0] + _SLOW_CALLERS[1] * len(node.proposals):
            node.runtime.hurry_callers()
        return True

    def start(self, is_rejecting: bool) -> bool:
        """Start a delay if callers are still being woken, and return whether it was started.

        Args:
            is_rejecting: Whether proposals are currently rejected or held back, so that no batch would
                follow.
        """
        node, config = self._node, self._node.config
        had_backlog, self.has_backlog = self.has_backlog, False
        if had_backlog or is_rejecting:
            return False
        if not len(node.proposals) or node.proposals.has_at_least(
            config.max_append_entries, config.max_append_bytes
        ):
            return False
        if not node.runtime.after_callers(node.proposals.channel.insist):
            return False
        self.ends_at = node.runtime.now() + MAX_BATCH_DELAY
        return True
