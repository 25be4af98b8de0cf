"""Build a wheel with a compiled core, for this platform and Python version.

    python tools/build_compiled.py [DIRECTORY]     (default: dist/)

mypyc compiles the modules listed in compiled.txt, and the wheel also contains their source. Use
tools/compare_compiled.py to verify that both behave identically.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent

SETUP = """
import sys
from pathlib import Path

from mypyc.build import mypycify
from setuptools import setup

sys.path.insert(0, {tools!r})
from given_types import IMMUTABLE_CLASSES, widened_annotations
from stale_types import frozen_classes, stale_types

with widened_annotations(Path()):
    extensions = mypycify(
        ["--no-warn-return-any", *{modules!r}], opt_level="1", debug_level="0", multi_file=True, group_name="pyraft"
    )
with open("build/ops.txt") as operations:
    found = list(stale_types(operations, frozen_classes(Path("pyraft").rglob("*.py")) | IMMUTABLE_CLASSES))
if found:
    sys.exit("\\n".join(["these reads could raise TypeError when compiled:", *found]))
setup(ext_modules=extensions)
"""


def modules() -> list[str]:
    """Return the paths of the modules to compile, relative to the project root."""
    lines = (PROJECT / "tools" / "compiled.txt").read_text().splitlines()
    patterns = [line for line in lines if line and not line.startswith("#")]
    return [
        path.relative_to(PROJECT).as_posix() for pattern in patterns for path in sorted(PROJECT.glob(pattern))
    ]


def has_compiler() -> bool:
    """Return whether the C compiler that this Python uses for extensions is installed."""
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    return shutil.which(compiler.split()[0]) is not None


def main(folder: Path) -> int:
    """Build the wheel in a copy of the project, so that compiled modules never shadow the source in tests."""
    if not has_compiler():
        print(
            "no C compiler found: install one, or build the pure Python package with make wheel",
            file=sys.stderr,
        )
        return 1
    with tempfile.TemporaryDirectory(prefix="pyraft-compiled-") as scratch:
        copy = Path(scratch)
        shutil.copytree(PROJECT / "pyraft", copy / "pyraft", ignore=shutil.ignore_patterns("__pycache__"))
        for name in ("setup.cfg", "pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(PROJECT / name, copy)
        (copy / "setup.py").write_text(SETUP.format(tools=str(PROJECT / "tools"), modules=modules()))
        # No build isolation is needed, because the dev extra provides mypyc.
        command = [
            sys.executable,
            "-W",
            "ignore",
            "setup.py",
            "-q",
            "bdist_wheel",
            "--dist-dir",
            str(folder.absolute()),
        ]
        return subprocess.run(command, cwd=copy).returncode


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]) if sys.argv[1:] else PROJECT / "dist"))
