"""ReadIndex: confirm leadership with a quorum of responses to requests sent *after* the read arrived.

Main thread only. Reads that arrive while a heartbeat round is in flight share the next round. While the
leader holds a read lease (see ``lease.py``), no round is needed.

Source: dissertation §6.4.
"""

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from ...errors import RaftError
from ..context import NodeContext
from ..rules.timing import quorum_contact
from ..state.leadership import Leadership
from .lease import has_lease

ReadCallback = Callable[["int | RaftError"], None]


class _PendingRead(NamedTuple):
    at: float
    commit: int
    callback: ReadCallback


class ReadIndexRounds:
    """The reads and ``verify_leader`` calls that are waiting for a quorum to confirm leadership."""

    def __init__(
        self,
        node: NodeContext,
        leadership: Leadership,
        contacts: Callable[[], list[float]],
        beat_now: Callable[[], None],
    ) -> None:
        self._node = node
        self._leadership = leadership
        self._contacts = contacts  # For each voter, the send time of the latest request that it responded to.
        self._beat_now = beat_now  # Sends a heartbeat to every peer.
        self._deferred: list[ReadCallback] = []  # reads received before an entry of this term was committed
        self._pending: list[_PendingRead] = []

    def verify(self, callback: ReadCallback) -> None:
        """Invoke ``callback`` once a quorum has confirmed leadership.

        The index passed to the callback must not be used for reads, because it may not cover all acknowledged
        writes.
        """
        self._confirm([callback])

    def read(self, callback: ReadCallback, may_read: bool) -> None:
        """Invoke the callback with the read index once a quorum has confirmed leadership.

        Args:
            may_read: Whether an entry of this term is committed. Until then the read is deferred, because the
                commit index may be lower than an index that an earlier leader acknowledged (§6.4, step 1).
        """
        if may_read:
            self._confirm([callback])
        else:
            self._deferred.append(callback)

    def own_term_committed(self) -> None:
        """Allow reads and start the deferred ones, now that the commit index covers every acknowledged write."""
        self._leadership.is_readable = True
        deferred, self._deferred = self._deferred, []
        if deferred:
            self._confirm(deferred)

    def poll(self) -> None:
        """Complete the reads that a quorum has confirmed."""
        if not self._pending:
            return
        confirmed = quorum_contact(self._contacts())
        # The comparison is strict: a request with the same timestamp as the read may have been sent before
        # the read arrived.
        done = [read for read in self._pending if read.at < confirmed]
        self._pending = [read for read in self._pending if read.at >= confirmed]
        self._leadership.read_requested_at = self._pending[0].at if self._pending else inf
        for read in done:
            read.callback(read.commit)

    def fail_all(self, make_error: Callable[[], RaftError]) -> None:
        """Fail all pending reads because leadership has ended."""
        callbacks = [*self._deferred, *(read.callback for read in self._pending)]
        self._deferred, self._pending = [], []
        for callback in callbacks:
            callback(make_error())

    def _confirm(self, callbacks: list[ReadCallback]) -> None:
        if has_lease(self._node, self._leadership):
            for callback in callbacks:
                callback(self._node.state.commit_index)
        else:
            self.start_round(callbacks)

    def start_round(self, callbacks: list[ReadCallback]) -> None:
        """Like ``verify``, but ignore the lease, which does not show that a quorum is still reachable."""
        now, commit = self._node.runtime.now(), self._node.state.commit_index
        self._pending += [_PendingRead(now, commit, callback) for callback in callbacks]
        # Set this before the heartbeats are sent, because their threads read it when a response arrives.
        self._leadership.read_requested_at = self._pending[0].at
        self._beat_now()
        self.poll()  # a single voter is its own quorum
