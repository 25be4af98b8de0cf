"""What a broken promise raises."""

from __future__ import annotations


class Violation(AssertionError):
    """A promise is broken; ``promise`` names it."""

    def __init__(self, promise: str, what: str) -> None:
        super().__init__(f"{promise}: {what}")
        self.promise = promise
