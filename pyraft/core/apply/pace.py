"""The measured speed of the state machine, from which backpressure estimates how long the unapplied entries take."""

from collections.abc import Callable
from typing import NamedTuple

_AVERAGED_ENTRIES, _AVERAGED_SECONDS = 64, 2.0
"""The average covers this many entries or seconds of work, whichever is less, so it soon reflects slow commands."""
_SLOW_SECONDS = 0.1
"""A batch is slow if it takes longer than this. A faster batch moves the average too little to cause backpressure."""
_OUTLIER_FACTOR = 10
"""A slow batch is an *outlier* if no slow batch came within ten times its duration before it, and the next batch is
ten times faster.
"""


class _Outlier(NamedTuple):
    """A slow batch that may prove to be the only one."""

    seconds: float
    entries: int
    average_before: float


class Pace:
    """The time that entries have recently taken. The FSM thread records it, and any thread may read it.

    A slow batch counts at once, because it may begin an overload. If it proves to be an outlier, the earlier average is
    restored. Waiting for the average to recover would take long, because backpressure lets few commands through.

    Attributes:
        entry_seconds: A moving average of the time per entry.
        batch_seconds: An upper bound on the part of a batch's time that does not depend on its size.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.entries = 0  # The number of entries measured.
        self.entry_seconds = self.batch_seconds = 0.0
        self._clock = clock
        self._slow_at: float | None = None
        self._outlier: _Outlier | None = None

    def record(self, seconds: float, count: int) -> None:
        """Record that a batch of ``count`` entries, at least one, took ``seconds``."""
        if seconds > _SLOW_SECONDS:
            now = self._clock()
            is_rare = self._slow_at is None or now - self._slow_at > _OUTLIER_FACTOR * seconds
            self._outlier = _Outlier(seconds, count, self.entry_seconds) if is_rare else None
            self._slow_at = now
        elif (outlier := self._outlier) is not None:
            self._outlier = None
            # One cheap entry, such as a barrier, does not outweigh many slow ones.
            if count >= outlier.entries and _OUTLIER_FACTOR * seconds < outlier.seconds:
                self.entry_seconds = outlier.average_before
        expected, span = count * self.entry_seconds, self.entries + count
        # The batch's weight in the average is its share of the averaged entries or seconds, whichever is greater. This
        # runs before a caller is woken, so it uses comparisons, which are cheaper than min() and max().
        by_count = count / (span if span < _AVERAGED_ENTRIES else _AVERAGED_ENTRIES)
        by_time = (seconds if seconds > expected else expected) / _AVERAGED_SECONDS
        weight = by_count if by_count > by_time else by_time
        self.entry_seconds += (weight if weight < 1.0 else 1.0) * (seconds - expected) / count
        if count == 1 or seconds < self.batch_seconds:
            self.batch_seconds = seconds
        self.entries += count
