"""Tests for the step-by-step latency breakdown, which patches private methods of the library."""

import subprocess
import sys

from benchmarks.subjects import CHECKOUT


def test_patched_methods_exist():
    # The patches are permanent, so they are applied in a separate process.
    command = [sys.executable, "-c", "from benchmarks.steps import instrument; instrument()"]

    done = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True)

    assert done.returncode == 0, done.stderr
