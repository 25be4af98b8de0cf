"""The futures of a client.

Threads of a client that begin when there is something for them to do.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Any, TypeVar

from ..futures import RaftFuture

if TYPE_CHECKING:
    from ..runtime import Runtime, Task

_log = logging.getLogger(__name__)

T = TypeVar("T")

Call = Callable[[], Any]


class Promise(RaftFuture[T]):
    """What will become of a call.  A failure that nobody looks at is logged."""

    def __init__(self, runtime: Runtime, teller: Worker, what: str) -> None:
        """``teller`` runs the callbacks, which may wait for other futures; ``what`` is for people."""
        super().__init__(runtime)
        self._teller = teller
        self._what = what
        self._is_read = False

    def finish(self, value: Any, error: BaseException | None = None) -> None:
        """Finish, unless it is done."""
        if error is None:
            self.try_set_result(value)
        else:
            self.try_set_exception(error)

    def follow(self, change: Callable[[Any], T]) -> Callable[[Any, BaseException | None], None]:
        """What finishes this one with the changed value, or with the error of either."""

        def finish(value: Any, error: BaseException | None) -> None:
            if error is None:
                try:
                    value = change(value)
                except Exception as raised:
                    error = raised
            self.finish(value, error)

        return finish

    def guard(self, take: Callable[[Any], None]) -> Callable[[Any, BaseException | None], None]:
        """What hands a value to ``take``, and finishes this one with any error."""

        def done(value: Any, error: BaseException | None) -> None:
            if error is None:
                self.attempt(lambda: take(value))
            else:
                self.finish(None, error)

        return done

    def attempt(self, call: Callable[[], None]) -> None:
        """Make ``call``, and finish with what it raises."""
        try:
            call()
        except Exception as error:
            self.finish(None, error)

    def wait(self, timeout: float) -> None:
        """Until it is done, or time is over; whatever came of it counts as not looked at."""
        try:
            self._wait(timeout)
        except TimeoutError:
            pass

    def _tell_watchers(self, run_callbacks: bool) -> None:
        super()._tell_watchers(False)
        if run_callbacks and "_callbacks" in self.__dict__:
            # Safely: a machine may have no thread for them, and who finishes this has others to finish.
            run_safely(partial(self._teller.put, self.run_callbacks))

    def _note_reading(self) -> None:
        self._is_read = True
        super()._note_reading()

    def __del__(self) -> None:
        if self._is_done and self._exception is not None and not self._is_read:
            _log.warning("%s failed, and nobody looked at it: %r", self._what, self._exception)


class Worker:
    """Makes calls one after the other, on a thread of its own."""

    def __init__(self, runtime: Runtime, name: str, may_wait: bool = False) -> None:
        """``may_wait``: the calls are the program's own, and may wait for the client's futures."""
        self._runtime = runtime
        self._name = name
        self._may_wait = may_wait
        self._inbox = runtime.inbox(name)
        self._lock = runtime.lock()
        self._task: Task | None = None
        self._is_over = False

    def put(self, call: Call) -> None:
        """Have ``call`` made soon.  Any thread; never blocks."""
        self._inbox.put(call)
        if self._task is None:
            self._start()

    def stop(self) -> None:
        """End once everything that was put before is done; what comes later is done by whoever puts it."""
        with self._lock:
            self._is_over = True
            has_thread = self._task is not None
        if has_thread:
            self._inbox.put(None)
        else:
            self._inbox.close(_dispose)

    def join(self, timeout: float) -> None:
        """Wait for the end."""
        if self._task is not None:
            self._task.join(timeout)

    def _start(self) -> None:
        with self._lock:
            if self._task is None and not self._is_over:
                spawn = self._runtime.spawn_for_program if self._may_wait else self._runtime.spawn
                self._task = spawn(self._name, self._run)

    def _run(self) -> None:
        while (call := self._inbox.take()) is not None:
            run_safely(call)
        self._inbox.close(_dispose)


def _dispose(call: Call | None) -> None:
    if call is not None:
        run_safely(call)


class Alarms:
    """Makes calls at their time, whatever else stands still.  They must not block."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._inbox = runtime.inbox("pyraft-client-alarms")
        self._lock = runtime.lock()
        self._task: Task | None = None
        self._heap: list[tuple[float, int, Call]] = []
        self._numbers = count()
        self._is_over = False

    def at(self, when: float, call: Call) -> None:
        """Make ``call`` at ``when``, an instant of ``Runtime.now``.  Any thread."""
        with self._lock:
            heappush(self._heap, (when, next(self._numbers), call))
            is_first = self._heap[0][2] is call
        self.start()
        if is_first:
            self._inbox.put(True)

    def start(self) -> None:
        """Be ready for ``soon``."""
        with self._lock:
            if self._task is None and not self._is_over:
                self._task = self._runtime.spawn("pyraft-client-alarms", self._run)

    def soon(self, call: Call) -> None:
        """Make ``call`` if this was ever started.  Takes no lock: the garbage collector may come in any."""
        self._inbox.put(call)

    def stop(self) -> None:
        """Make no more calls."""
        with self._lock:
            self._is_over = True
        self._inbox.put(True)

    def _run(self) -> None:
        while not self._is_over:
            with self._lock:
                next_at = self._heap[0][0] if self._heap else None
            if next_at is None or next_at > self._runtime.now():
                event = self._inbox.take(next_at)
                if callable(event):
                    run_safely(event)
                continue
            with self._lock:
                _, _, call = heappop(self._heap)
            run_safely(call)


def run_safely(call: Call) -> None:
    """Make ``call``; what it raises is logged, and this thread goes on."""
    try:
        call()
    except BaseException:
        _log.exception("a call on a client's thread raised; nobody else is affected call=%r", call)
