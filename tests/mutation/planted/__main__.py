"""Run each mutant in the catalogue against its tests, and report which mutants they catch."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from tests.mutation.simulated.mutant import Mutant
from tests.mutation.simulated.planting import PROJECT, copy_library
from tests.mutation.simulated.staleness import reference_error

from .catalogue import SUITES

TIMEOUT = 300
"""The seconds after which the tests are considered hung, which counts as catching the mutant."""
_TIMED_OUT = "the tests timed out"


class BrokenMutantError(Exception):
    """The mutant died of an ImportError, NameError or AttributeError, so no test detected its bug."""


def main(arguments: list[str]) -> int:
    """Run the selected mutants and print a line for each. Return 0 if all are caught."""
    parser = argparse.ArgumentParser(prog="tests.mutation.planted", description=__doc__)
    parser.add_argument("names", nargs="*", help="run only mutants whose name contains one of these")
    parser.add_argument("--seconds-each", type=float, default=TIMEOUT, help="time limit per mutant")
    options = parser.parse_args(arguments)
    names = options.names
    chosen = [
        (mutant, suite.tests)
        for suite in SUITES
        for mutant in suite.mutants
        if not names or any(name in mutant.name for name in names)
    ]
    if not chosen:
        print(f"no mutant name contains {' or '.join(names)}", file=sys.stderr)
        return 2
    survivors, broken = [], []
    finders: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for mutant, tests in chosen:
        # Run the tests that caught the previous mutants first, because neighboring mutants tend to break the
        # same behavior.
        try:
            caught_by = find_failing_test(mutant, (*reversed(finders[tests]), *tests), options.seconds_each)
        except BrokenMutantError as error:
            print(f"{mutant.name}: BROKEN: {error}", flush=True)
            broken.append(mutant.name)
            continue
        print(f"{mutant.name}: {caught_by or 'ESCAPED'}", flush=True)
        if not caught_by:
            survivors.append(mutant.name)
        elif caught_by != _TIMED_OUT and caught_by not in finders[tests]:
            finders[tests].append(caught_by)
    print(f"{len(chosen) - len(survivors) - len(broken)} of {len(chosen)} caught, {len(broken)} broken")
    return 1 if survivors or broken else 0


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
            return _TIMED_OUT
        if done.returncode and (error := reference_error(done.stdout + done.stderr)):
            raise BrokenMutantError(error)
        # This is pytest's own timeout, which terminates the process.
        if "Timeout (" in done.stdout + done.stderr:
            return _TIMED_OUT
        if done.returncode not in (0, 1):
            raise RuntimeError(f"{mutant.name}: pytest could not run:\n{done.stdout}{done.stderr}")
        failed = [
            line for line in done.stdout.splitlines() if line.startswith(("FAILED tests", "ERROR tests"))
        ]
        return failed[0].split(" - ")[0].partition(" ")[2] if failed else ""


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
