"""Process setup for commands: Ctrl-C, SIGHUP and a usable temporary directory."""

import os
import signal
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from types import FrameType
lazy import tempfile

from ..runtime.process import IS_UNIX
lazy from . import lock_exec
lazy from .lock_exec import Witness

STARTUP_LINE = "{id} serves clients at {clients}"
"""The start of the line that ``pyraft serve`` prints once it listens. ``pyraft dev`` and scripts wait for it."""

_SHARED_MEMORY = "/dev/shm"  # noqa: S108  (tempfile chooses the file names)


class ProgramInterrupt(KeyboardInterrupt):
    """The program of ``pyraft lock`` died of a Ctrl-C that reached only its own process group."""


class CtrlC(AbstractContextManager["CtrlC", None]):
    """A context manager that ends the process with SIGINT if Ctrl-C has interrupted the block.

    A shell stops its script only if it has received the SIGINT too, and the command dies of that signal. A command that
    merely exits with 130 would let the script continue. A ``Witness`` process tells Ctrl-C from a SIGINT of ``kill``.

    Attributes:
        interrupt: The interruption that has ended the command, whatever sent it. The code in the block sets it.
    """

    def __init__(self, is_enabled: bool) -> None:
        self.interrupt: BaseException | None = None
        self._witness: Witness | None = None
        if is_enabled and IS_UNIX and _has_terminal():
            # A signal handler in Python cannot tell whether the terminal sent the signal.
            self._witness = lock_exec.Witness(os.getpgrp())

    def __exit__(self, *_: object) -> None:
        if self._witness is None:
            return
        self._witness.finish()
        if self.interrupt is not None and self._witness.saw_ctrl_c:
            _interrupt(os.getpid())
        elif isinstance(self.interrupt, ProgramInterrupt):
            _interrupt(0)  # The whole process group, which includes the calling script.


def _interrupt(pid: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    for stream in sys.stdout, sys.stderr:
        with suppress(OSError, ValueError):
            stream.flush()
    os.kill(pid, signal.SIGINT)


def on_hangup(handler: Callable[[int, FrameType | None], None]) -> None:
    """Install ``handler`` for the loss of the controlling terminal.

    Without a terminal, SIGHUP conventionally requests a reload and must not stop the process, so it is
    ignored. It also stays ignored under ``nohup``.
    """
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, handler if _has_terminal() else lambda number, frame: None)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


def ensure_temp_dir(directory: str | None = None) -> None:
    """Ensure that ``tempfile`` works, even in a container with a read-only file system.

    If the system has no temporary directory, use ``directory``, creating it if necessary, or else shared
    memory. Temporary files are needed because ``ssl`` loads private keys only from files, and because a
    backup is staged in a file before it is restored.
    """
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        for candidate in filter(None, (directory, _SHARED_MEMORY)):
            with suppress(OSError):
                os.makedirs(candidate, 0o700, exist_ok=True)
                with tempfile.TemporaryFile(dir=candidate):
                    tempfile.tempdir = os.path.abspath(candidate)
                    return
