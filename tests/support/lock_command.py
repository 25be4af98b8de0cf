"""Run ``pyraft lock`` as a subprocess."""

import os
import subprocess
import sys

from tests.support.project import environment


def start(server, *arguments):
    command = [sys.executable, "-m", "pyraft", "lock", *arguments]
    environ = environment(PYRAFT_SERVERS=server.clients)
    return subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def has_ended(pid):
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return True
    return False
