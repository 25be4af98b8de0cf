"""SIGHUP: a terminal has gone; or, where there is none, somebody wants a daemon to read its files again.

A place for temporary files where the system has none, as in a container whose own files are read-only.
"""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

STARTUP_LINE = "{id} serves clients at {clients}"
"""The start of the line that ``pyraft serve`` prints once it listens. ``pyraft dev`` and scripts wait for it."""

_MEMORY = "/dev/shm"  # noqa: S108  (tempfile chooses the file names)


def on_hangup(end: Callable[[int, FrameType | None], None]) -> None:
    """Call ``end`` once our terminal has gone.  Without one the signal does nothing, nor does it under ``nohup``."""
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, end if _has_terminal() else lambda number, frame: None)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


def find_place(directory: str | None = None) -> None:
    """See that ``tempfile`` has one: ``directory``, which is made if it is not there, or else memory.

    TLS takes private keys out of files only, and a backup is tried out of one.
    """
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        for place in filter(None, (directory, _MEMORY)):
            with suppress(OSError):
                os.makedirs(place, 0o700, exist_ok=True)
                with tempfile.TemporaryFile(dir=place):
                    tempfile.tempdir = os.path.abspath(place)
                    return
