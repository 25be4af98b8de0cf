"""What is on its way to one peer: whether more may follow, and how long an answer may take.

A part of the replicator.  Whoever has the turn uses it (see replicator.py).

How fast a peer that is far behind is served from the store, so that new commands do not suffer.

Decoding what the store holds needs the interpreter, and so does every command.  So it is read in
pieces with rests between them: smaller pieces and longer rests while commands come.

Who works on a peer's stream: the replicator's thread while it is awake, and who takes the turn while it is parked.

A command on its own meets a peer that has everything else and a thread that waits.  To wake
that thread would cost as much as the message, so the main thread sends such a command itself
(``Replicator.offer``), and an answer that leaves nothing to do is left until somebody looks.

No lock is held meanwhile, so the main thread never waits for its turn.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Any, NamedTuple

from ...messages import AppendEntriesRequest, AppendEntriesResponse
from ...runtime.threads import Inbox, Runtime
from ...transport.base import AppendPipeline
from ..state.leadership import Session

# A message costs far more than an entry, so a second request leaves while one is on its
# way only if it is worth its own message.
WORTH_A_MESSAGE_ENTRIES = 64
WORTH_A_MESSAGE_BYTES = 32 * 1024

_SLOWEST = 256
"""Most times the usual patience that a peer gets which is heard but does not answer."""
_SLOW_FOR = 16
"""Times the usual patience that a peer must have done without more before it gets less."""

MOST_ENTRIES = 512
MOST_BYTES = 256 * 1024
"""Most that is read at once: about a millisecond of the interpreter."""
_REST_TIMES = 2.0
"""Such a reading is followed by so many times its duration without another, so that a new
command, which needs the interpreter some five times, nearly always finds it free."""
_LONGEST_REST = 0.02  # seconds, where it was the disk that took its time
_BESIDE_COMMANDS_ENTRIES = 160
_BESIDE_COMMANDS_REST = 0.008  # seconds, at least
"""Pieces and rests while commands come: the peer, too, works off what it gets in bursts, and where
servers share a machine or a disk, a command that meets such a burst waits for its end."""
_COMMANDS_COME = 1.0  # for so many seconds after the latest one


class Sent(NamedTuple):
    """A request on its way."""

    request: AppendEntriesRequest
    at: float
    size: int  # bytes of its entries


class Answer(NamedTuple):
    sent: Sent
    response: AppendEntriesResponse
    at: float


class Stream:
    """One pipeline, the requests that it has not answered yet, and the answers nobody has looked at.

    Oldest first.  From one to the other the transport's thread moves them; at the other ends
    is whoever has the turn.
    """

    __slots__ = ("answers", "pipeline", "unanswered")

    def __init__(self) -> None:
        self.pipeline: AppendPipeline | None = None
        self.unanswered: deque[Sent] = deque()
        self.answers: deque[Answer] = deque()


class Window:
    """Of one session.

    Attributes:
        in_flight: requests whose answer nobody has looked at, oldest first.
        heard_at: when the latest answer came.
        slowness: so many times more patience, and smaller requests; a power of two.
    """

    def __init__(self, session: Session, runtime: Runtime) -> None:
        self._session = session
        self._runtime = runtime
        self.in_flight: deque[Sent] = deque()
        self._bytes = 0
        self._round_trip = 0.001  # seconds; adapts
        self.heard_at = 0.0
        self.slowness = 1
        self._slow_at = -inf  # when an answer last needed that
        session.carries = lambda: self._bytes

    def add(self, stream: Stream, request: AppendEntriesRequest, now: float, size: int) -> None:
        """``request`` is about to be sent on ``stream``, with so many bytes of entries."""
        sent = Sent(request, now, size)
        stream.unanswered.append(sent)  # before it is sent: the answer may be there when send() returns
        self.in_flight.append(sent)
        self._session.in_flight = len(stream.unanswered)
        self._bytes += size

    def remove(self, answer: Answer) -> None:
        """Somebody looks at ``answer``, which is the one to the oldest request."""
        if self.slowness > 1:
            self._review_slowness(answer.at)
        self._bytes -= self.in_flight.popleft().size
        self.heard_at = answer.at
        self._round_trip += (answer.at - answer.sent.at - self._round_trip) / 8

    def forget(self) -> None:
        """No answer to what is on its way is of any use."""
        self.in_flight.clear()
        self._bytes = 0

    def may_send_more(self, waiting: int, now: float) -> bool:
        """Whether it is worth reading the next of ``waiting`` entries."""
        if not self.in_flight:
            return True
        if self._is_full():
            return False
        # Cheap look before reading: single small entries wait for the answer on its way.
        return waiting >= 2 or now - self.in_flight[0].at >= self._round_trip

    def may_follow(self, entries: int) -> bool:
        """Whether a few entries may go at once.

        Behind another request only a single command behind a single one.  Who writes one after the other has an
        answer as soon as a majority is done, and the slowest peer is not: nothing else would come that could go
        in the same message.
        """
        if not self.in_flight:
            return True
        return entries == 1 == len(self.in_flight) == len(self.in_flight[0].request.entries)

    def hold_back(self, entries: int, size: int, now: float) -> float | None:
        """When to send so many entries that are not worth a message of their own yet; None: now."""
        if not self.in_flight or entries >= WORTH_A_MESSAGE_ENTRIES or size >= WORTH_A_MESSAGE_BYTES:
            return None
        oldest = self.in_flight[0].at
        return oldest + self._round_trip if now - oldest < self._round_trip else None

    def look_again_at(self, now: float) -> float:
        """When to ask ``may_send_more`` again, or to give up, if no answer comes."""
        oldest = self.in_flight[0].at
        if self._is_full() or now - oldest >= self._round_trip:
            return self.silent_since() + self.patience
        return oldest + self._round_trip

    def _is_full(self) -> bool:
        return (
            len(self.in_flight) >= self._session.leadership.config.max_inflight_appends
            or self._bytes >= self._runtime.limits.window_bytes
        )

    # -- patience --------------------------------------------------------------------------

    def silent_since(self) -> float:
        """Since when the peer owes an answer.  Requests queue, so the oldest one's age says nothing."""
        return max(self.in_flight[0].at, self.heard_at)

    @property
    def patience(self) -> float:
        """Seconds without any answer after which a stream is given up."""
        return 2 * self._session.leadership.config.election_timeout * self.slowness

    def was_given_up(self) -> None:
        """Get more patience, if the peer was heard while it owed an answer.

        Nothing is answered before its last byte is there, and what is sent again begins with its first:
        with the same patience, a link that needs more would carry the same message for ever.
        """
        if self.in_flight and self._session.contact > self.silent_since():
            self.slowness = min(2 * self.slowness, _SLOWEST)

    def _review_slowness(self, answered_at: float) -> None:
        """Give patience back, step by step, once no answer has needed it for long.

        A quarter of it is a need: with half of it, and requests twice as large, that answer would have come too
        late.  A dead connection looks like a slow link only until the next one answers at once.
        """
        if 4 * (answered_at - self.silent_since()) >= self.patience:
            self._slow_at = answered_at
        elif answered_at - self._slow_at > _SLOW_FOR * self.patience / self.slowness:
            self.slowness //= 2


