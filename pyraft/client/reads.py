"""The read path of a client. Pending reads are batched and sent to any server that responds."""

from __future__ import annotations

from collections import deque
from math import inf
from typing import TYPE_CHECKING, Any

from ..errors import ConfigError, NotAppliedError, ReadTimeoutError, TransportError
from ..runtime import NotifyChannel
from ..store.codec import pack
from .http.codec import fields_of, outcome_of
from .http.endpoints import Servers
from .http.retry import Patience, RetryPolicy, error_of, not_yet
from .http.transport import Place, Question, Reply, Wire
from .outbox import Done

if TYPE_CHECKING:
    from ..runtime import Runtime, Task
    from .futures import Alarms

_MOST_TOGETHER = 1024
_MOST_BYTES = 1 << 20
"""The size limit of a batch. A single read may exceed it."""
_MOST_WAITING = 100_000
_LEAST_PATIENCE = 1.0
_LONGEST_PATIENCE = 30.0
_GRACE = 0.5
_FOR_EVER = 1e18
"""A ``max_age`` of at least this many seconds is treated as infinite."""


class Reading:
    """A read with its staleness limit, deadline and callback."""

    __slots__ = ("deadline", "done", "is_told", "max_age", "read", "size")

    def __init__(self, read: list[Any], max_age: float, deadline: float, done: Done) -> None:
        self.read = read
        self.max_age = max_age
        self.deadline = deadline
        self.done = done
        self.is_told = False
        self.size = sum(len(field) for field in read if isinstance(field, bytes | str))


