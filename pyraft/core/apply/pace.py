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
        expected, span = count * self.entry_seconds, min(self.entries + count, _AVERAGED_ENTRIES)
        weight = max(count / span, max(seconds, expected) / _AVERAGED_SECONDS)
        self.entry_seconds += min(weight, 1.0) * (seconds - expected) / count
        self.batch_seconds = seconds if count == 1 else min(self.batch_seconds, seconds)
        self.entries += count
