"""Pacing for background load, which would otherwise take the CPU from servers that are starting."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

_OVERRUN_SECONDS = 0.2
"""How long full speed outlasts a wait, so that a fault right after the wait finds requests in flight."""


class Pace:
    """The speed of a load. After the test's first wait for progress, it is reduced between such waits."""

    def __init__(self, pause: float = 0.05) -> None:
        self._pause = pause
        self._fast_until = math.inf

    @contextmanager
    def full_speed(self) -> Iterator[None]:
        """Run the load without pauses while the block waits for its progress."""
        self._fast_until = math.inf
        yield
        self._fast_until = time.monotonic() + _OVERRUN_SECONDS

    def pause(self) -> None:
        """Sleep between two requests, unless the load runs at full speed."""
        if time.monotonic() > self._fast_until:
            time.sleep(self._pause)
