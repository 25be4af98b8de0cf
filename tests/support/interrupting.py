"""Race testing: run a second thread between any two lines of a function."""

import sys
import threading

from tests.support.clusters import WAIT_TIMEOUT


def interrupted_at_each_line(function, make):
    """Run ``function`` once per line, interrupting it at that line with another thread.

    Args:
        make: Called before each run. Returns three callables: one that calls ``function``, one for the other
            thread, and a check to run afterward.
    """
    place, reached = 0, True
    while reached:
        run, intrude, check = make()
        intruder = InterruptingThread(intrude)
        lines = 0

        def trace(frame, event, arg, place=place, intruder=intruder):
            nonlocal lines, reached
            if frame.f_code is not function.__code__:
                return None
            if event == "line":
                if lines == place:
                    reached = intruder.interrupt_now()
                lines += 1
            return trace

        reached = False
        sys.settrace(trace)
        try:
            run()
        finally:
            sys.settrace(None)
        assert lines, f"{function} was not called"
        assert intruder.has_left(), f"at line event {place} of {function}: the other thread hangs"
        check()
        place += 1
    assert place > 1, f"{function} was never interrupted"


class InterruptingThread:
    """A thread that runs when signaled, or after half a second in case the code under test waits for it."""

    def __init__(self, intrude):
        self._told = threading.Event()
        self._inside = threading.Lock()
        self._thread = threading.Thread(target=self._main, args=[intrude], daemon=True)
        self._thread.start()

    def _main(self, intrude):
        for _ in range(10):  # A stall uses up only one of these waits.
            self._told.wait(0.05)
        with self._inside:
            self._told.set()
        intrude()

    def interrupt_now(self):
        """Signal the thread to run, and return False if it had already started on its own."""
        with self._inside:
            in_time = not self._told.is_set()
            self._told.set()
        self._thread.join(0.03)  # it may block on the caller and then finishes later
        return in_time

    def has_left(self):
        self._told.set()
        self._thread.join(WAIT_TIMEOUT)
        return not self._thread.is_alive()
