"""The project's directory, and subprocesses that import pyraft from it."""

import os
import re
import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).parents[2]


def environment(**more):
    return {**os.environ, "PYTHONPATH": str(PROJECT), **more}


def without_pauses(stderr: str) -> str:
    """Remove the warnings of ``pyraft.pauses``, which any server may log on a loaded machine."""
    return re.sub(r"(?m)^.*\btimers (were \S+ s|have been) late\b.*\n?", "", stderr)


def run_python(program: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=PROJECT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
