"""Run tests against a mutant, in a copy of the project."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from .mutant import Mutant
from .planting import PROJECT, copy_library
from .staleness import reference_error

TIMEOUT = 300
"""The seconds after which the tests are considered hung, which counts as catching the mutant."""
TIMED_OUT = "the tests timed out"


class BrokenMutantError(Exception):
    """The mutant died of an ImportError, NameError or AttributeError, so no test detected its bug."""


def find_failing_test(mutant: Mutant, tests: tuple[str, ...], seconds: float = TIMEOUT) -> str:
    """Return the test that catches ``mutant`` in a copy of the project, or "" if none does.

    Raises:
        BrokenMutantError: If the tests fail because the mutant refers to something that does not exist.
    """
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        copy_library(home, mutant)
        shutil.copytree(PROJECT / "tests", home / "tests")
        for name in ("setup.cfg", "pyproject.toml"):
            shutil.copy(PROJECT / name, home / name)
        command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "--tb=short", *tests]
        environment = {**os.environ, "PYTHONPATH": folder}
        try:
            done = subprocess.run(
                command, cwd=home, env=environment, capture_output=True, text=True, timeout=seconds
            )
        except subprocess.TimeoutExpired:
            return TIMED_OUT
        if done.returncode and (error := reference_error(done.stdout + done.stderr)):
            raise BrokenMutantError(error)
        # This is pytest's own timeout, which terminates the process.
        if "Timeout (" in done.stdout + done.stderr:
            return TIMED_OUT
        if done.returncode not in (0, 1, 5):  # 5 means that every test was deselected.
            raise RuntimeError(f"{mutant.name}: pytest could not run:\n{done.stdout}{done.stderr}")
        failed = [
            line for line in done.stdout.splitlines() if line.startswith(("FAILED tests", "ERROR tests"))
        ]
        return failed[0].split(" - ")[0].partition(" ")[2] if failed else ""
