"""How far one peer is: where its log and ours agree, and so which entry it is to get next.

A part of the replicator.  Whoever has the turn uses it (see replicator.py).

Source: Raft paper §5.3.

Why one peer gets no entries, and how long it is left alone before it is tried again.

A part of the replicator, on its thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf

from ...errors import RaftError
from ...messages import AppendEntriesRequest, AppendEntriesResponse
from ...runtime.threads import Runtime
from ..rules.replication import agreement_bound, next_index_after_hint, next_index_after_rejection
from ..rules.timing import back_off
from ..state.leadership import Session
from ..state.node_log import NodeLog

_log = logging.getLogger(__name__)

_SOON_AGAIN = 5.0  # seconds


class Progress:
    """During one session.

    Attributes:
        next: index of the entry to send next.
        commit_sent: the highest commit index that the peer has acknowledged.
    """

    def __init__(self, session: Session, log: NodeLog) -> None:
        self._session = session
        self._entries = log
        self.next = self._first = session.next_index
        self.commit_sent = 0
        self._has_skipped = False  # what the peer seems to hold, since the latest beginning
        self._refused_from: float = inf  # by a Go server: that may take long to find, so no failure undoes it
        self._after_snapshot = 0  # where to go on after the latest one that was sent

    def begin_anew(self) -> None:
        """Ask first for what is known to be committed, as at the session's beginning.

        The peer may have got an empty disk meanwhile, and begins to take notice when it has to refuse
        (rules/membership.py).  One that only lags says how far it is.
        """
        self.next = max(self._first, self._session.leadership.commit_index + 1)
        self._session.next_index = self.next
        self._has_skipped = False

    def skip_ahead(self, response: AppendEntriesResponse) -> bool:
        """Ask once more, where the peer's log ends or ours, rather than send what it may hold."""
        end = min(response.last_log, self._entries.last.index, self._refused_from - 1)
        if self._has_skipped or end < self.next:
            return False
        self._has_skipped = True
        self.next = self._session.next_index = int(end) + 1
        return True

    def accepted(self, request: AppendEntriesRequest) -> None:
        """The peer holds what ``request`` carried."""
        if request.entries:
            self._refused_from = inf
        holds = request.prev_log_entry + len(request.entries)
        self.next = self._session.next_index = max(self.next, holds + 1)
        self.commit_sent = max(self.commit_sent, request.leader_commit_index)
        self._session.holds = holds
        self._session.knows_committed = max(self._session.knows_committed, request.leader_commit_index)

    def has_snapshot(self, index: int) -> None:
        """The peer has taken a snapshot up to ``index``."""
        self._refused_from = inf
        self.next = self._session.next_index = self._after_snapshot = max(self.next, index + 1)
        self.commit_sent = min(self.commit_sent, index)
        self._session.holds = index

    def is_after_snapshot(self, request: AppendEntriesRequest) -> bool:
        """Whether ``request`` follows the latest snapshot that the peer got."""
        return request.prev_log_entry + 1 == self._after_snapshot

    def refused(self, request: AppendEntriesRequest, response: AppendEntriesResponse) -> bool:
        """The logs do not meet there: choose where to ask next.

        Returns whether there is anywhere else.
        """
        self.next = self._next_to_try(request, response)
        is_elsewhere = self.next != request.prev_log_entry + 1
        oldest = self._entries.oldest_known()
        if self.next <= oldest < request.prev_log_entry:
            self.next = oldest + 1  # before a snapshot goes out: perhaps the logs meet here
        self.commit_sent = min(self.commit_sent, self.next - 1)
        self._session.holds = min(self._session.holds, self.next - 1)
        self._session.next_index = self.next
        return is_elsewhere

    def _next_to_try(self, request: AppendEntriesRequest, response: AppendEntriesResponse) -> int:
        refused = request.prev_log_entry + 1
        log = self._entries
        if request.prev_log_entry < response.hint_index and log.term_at(response.hint_index) is not None:
            # Where the peer's snapshot ends, which is ahead of what we asked. If the logs differ even
            # there, it is for the peer to say so.
            return response.hint_index + 1
        end = log.last
        if request.prev_log_entry < end.index < response.hint_index and end.term > response.hint_term > 0:
            # Its snapshot ends where ours has nothing yet, and our log went on in a later term without it:
            # one from outside that no majority had. The end of our log shows the peer that.
            return end.index + 1
        if not response.hint_index:
            if request.entries and not response.no_retry_backoff:
                return refused  # a Go server that has what is before, and could not store these
            return self._next_without_hint(request.prev_log_entry, response.last_log)
        agreement = min(response.hint_index, request.prev_log_entry - 1)
        if agreement > log.oldest_known():
            bound = agreement_bound(log.term_at, log.oldest_known(), agreement, response.hint_term)
            agreement = bound.index
        return next_index_after_hint(refused, agreement)

    def _next_without_hint(self, refused: int, last_log: int) -> int:
        """Where to ask a Go server next, which says only where its log ends."""
        end = min(last_log, self._entries.last.index)
        has_skipped, self._has_skipped = self._has_skipped, True
        if refused < end and not has_skipped:
            # It may have a snapshot beyond what we asked, and cannot say so. Ask at the end of its log, before
            # we go back to where only an older snapshot reaches: it would take that, and its state back.
            return int(min(end + 1, self._refused_from))
        self._refused_from = min(self._refused_from, refused)
        return int(min(next_index_after_rejection(refused + 1, last_log), self._refused_from))


