"""Let commands go first while a snapshot or a digest is streamed.

A command passes through several threads, and each would wait a whole switch interval for the GIL while
``FSMSnapshot.persist`` computes. The sink therefore releases the GIL often, and sleeps (*rests*) while commands run.
Time spent working earns *credit*, and resting uses it up, so the stream ends however many commands arrive.
"""

from collections.abc import Callable
from math import inf

from ..services import NodeServices

_SLICE_SECONDS = 0.0005
"""The work between two releases of the GIL, and the interval at which a rest checks whether it may end."""
_HANDOFF_SECONDS = 0.00002  # The shortest rest, which only lets another thread take the GIL.
_MAX_EARNED_SECONDS = 0.005
"""The most credit that one period of work earns. During longer work, Python switches to other threads anyway."""
_MAX_CREDIT_SECONDS = 0.02
_BULK_BYTES = 256 * 1024
"""No rest follows a write this large. Such writes are too far apart for a rest to help, or release the GIL anyway."""
_IDLE_SECONDS = 0.5
"""Rests continue for this long after a command, because the next command may have arrived without being queued yet."""
_STUCK_SECONDS = 0.1
"""Rests end if commands make no progress for this long, because they may be waiting for a lock that ``persist`` has."""
_BLIND_SHARE = 0.1
"""The part of a verification's time that may be spent resting while the size of the digest's input is unknown."""


class Pacer:
    """The rests in writing one stream, which have taken ``rested`` seconds so far."""

    def __init__(self, node: NodeServices, may_rest: Callable[[], bool]) -> None:
        self.rested = 0.0
        self._node = node
        self._may_rest = may_rest
        self._clock = node.runtime.measured
        self._resumed_at = self._unblocked_at = self._clock()
        self._progress_at = -inf  # When ``_position`` last changed.
        self._position = node.fsm.status.position  # A value that changes with any progress of the FSM thread.
        self._credit = 0.0

    def give_way(self, size: int) -> None:
        """Rest if commands would gain from it. The sink calls this with the size of each write."""
        now = self._clock()
        worked = now - self._resumed_at
        if worked < _SLICE_SECONDS:
            return
        self._resumed_at = now
        if size >= _BULK_BYTES:
            return
        self._credit = min(self._credit + min(worked, _MAX_EARNED_SECONDS), _MAX_CREDIT_SECONDS)
        if self._are_commands_moving(now) and self._credit > 0 and self._may_rest():
            sleep = self._node.runtime.signal().wait
            sleep(_HANDOFF_SECONDS)
            while self._node.has_commands() and self._clock() - now < self._credit:
                sleep(_SLICE_SECONDS)
            # A busy thread can prolong a rest. The credit then becomes negative, which postpones the next rest.
            self._resumed_at = self._clock()
            self._credit -= self._resumed_at - now
            self.rested += self._resumed_at - now

    def _are_commands_moving(self, now: float) -> bool:
        if (position := self._node.fsm.status.position) != self._position:
            self._position = position
            self._progress_at = self._unblocked_at = now
        if self._node.has_commands():
            return now - self._unblocked_at < _STUCK_SECONDS
        self._unblocked_at = now
        return now - self._progress_at < _IDLE_SECONDS


class DigestPacer:
    """The rests of a digest that must end within ``seconds``. The previous digest hashed ``expected_size`` bytes.

    Attributes:
        size: The bytes written so far.
    """

    def __init__(self, node: NodeServices, seconds: float, expected_size: int) -> None:
        self.size = 0
        self._seconds = seconds
        self._expected_size = expected_size
        self._clock = node.runtime.measured
        self._started_at = self._clock()
        self._pacer = Pacer(node, self._has_time)

    def on_write(self, size: int) -> None:
        self.size += size
        self._pacer.give_way(size)

    def _has_time(self) -> bool:
        """Return whether the digest can rest and still end in time, judging by its speed so far."""
        elapsed, rested = self._clock() - self._started_at, self._pacer.rested
        if 0 < self.size <= self._expected_size:
            remaining_work = (elapsed - rested) * (self._expected_size / self.size - 1)
            # Keep a quarter in reserve, because the state may have grown.
            return elapsed + remaining_work < 0.75 * self._seconds
        return rested < _BLIND_SHARE * self._seconds and elapsed < self._seconds / 2
