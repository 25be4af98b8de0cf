"""The deduplication table: the commands that each session has applied, and their results.

A session ID is the index of the entry that opened the session. A command with the session's next sequence
number is applied, an earlier one gets its stored result, and a later one is rejected. The client acknowledges
the results that it has received, which lets the session discard them.

Every decision must depend on the log alone. Servers split the log into batches differently, so no decision
may depend on batch boundaries; see ``Session.admit``.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from ..errors import SessionEndedError
from .codec import ANSWER_GONE, OUT_OF_ORDER, TOO_MANY_OPEN, pack_refusal, refusal
from .extensions import Do

MOST_SESSIONS = 10_000
"""The default limit on open sessions. All servers must agree on the limit, so only a log entry can change it."""

MOST_ANSWERS = 1024
MOST_ANSWER_BYTES = 1 << 20
"""The size limit for a single result, and for the total of a session's results apart from the newest ones."""

_NEW = 64

CLIENT, SILENCE, TTL = WHY_ENDED = ("client", "silence", "ttl")
"""Why a session ended: its client closed it, its keepalives stopped, or it belonged to a command whose TTL
elapsed.
"""


class Kept:
    """A slot for the result of a command, which is empty while the command is being applied."""

    __slots__ = ("answer",)

    def __init__(self, answer: bytes | None = None) -> None:
        self.answer = answer


_NOTHING: deque[Kept] = deque(maxlen=0)


class Session:
    """The sequence number and stored results of one session.

    Attributes:
        ttl: The number of seconds without a keepalive after which the session expires.
        next: The next expected sequence number, or 0 if the session has no client and accepts no commands.
    """

    __slots__ = ("_new", "_old", "_old_bytes", "next", "ttl")

    def __init__(self, ttl: float, next: int = 1, answers: list[bytes] | tuple[bytes, ...] = ()) -> None:
        self.ttl = ttl
        self.next = next
        if not next:  # There can be very many such sessions, so they share one empty deque.
            self._old = self._new = _NOTHING
            self._old_bytes = 0
            return
        kept = [Kept(answer) for answer in answers]
        self._old = deque(kept[:-_NEW])
        self._new = deque(kept[-_NEW:])
        self._old_bytes = sum(len(answer) for answer in answers[:-_NEW])

    def forget(self, answered_below: int) -> None:
        """Discard the results that the client has acknowledged."""
        first = self.next - len(self._old) - len(self._new)
        for _ in range(min(answered_below, self.next) - first):
            if self._old:
                self._old_bytes -= len(self._old.popleft().answer or b"")
            else:
                self._new.popleft()

    def admit(self) -> Kept | None:
        """Reserve a slot for the result of the next command. Return None if too many results are
        unacknowledged.

        The newest results do not count toward the size limit. Their commands may be in the current batch, so
        whether they exist yet differs between servers.
        """
        if len(self._old) + len(self._new) >= MOST_ANSWERS or self._old_bytes >= MOST_ANSWER_BYTES:
            return None
        if len(self._new) == _NEW:
            oldest = self._new.popleft()
            self._old.append(oldest)
            self._old_bytes += len(oldest.answer or b"")
        self.next += 1
        kept = Kept()
        self._new.append(kept)
        return kept

    def needs_answers(self) -> bool:
        """Return whether ``admit`` would need the size of a result that is still pending."""
        return len(self._new) == _NEW and self._new[0].answer is None

    def answer_of(self, number: int) -> Kept | None:
        """Return the result slot of command ``number``, or None if it was discarded."""
        back = self.next - number
        if back <= len(self._new):
            return self._new[-back]
        back -= len(self._new)
        return self._old[-back] if back <= len(self._old) else None

    def stored(self) -> list[Any]:
        """Return the snapshot representation, ``[ttl, next, results]``."""
        return [self.ttl, self.next, [kept.answer for kept in (*self._old, *self._new)]]


class SessionTable:
    """The open sessions, by ID.

    Attributes:
        max_sessions: The limit on client sessions. The limit on sessions without a client is ten times as
            high.
        open: The sessions. Modify it only through ``add`` and ``remove``.
        changes: The number of additions and removals.
        repeated: The number of deduplicated retries, for metrics.
        ended: The number of ended sessions for each cause in ``END_REASONS``, for metrics.
    """

    def __init__(self, most: int = MOST_SESSIONS) -> None:
        self.most = most
        self.open: dict[int, Session] = {}
        self.changes = 0
        self.repeated = 0
        self.ended = dict.fromkeys(WHY_ENDED, 0)
        self._clients = 0

    def succeed(self, before: SessionTable) -> None:
        """Continue the counters of ``before``, the table that this one replaces."""
        self.changes += before.changes + 1
        self.repeated = before.repeated
        self.ended = before.ended

    def add(self, id: int, session: Session) -> None:
        """Add a session."""
        self.open[id] = session
        self.changes += 1
        self._clients += session.next > 0

    def remove(self, id: int, why: str = "") -> bool:
        """Remove a session, and return whether it existed.

        Args:
            reason: One of ``END_REASONS``, or empty to leave the session out of the metrics.
        """
        session = self.open.pop(id, None)
        if session is None:
            return False
        self.changes += 1
        self._clients -= session.next > 0
        if why:
            self.ended[why if session.next else TTL] += 1
        return True

    def is_full(self, for_client: bool) -> bool:
        """Return whether the limit on client sessions, or on sessions without a client, has been reached."""
        if for_client:
            return self._clients >= self.most
        return len(self.open) - self._clients >= 10 * self.most

    def admit(self, do: Do) -> Kept | bytes | None:
        """Decide whether to apply a command.

        Returns:
            A result slot if the command must be applied, or its encoded result if it must not. None if the
            decision depends on pending results; the caller must then apply the pending commands and call
            again.
        """
        session = self.open.get(do.session)
        if session is None or do.answered_below > session.next:
            # A client that acknowledges commands that were never applied is from before the restore of a
            # backup.
            return pack_refusal(SessionEndedError(do.session))
        if do.number > session.next:
            return pack_refusal(refusal(OUT_OF_ORDER, session.next))
        if do.number < session.next:
            kept = session.answer_of(do.number)
            answer = kept.answer if kept else pack_refusal(refusal(ANSWER_GONE))
            self.repeated += answer is not None  # If the result is pending, the caller calls again.
            return answer
        if session.needs_answers():
            return None
        session.forget(do.answered_below)
        return session.admit() or pack_refusal(refusal(TOO_MANY_OPEN))

    def is_as_new(self) -> bool:
        """Return whether the table is in its initial state, so that a snapshot can omit it."""
        return not self.open and self.most == MOST_SESSIONS
