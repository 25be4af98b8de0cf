"""The measured speed of the state machine."""

from __future__ import annotations

_AVERAGED_ENTRIES, _AVERAGED_SECONDS = 64, 2.0
"""The span of the average is the shorter of these, so that a few slow commands suffice to change it."""


class Pace:
    """The time that entries have recently taken. The FSM thread records it, and any thread may read it.

    Attributes:
        entries: The number of entries measured.
        entry_seconds: A moving average of the time per entry.
        batch_seconds: An upper bound on the part of a batch's time that does not depend on its size.
    """

    def __init__(self) -> None:
        self.entries = 0
        self.entry_seconds = self.batch_seconds = 0.0

    def record(self, seconds: float, count: int) -> None:
        """Record that a batch of ``count`` entries, at least one, took ``seconds``."""
        expected, span = count * self.entry_seconds, self.entries + count
        # This runs before a caller is woken, and comparisons are cheaper than min() and max().
        by_count = count / (span if span < _AVERAGED_ENTRIES else _AVERAGED_ENTRIES)
        by_time = (seconds if seconds > expected else expected) / _AVERAGED_SECONDS
        weight = by_count if by_count > by_time else by_time
        self.entry_seconds += (weight if weight < 1.0 else 1.0) * (seconds - expected) / count
        if count == 1 or seconds < self.batch_seconds:
            self.batch_seconds = seconds
        self.entries += count
