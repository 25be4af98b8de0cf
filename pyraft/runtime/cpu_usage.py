"""Record the running user code, and measure how late a timer fires and what the process did meanwhile.

Code that holds the GIL delays heartbeats, and Python does not reveal which thread held it. To name a likely cause,
core/monitors/pauses.py waits through a ``Sampler``, which notes the CPU time of each thread and each ``UserCode.call``.

The clocks are real, so only log lines may depend on them. The record of calls belongs to the whole process,
as the GIL does: one server's state machine delays the other servers too.
"""

import gc
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from .threads import Signal, in_thread_task

_SECONDS_PER_THREAD = 0.004
"""Unless a timer is late, the threads' clocks are read only after the process has used this much CPU for each thread.

Reading them thus takes a constant share of the CPU time, and an idle process hardly reads them.
"""


def thread_cpu(native_id: int | None) -> float | None:
    """Return a thread's CPU seconds, or None if it is not running or the platform is not Linux."""
    if sys.platform != "linux" or native_id is None:
        return None
    try:
        # This is the kernel's MAKE_THREAD_CPUCLOCK(id, CPUCLOCK_SCHED). pthread_getcpuclockid() returns the same
        # value, but can crash the process if the thread has exited.
        return time.clock_gettime(~native_id << 3 | 6)
    except OSError:
        return None


def _own_cpu() -> float:
    """Return this thread's CPU seconds, or 0 if the platform has no such clock."""
    try:
        return time.thread_time()
    except Exception:  # The error would count as a failure of the call that is measured.
        return 0.0


@dataclass(eq=False)
class Call:
    """One call of a state machine's method. Only the calling thread changes it."""

    method: str
    thread: str
    began_at: float
    ended_at: float | None = None
    native_id: int | None = None
    cpu_at_start: float = 0.0
    cpu_at_end: float | None = None

    def cpu(self) -> float:
        """Return the CPU seconds that the call has used so far, or 0 if that is unknown."""
        clock = self.cpu_at_end or thread_cpu(self.native_id)
        return 0.0 if clock is None else clock - self.cpu_at_start


_running: set[Call] = set()
_ended: deque[Call] = deque(maxlen=32)


class UserCode:
    """The record of the user code that one thread is running. Only that thread changes it.

    The thread's owner keeps the record, because other threads read it, and simulated tasks may share a real thread.

    Attributes:
        name: A description of the running code for messages, such as ``FSM.apply``, or None.
    """

    __slots__ = ("name",)

    def __init__(self) -> None:
        self.name: str | None = None

    def enter(self, name: str) -> None:
        """Record that ``name`` runs until ``leave`` is called. This reads no clock."""
        self.name = name

    def leave(self) -> None:
        self.name = None

    def call[T](self, name: str, function: Callable[..., T], *args: Any) -> T:
        """Return ``function(*args)``, and time the call so that a warning about a pause can name it.

        If the call is a step of an operation that was entered, the thread keeps the name of that operation.
        """
        outer, call = self.name, None
        if in_thread_task():  # A simulated task must not read real clocks.
            thread = threading.current_thread()
            call = Call(name, thread.name, time.monotonic(), None, thread.native_id, _own_cpu())
            _running.add(call)
        self.name = outer or name
        try:
            return function(*args)
        finally:
            self.name = outer
            if call is not None:
                call.cpu_at_end, call.ended_at = _own_cpu(), time.monotonic()
                _ended.append(call)  # First, so that a reader finds the call in at least one place.
                _running.discard(call)


@dataclass(frozen=True)
class Sample:
    """The measurements of one timed wait, in seconds.

    Attributes:
        late: The time from the timeout until the thread ran. A pause may have begun up to ``timeout`` earlier.
        cpu: The CPU time of the whole process.
        has_collected: Whether a full garbage collection ran.
        calls: The CPU time of each call, during this wait only.
        threads: The name and CPU time of each thread, or nothing if their clocks were not read.
        threads_period: The time that ``threads`` covers, which may include earlier waits.
    """

    began_at: float
    timeout: float
    late: float
    cpu: float
    has_collected: bool = False
    calls: dict[Call, float] = field(default_factory=dict)
    threads: list[tuple[str, float]] = field(default_factory=list)
    threads_period: float = 0.0

    @property
    def ended_at(self) -> float:
        return self.began_at + self.timeout + self.late


class Sampler:
    """The source of one thread's samples."""

    def __init__(self) -> None:
        self._clocks, self._read_at = _thread_clocks(), time.monotonic()
        self._cpu = self._cpu_at_reading = time.process_time()
        self._collections = _full_collections()

    def wait(self, signal: Signal, timeout: float) -> Sample:
        """Wait up to ``timeout`` seconds for ``signal``, and return the measurements."""
        before = {call: call.cpu() for call in _running.copy()}
        # Reuse the readings from the previous wait, because each reading of the process's clock sums up all threads.
        cpu, collections, began_at = self._cpu, self._collections, time.monotonic()
        signal.wait(timeout)
        now, self._cpu, self._collections = time.monotonic(), time.process_time(), _full_collections()
        cpu, has_collected = self._cpu - cpu, self._collections > collections
        late = max(now - began_at - timeout, 0.0)
        calls = {
            call: call.cpu() - before.get(call, 0.0)
            for call in (*_running.copy(), *_ended.copy())
            if call.ended_at is None or call.ended_at > began_at
        }
        threads, period = [], now - self._read_at
        if late > timeout or self._cpu - self._cpu_at_reading >= len(self._clocks) * _SECONDS_PER_THREAD:
            clocks = _thread_clocks()
            threads = [
                (name, used - self._clocks.get(thread, ("", 0.0))[1])
                for thread, (name, used) in clocks.items()
            ]
            self._clocks, self._read_at, self._cpu_at_reading = clocks, now, self._cpu
        return Sample(began_at, timeout, late, cpu, has_collected, calls, threads, period)


def _thread_clocks() -> dict[threading.Thread, tuple[str, float]]:
    """Return the name and the CPU seconds of each thread that can be inspected."""
    clocks = {}
    for thread in threading.enumerate():
        with suppress(Exception):  # An application's subclass may use Thread's attributes for other purposes.
            if (used := thread_cpu(thread.native_id)) is not None:
                clocks[thread] = str(thread.name), used
    return clocks


def _full_collections() -> int:
    return int(gc.get_stats()[-1]["collections"])
