"""Run a command, and pause it with all its descendants every few seconds, as an overloaded machine would.

Usage: ``python -m tests.support.stalls SEED COMMAND...``. It needs Linux.
"""

import os
import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

PAUSE_SECONDS = 0.6
SECONDS_BETWEEN_PAUSES = (2.0, 6.0)
MAX_STOP_SECONDS = 0.02  # A process that waits for the disk stops late, which must not prolong the pause.


def stat(pid):
    """Return the state of a process and the ID of its parent."""
    with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
        state, parent, _ = file.read().rpartition(b")")[2].split(None, 2)
    return state, int(parent)


def children(parents):
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError):
            if stat(pid)[1] in parents:
                yield pid


def is_running(pid):
    with suppress(OSError):
        pending = Path(f"/proc/{pid}/status").read_bytes().partition(b"ShdPnd:")[2].split()[0]
        return not int(pending, 16) >> (signal.SIGSTOP - 1) & 1 and stat(pid)[0] not in b"Tt"
    return False


def send(pid, number):
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def wait_until_stopped(pids):
    """Wait for SIGSTOP to take effect. Until then, a process can start, stop or resume a child."""
    deadline = time.monotonic() + MAX_STOP_SECONDS
    for pid in pids:
        with suppress(OSError):
            while stat(pid)[0] not in b"TtZ" and time.monotonic() < deadline:
                time.sleep(0.001)


def pause(root):
    """Pause a process tree. Parents stop first and resume last, so that they never see a stopped child."""
    with ExitStack() as resumptions:
        level = {root}
        while level:
            for pid in filter(is_running, level):  # A process that a test has stopped must stay stopped.
                resumptions.callback(send, pid, signal.SIGCONT)
                send(pid, signal.SIGSTOP)
            wait_until_stopped(level)
            level = set(children(level))
        time.sleep(PAUSE_SECONDS)


def main(seed, *command):
    rng = random.Random(seed)
    with subprocess.Popen(command) as process:
        # Dying during a pause would leave the processes stopped.
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        while True:
            try:
                return process.wait(rng.uniform(*SECONDS_BETWEEN_PAUSES))
            except subprocess.TimeoutExpired:
                pause(process.pid)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
