"""Programs that a test runs in a terminal of their own."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from contextlib import contextmanager

_BEGIN = """
import fcntl, os, sys, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execv(sys.argv[1], sys.argv[1:])
"""


@contextmanager
def in_terminal(command, environ=None):
    """The process, and the other end of its terminal.

    Not by ``pty.fork``: that runs Python in a copy of this process, whose other threads may have held any lock.
    """
    ours, theirs = pty.openpty()
    begin = [sys.executable, "-I", "-S", "-c", _BEGIN, *command]
    try:
        with subprocess.Popen(
            begin, stdin=theirs, stdout=theirs, stderr=theirs, env=environ, start_new_session=True
        ) as process:
            os.close(theirs)
            try:
                yield process, ours
            finally:
                process.kill()
    finally:
        os.close(ours)
