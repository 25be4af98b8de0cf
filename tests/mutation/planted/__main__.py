"""``python -m tests.mutation.planted``: plant every bug of the catalogue, and see whether its tests find it."""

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

HANGS = 300
"""Seconds after which tests count as having found something."""
_NEVER_END = "its tests never end"


class BrokenMutantError(Exception):
    """The mutant died of an ImportError, NameError or AttributeError, so no test detected its bug."""


def main(arguments: list[str]) -> int:
    """Run, print a line for each; 0 if all are found."""
    parser = argparse.ArgumentParser(prog="tests.mutation.planted", description=__doc__)
    parser.add_argument("names", nargs="*", help="only bugs whose name holds one of these")
    names = parser.parse_args(arguments).names
    chosen = [
        (mutant, suite.tests)
        for suite in SUITES
        for mutant in suite.mutants
        if not names or any(name in mutant.name for name in names)
    ]
    if not chosen:
        print(f"no bug is called anything like {' or '.join(names)}", file=sys.stderr)
        return 2
    survivors, broken = [], []
    finders: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for mutant, tests in chosen:
        # What found the last ones first: neighbours in the catalogue break the same promises.
        try:
            found_by = look_for(mutant, (*reversed(finders[tests]), *tests))
        except BrokenMutantError as error:
            print(f"{mutant.name}: BROKEN: {error}", flush=True)
            broken.append(mutant.name)
            continue
        print(f"{mutant.name}: {found_by or 'NOT FOUND'}", flush=True)
        if not found_by:
            survivors.append(mutant.name)
        elif found_by != _NEVER_END and found_by not in finders[tests]:
            finders[tests].append(found_by)
    print(f"{len(chosen) - len(survivors) - len(broken)} of {len(chosen)} found, {len(broken)} broken")
    return 1 if survivors or broken else 0


def look_for(mutant: Mutant, tests: tuple[str, ...]) -> str:
    """Return the test that finds the bug in a copy of the project, or "" if none does.

    Raises:
        BrokenMutantError: If the tests fail because the mutant refers to something that does not exist.
    """
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        copy_library(home, mutant)
        shutil.copytree(PROJECT / "tests", home / "tests")
        for name in ("setup.cfg", "pyproject.toml"):
            shutil.copy(PROJECT / name, home / name)
        command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", *tests]
        environment = {**os.environ, "PYTHONPATH": folder}
        try:
            done = subprocess.run(
                command, cwd=home, env=environment, capture_output=True, text=True, timeout=HANGS
            )
        except subprocess.TimeoutExpired:
            return _NEVER_END
        if done.returncode and (error := reference_error(done.stdout + done.stderr)):
            raise BrokenMutantError(error)
        if "Timeout (" in done.stdout + done.stderr:  # pytest's own, which ends the process
            return _NEVER_END
        if done.returncode not in (0, 1):
            raise RuntimeError(f"{mutant.name}: pytest could not run:\n{done.stdout}{done.stderr}")
        failed = [
            line for line in done.stdout.splitlines() if line.startswith(("FAILED tests", "ERROR tests"))
        ]
        return failed[0].split(" - ")[0].partition(" ")[2] if failed else ""


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
