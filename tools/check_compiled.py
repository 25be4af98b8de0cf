"""Build the compiled core, run the fast tests against it, and compare it with the source.

python tools/check_compiled.py [WHEEL]          build the wheel first if none is given (takes minutes)
python tools/check_compiled.py --all [WHEEL]    run the full test suite instead
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from build_compiled import PROJECT
from build_compiled import main as build
from compare_compiled import unpacked

TESTS = (
    "tests/unit/core",
    "tests/unit/runtime",
    "tests/unit/test_futures.py",
    "tests/unit/test_log.py",
    "tests/paper",
    "tests/released/test_programs.py",
)
TOOLS = PROJECT / "tools"


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("wheel", type=Path, nargs="?", help="a wheel built by build_compiled.py")
    parser.add_argument("--all", action="store_true", help="run the full test suite and skip the comparison")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pyraft-check-") as folder:
        wheel = args.wheel
        if wheel is None:
            if build(Path(folder)) != 0:
                return 1
            (wheel,) = Path(folder).glob("*.whl")
        with unpacked(wheel) as tree:
            if args.all:
                shutil.copytree(PROJECT, tree, dirs_exist_ok=True, ignore=ignored_names)
                return test(tree, "-rs")
            # The tests import the pyraft package next to them, so copy them into the unpacked wheel.
            shutil.copytree(PROJECT / "tests", tree / "tests", dirs_exist_ok=True)
            shutil.copy(PROJECT / "setup.cfg", tree)
            return test(tree, "-m", "not slow", *TESTS) or compare(tree)


def ignored_names(folder: str, names: list[str]) -> list[str]:
    """Return the names to skip when copying the project. The wheel provides the pyraft package."""
    if Path(folder) != PROJECT:
        return [name for name in names if name == "__pycache__"]
    return [name for name in names if name in ("pyraft", "build", "dist") or name.startswith(".venv")]


def test(tree: Path, *arguments: str) -> int:
    environment = {name: value for name, value in os.environ.items() if name != "PYRAFT_PURE"}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-n",
        "2",
        "--dist",
        "worksteal",
        "-p",
        "no:cacheprovider",
    ]
    return subprocess.run(
        [*command, *arguments], cwd=tree, env={**environment, "PYTHONPATH": str(tree)}
    ).returncode


def compare(tree: Path) -> int:
    """Compare codecs and simulator runs on two cores, with seeds that the simulate targets do not use."""
    inputs = [sys.executable, TOOLS / "compare_codecs.py", tree, "--inputs", "3000"]
    seeds = [sys.executable, TOOLS / "compare_compiled.py", tree, "--seconds", "1", "--seeds"]
    workers = [subprocess.Popen(command) for command in ([*seeds, "2000:2025"], [*seeds, "2025:2050"])]
    return max(subprocess.run(inputs).returncode, *(each.wait() for each in workers))


if __name__ == "__main__":
    sys.exit(main())
