"""Run a subprocess in its own pseudo-terminal."""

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
    """Run ``command`` and yield the process and the master descriptor of its terminal.

    This avoids ``pty.fork``, which runs Python in a forked child where locks held by other threads are never
    released.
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