class CatchUpPace:
    """Of one peer.  For its replicator's thread only.

    Attributes:
        read_count: entries of the latest reading; large ones are few.
        rest_until: when the store may be read again.
    """

    def __init__(self, runtime: Runtime, end: int) -> None:
        self._runtime = runtime
        self._end = end  # of the log, at the latest look
        self._end_when_read = end  # and at the latest reading
        self._grew_at = -_COMMANDS_COME  # when it was found to have grown
        self._is_beside_commands = False  # whether the latest reading was in the way of commands
        self.read_count = _BESIDE_COMMANDS_ENTRIES
        self.rest_until = 0.0

    def saw_end(self, end: int, now: float) -> None:
        """The log ends at ``end``."""
        if end != self._end:
            self._end, self._grew_at = end, now

    def begin_reading(self) -> int:
        """Return how many entries to read at once, at most; MOST_BYTES bounds them, too."""
        self._is_beside_commands = self._do_commands_come()
        return _BESIDE_COMMANDS_ENTRIES if self._is_beside_commands else MOST_ENTRIES

    def rest(self, began: float) -> None:
        """Leave the interpreter to the others for a while, after a reading that began at ``began``."""
        now = self._runtime.now()
        shortest = _BESIDE_COMMANDS_REST if self._is_beside_commands else 0.0
        self.rest_until = now + min(max((now - began) * _REST_TIMES, shortest), _LONGEST_REST)

    def _do_commands_come(self) -> bool:
        """Whether commands come, but not so many that small pieces would never reach the end."""
        grown, self._end_when_read = self._end - self._end_when_read, self._end
        is_quiet = self._runtime.now() - self._grew_at >= _COMMANDS_COME
        return not is_quiet and 2 * grown < self.read_count


class _TurnIsBack(NamedTuple):
    """The main thread has done what it took the turn for."""


class Turn:
    """One for each stream.  It begins with the replicator's thread."""

    def __init__(self, inbox: Inbox) -> None:
        """Prepare; ``inbox`` is where the replicator's thread waits."""
        self._inbox = inbox
        self._free: list[None] = []  # None in it: the thread is parked
        self._is_wanted = False

    def take(self) -> bool:
        """Take it if the thread is parked; return whether it was."""
        try:
            self._free.pop()
        except IndexError:
            return False
        return True

    def give_back(self) -> None:
        """The main thread is done."""
        self._free.append(None)
        if self._is_wanted:  # looked at last: whoever wants it looks for it after saying so
            self._inbox.put(_TurnIsBack())

    def park(self, wake_at: float) -> list[Any]:
        """Let the main thread have it until an event comes, at most to ``wake_at``.

        Returns the events, with the turn.
        """
        self._free.append(None)
        events = [self._inbox.take(wake_at)]
        if not self.take():
            self._is_wanted = True
            while not self.take():
                events.append(self._inbox.take())
            self._is_wanted = False
        return events
