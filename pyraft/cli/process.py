"""Process setup for long-running commands: SIGHUP handling and a usable temporary directory."""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

STARTUP_LINE = "{id} serves clients at {clients}"
"""The start of the line that ``pyraft serve`` prints once it listens. ``pyraft dev`` and scripts wait for it."""

_SHARED_MEMORY = "/dev/shm"  # noqa: S108  (tempfile chooses the file names)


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
