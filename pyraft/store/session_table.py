"""Which commands of which session were applied, and what they were answered.

The rules: an id is the log index that opened the session; of each session the next command is applied,
an earlier one is answered as before, a later one is refused; the client says which answers it needs no more.

Everything here is decided by the log alone.  How commands are divided into batches differs from server
to server, so no decision may depend on it: see ``Session.admit``.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from ..errors import SessionEndedError
from .codec import ANSWER_GONE, OUT_OF_ORDER, TOO_MANY_OPEN, pack_refusal, refusal
from .extensions import Do

MOST_SESSIONS = 10_000
"""How many may be open at first.  All servers must agree on it, so only the log may change it."""

MOST_ANSWERS = 1024
MOST_ANSWER_BYTES = 1 << 20
"""Of one answer, and of those of a session but the latest ``_NEW``."""

_NEW = 64

CLIENT, SILENCE, TTL = WHY_ENDED = ("client", "silence", "ttl")
"""The client said so, or was silent for too long; or the time of a command that had a session of its own was over."""


class Kept:
    """An answer, or the place for it while its command is being applied."""

    __slots__ = ("answer",)

    def __init__(self, answer: bytes | None = None) -> None:
        self.answer = answer


_NOTHING: deque[Kept] = deque(maxlen=0)


class Session:
    """A client's commands.

    Attributes:
        ttl: seconds after which a silent client is given up.
        next: the number of its next command; 0 = it belongs to a command and has no client.
    """

    __slots__ = ("_new", "_old", "_old_bytes", "next", "ttl")

    def __init__(self, ttl: float, next: int = 1, answers: list[bytes] | tuple[bytes, ...] = ()) -> None:
        self.ttl = ttl
        self.next = next
        if not next:  # there may be very many of these
            self._old = self._new = _NOTHING
            self._old_bytes = 0
            return
        kept = [Kept(answer) for answer in answers]
        self._old = deque(kept[:-_NEW])
        self._new = deque(kept[-_NEW:])
        self._old_bytes = sum(len(answer) for answer in answers[:-_NEW])

    def forget(self, answered_below: int) -> None:
        """Drop the answers that the client has."""
        first = self.next - len(self._old) - len(self._new)
        for _ in range(min(answered_below, self.next) - first):
            if self._old:
                self._old_bytes -= len(self._old.popleft().answer or b"")
            else:
                self._new.popleft()

    def admit(self) -> Kept | None:
        """A place for the answer of the next command; None if there are too many.

        The size of the latest answers does not count: they may not be there yet, as their commands are
        given to the state machine together.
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
        """Whether ``admit`` will look at the size of an answer that is not there yet."""
        return len(self._new) == _NEW and self._new[0].answer is None

    def answer_of(self, number: int) -> Kept | None:
        """What command ``number`` was answered; None if that is forgotten."""
        back = self.next - number
        if back <= len(self._new):
            return self._new[-back]
        back -= len(self._new)
        return self._old[-back] if back <= len(self._old) else None

    def stored(self) -> list[Any]:
        """``[ttl, next, answers]``."""
        return [self.ttl, self.next, [kept.answer for kept in (*self._old, *self._new)]]


class SessionTable:
    """The open sessions by id.

    Attributes:
        most: how many clients may have one, and a tenth of how many commands.
        open: change it by ``add`` and ``remove``.
        changes: how often that was done.
        repeated: how many commands came again and were not applied, for metrics.
        ended: how many sessions ended for each of ``WHY_ENDED``, for metrics.
    """

    def __init__(self, most: int = MOST_SESSIONS) -> None:
        self.most = most
        self.open: dict[int, Session] = {}
        self.changes = 0
        self.repeated = 0
        self.ended = dict.fromkeys(WHY_ENDED, 0)
        self._clients = 0

    def succeed(self, before: SessionTable) -> None:
        """Stand in the place of ``before``, and count on from there."""
        self.changes += before.changes + 1
        self.repeated = before.repeated
        self.ended = before.ended

    def add(self, id: int, session: Session) -> None:
        """Take in a session."""
        self.open[id] = session
        self.changes += 1
        self._clients += session.next > 0

    def remove(self, id: int, why: str = "") -> bool:
        """End a session; False if there is none.

        Args:
            why: one of ``WHY_ENDED``; empty = nobody knew of it.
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
        """Whether another one would be too many."""
        if for_client:
            return self._clients >= self.most
        return len(self.open) - self._clients >= 10 * self.most

    def admit(self, do: Do) -> Kept | bytes | None:
        """A place for the answer if the command is to be applied; else its answer.

        None: it depends on answers that are not there yet.  Fill them in, and ask again.
        """
        session = self.open.get(do.session)
        if session is None or do.answered_below > session.next:
            # The client has answers of commands that were never applied: a backup was restored.
            return pack_refusal(SessionEndedError(do.session))
        if do.number > session.next:
            return pack_refusal(refusal(OUT_OF_ORDER, session.next))
        if do.number < session.next:
            kept = session.answer_of(do.number)
            answer = kept.answer if kept else pack_refusal(refusal(ANSWER_GONE))
            self.repeated += answer is not None  # else it is asked again
            return answer
        if session.needs_answers():
            return None
        session.forget(do.answered_below)
        return session.admit() or pack_refusal(refusal(TOO_MANY_OPEN))

    def is_as_new(self) -> bool:
        """Whether there is nothing to store."""
        return not self.open and self.most == MOST_SESSIONS
