"""Run a command, and pause it with all its descendants every few seconds, as an overloaded machine would.

Usage: ``python -m tests.support.stalls SEED COMMAND...``. It needs Linux.
"""

from __future__ import annotations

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


def statuses():
    """Return the fields of each process's status, by process ID."""
    found = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            lines = Path("/proc", name, "status").read_text().splitlines()
            found[int(name)] = {
                key: value.strip() for key, _, value in (line.partition(":") for line in lines)
            }
    return found


def is_stopped(status):
    return status["State"][0] in "Tt" or int(status["ShdPnd"], 16) >> (signal.SIGSTOP - 1) & 1


def send(pid, number):
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def pause(root):
    """Pause a process tree. Parents stop first and resume last, so that they never see a stopped child."""
    with ExitStack() as resumptions:
        level = {root: statuses()[root]}
        while level:
            for pid, status in level.items():
                if not is_stopped(status):  # A process that a test has stopped must stay stopped.
                    resumptions.callback(send, pid, signal.SIGCONT)
                    send(pid, signal.SIGSTOP)
            level = {pid: status for pid, status in statuses().items() if int(status["PPid"]) in level}
        time.sleep(PAUSE_SECONDS)


def main(seed, *command):
    rng = random.Random(seed)
    with subprocess.Popen(command) as process:
        while True:
            try:
                return process.wait(rng.uniform(*SECONDS_BETWEEN_PAUSES))
            except subprocess.TimeoutExpired:
                pause(process.pid)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