class Reader:
    """A thread that sends batches of reads and retries them until their deadlines."""

    def __init__(self, runtime: Runtime, wire: Wire, servers: Servers, alarms: Alarms) -> None:
        self._runtime = runtime
        self._wire = wire
        self._servers = servers
        self._alarms = alarms
        self._inbox = runtime.inbox("pyraft-client-reads")
        self._news = NotifyChannel(self._inbox, True)
        self._lock = runtime.lock()
        self._waiting: deque[Reading] = deque()
        self._alarm_at = inf
        self._task: Task | None = None
        self._is_closing = False
        self._retry = RetryPolicy(servers, runtime, "client-reads")
        self._patience = Patience(_LEAST_PATIENCE, _LONGEST_PATIENCE, runtime)
        self._trouble = ""  # The last error since a successful response.

    def ask(self, reading: Reading) -> None:
        """Queue a read. Thread-safe.

        Raises:
            NotAppliedError: The client is closed, or too many reads are pending.
        """
        with self._lock:
            if self._is_closing:
                raise NotAppliedError("the client is closed; create a new one")
            if len(self._waiting) >= _MOST_WAITING:
                raise NotAppliedError(
                    f"read rejected: this client already has {_MOST_WAITING} pending reads. Wait for some "
                    "of them to complete"
                )
            self._waiting.append(reading)
            is_earlier = reading.deadline < self._alarm_at
            if is_earlier:
                self._alarm_at = reading.deadline
            if self._task is None:
                self._task = self._runtime.spawn("pyraft-client-reads", self._run)
        if is_earlier:
            self._alarms.at(reading.deadline, self._expire)
        self._news.poke()

    def close(self) -> None:
        """Stop the thread once the pending reads finish. Thread-safe and non-blocking."""
        with self._lock:
            self._is_closing = True
            is_needed = any(not reading.is_told for reading in self._waiting)
        if not is_needed:
            self._wire.interrupt()
        self._news.poke()

    def join(self, timeout: float | None) -> None:
        """Wait for the thread to exit.

        Reads still pending after ``timeout`` fail now, because their timers are about to stop.
        """
        if self._task is None or self._task.join(timeout):
            return
        with self._lock:
            waiting = [*self._waiting]
        for reading in waiting:
            self._tell(
                reading,
                None,
                ReadTimeoutError(f"the client was closed before a server responded. {self._trouble}"),
            )
        self._wire.interrupt()

    def _run(self) -> None:
        while True:
            self._news.clear()
            while batch := self._next_batch():
                self._ask(batch)
            # Read the flag first: once it is set, no more reads can be queued.
            if self._is_closing and not self._next_batch():
                break
            self._inbox.take()
        self._wire.close()

    def _next_batch(self) -> list[Reading]:
        """Return the oldest pending read and those directly after it that have the same ``max_age``."""
        with self._lock:
            while self._waiting and self._waiting[0].is_told:
                self._waiting.popleft()
            batch: list[Reading] = []
            size = 0
            for reading in self._waiting:
                if reading.max_age != self._waiting[0].max_age or len(batch) == _MOST_TOGETHER:
                    break
                if reading.is_told:
                    continue
                size += reading.size
                if batch and size > _MOST_BYTES:
                    break
                batch.append(reading)
            return batch

    def _ask(self, batch: list[Reading]) -> None:
        place = self._retry.place
        left = batch[0].deadline - self._runtime.now()
        seconds = self._patience.begin(left / 3)  # Leave time to try other servers before the deadline.
        longest = seconds + _GRACE
        # A query runs application code, which may be slow.
        if any(reading.read[0] == "query" for reading in batch):
            longest = max(longest, left / 2)
        body = pack([1, float(batch[0].max_age), self._servers.seen, [reading.read for reading in batch]])
        question = Question("POST", f"/v1/read?timeout={seconds:.3f}", body)
        self._trouble = self._trouble or not_yet(place)
        try:
            reply = self._wire.ask(place, question, longest)
            if reply.status != 200:
                self._take_refusal(place, reply, batch)
                return
            _, index, answers, *_ = fields_of(place, reply, 3)
        except Exception as error:  # No error may kill the reader thread.
            if isinstance(error, TransportError):
                self._patience.miss()
                self._retry.record_unreachable(place)
            self._go_on_elsewhere(error)
            return
        self._patience.reset()
        self._servers.note_members(reply.headers.get("pyraft-members"))
        self._servers.see(place, index)
        self._retry.record_success()
        self._trouble = ""
        for reading, answer in zip(batch, answers, strict=False):
            self._tell(reading, *outcome_of(answer))
        if not answers:
            self._go_on_elsewhere(NotAppliedError(f"{place} returned no results"))

    def _take_refusal(self, place: Place, reply: Reply, batch: list[Reading]) -> None:
        error = error_of(place, reply)
        if self._retry.is_final(place, reply):
            for reading in batch:
                self._tell(reading, None, error)
            return
        self._go_on_elsewhere(error)

    def _go_on_elsewhere(self, error: Exception) -> None:
        self._trouble = self._retry.explain(error)
        self._retry.rotate()

    def _tell(self, reading: Reading, value: Any, error: BaseException | None) -> None:
        with self._lock:
            if reading.is_told:
                return
            reading.is_told = True
        reading.done(value, error)

    def _expire(self) -> None:
        now = self._runtime.now()
        with self._lock:
            alive = [reading for reading in self._waiting if not reading.is_told]
            over = [reading for reading in alive if reading.deadline <= now]
            for reading in over:
                reading.is_told = True
            self._alarm_at = min((one.deadline for one in alive if one.deadline > now), default=inf)
            next_at = self._alarm_at
        for reading in over:
            reading.done(None, ReadTimeoutError(f"the read timed out. {self._trouble}"))
        if next_at < inf:
            self._alarms.at(next_at, self._expire)


def checked_max_age(max_age: Any) -> float:
    """Validate ``max_age`` and return it in seconds.

    Raises:
        ConfigError: ``max_age`` is not a non-negative number.
    """
    if isinstance(max_age, bool) or not isinstance(max_age, int | float) or not max_age >= 0:
        raise ConfigError(
            f"max_age must be a non-negative number of seconds or math.inf, got {max_age!r:.80}"
        )
    return float(max_age) if max_age < _FOR_EVER else inf