class Failures:
    """Those of one session.

    Attributes:
        in_a_row: attempts that came to nothing, since one was worth it.
    """

    def __init__(
        self, runtime: Runtime, session: Session, own_id: str, note: Callable[[RaftError | None], None]
    ) -> None:
        """Prepare; ``note`` is called with what keeps entries from the peer, and with None once they get there."""
        self._runtime = runtime
        self._session = session
        self._own_id = own_id
        self._note = note
        self.in_a_row = 0
        self._since_entries = 0  # were taken; probes may be, where these are not
        self._stuck = 0  # times in a row that entries or a snapshot failed, whatever became of probes
        self._stuck_at = -inf
        self._unreachable_since: float | None = None

    def pause(self) -> float:
        """Seconds to leave the peer alone."""
        return back_off(self.in_a_row, self._session.leadership.config.heartbeat_timeout / 2)

    def count(self) -> None:
        """An attempt came to nothing; only entries that get through end the row."""
        self._since_entries += 1
        self.in_a_row = max(self.in_a_row + 1, self._since_entries)

    def failed(self, error: RaftError, of_probe: bool) -> None:
        """The peer could not be reached, or does not take what it is sent."""
        if not of_probe:
            now = self._runtime.now()
            self._stuck = self._stuck + 1 if now - self._stuck_at < _SOON_AGAIN else 1
            self._stuck_at = now
        self.count()
        self._note(error)
        if self._unreachable_since is None and self._session.alive and not self._session.is_leaving:
            self._unreachable_since = self._runtime.now()
            _log.info("cannot reach peer=%s error=%s [id=%s]", self._session.peer.id, error, self._own_id)

    def entries_taken(self) -> None:
        """What a stream carried got through."""
        self.in_a_row = self._since_entries = 0
        if self._stuck:
            self.stream_held()

    def stream_held(self) -> None:
        """A stream is of use again."""
        if self._stuck:
            self._stuck = 0
            self._note(None)

    def snapshot_taken(self) -> None:
        """The peer got the bytes of one."""
        self._stuck = 0
        self.reached()

    def reached(self) -> None:
        """The peer answers."""
        if self._stuck < 2:  # else only the probes get through
            self._note(None)
        since = self._unreachable_since
        if since is not None:
            for_s = self._runtime.now() - since
            _log.info("peer=%s is back for_s=%.1f [id=%s]", self._session.peer.id, for_s, self._own_id)
            self._unreachable_since = None
