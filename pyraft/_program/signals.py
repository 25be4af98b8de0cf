"""What SIGTERM and Ctrl-C do in each phase of ``pyraft.run``."""

import os
import signal
from contextlib import ExitStack

_SIGNALS = signal.SIGINT, signal.SIGTERM


class StopSignals:
    """A context in which both signals end the process, until ``catch`` turns them into a request to stop."""

    def __init__(self) -> None:
        self.has_arrived = False
        self._earlier_handlers = ExitStack()

    def __enter__(self) -> StopSignals:
        for number in _SIGNALS:
            earlier = signal.getsignal(number) or signal.SIG_DFL  # None stands for a handler in C.
            self._earlier_handlers.callback(signal.signal, number, earlier)
            _end_process_at(number)
        # Nothing would read has_arrived in a forked child, so that child would ignore both signals.
        os.register_at_fork(after_in_child=self._earlier_handlers.close)
        return self

    def __exit__(self, *_: object) -> None:
        self._earlier_handlers.close()

    def catch(self) -> None:
        """From now on, only record the first signal. A Ctrl-C that follows it still ends the process."""
        for number in _SIGNALS:
            signal.signal(number, self._record)

    def _record(self, *_: object) -> None:
        _end_process_at(signal.SIGINT)  # SIGTERM stays harmless, because wrappers often send it twice.
        self.has_arrived = True  # Take no lock here: the interrupted code may be holding it.


def _end_process_at(number: int) -> None:
    # The default action works even in a call that never returns to Python, but the kernel withholds it from PID 1.
    signal.signal(number, signal.SIG_DFL if os.getpid() != 1 else lambda *_: os._exit(128 + number))
