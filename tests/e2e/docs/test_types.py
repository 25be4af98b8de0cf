"""What the documentation and the examples show satisfies type checkers: users copy it into checked code."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.e2e.docs.test_docs import FRAGMENTS, PROGRAMS, PROJECT

# Fragments take names from the text around them, and may use what tests do not install.
PARTIAL = '# mypy: disable-error-code="name-defined, import-not-found, import-untyped"\n'
EXAMPLES = sorted((PROJECT / "examples").rglob("*.py"))


def check(*files):
    """What mypy, as it is without settings, says of ``files``, functions without annotations included."""
    folders = {str(path.parent) for path in files}
    options = ["--config-file=", "--check-untyped-defs", "--follow-imports=silent", "--scripts-are-modules"]
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "mypy",
            *options,
            f"--cache-dir={PROJECT / '.mypy_cache' / 'docs'}",
            *map(str, files),
        ],
        env={**os.environ, "MYPYPATH": os.pathsep.join([str(PROJECT), *sorted(folders)])},
        capture_output=True,
        text=True,
        timeout=110,
    )
    return done.stdout + done.stderr


@pytest.mark.slow
def test_every_block_and_every_example_has_sound_types(tmp_path):
    files = []
    for block, program in PROGRAMS:
        files.append(tmp_path / f"{name_of(block.place)}.py")
        files[-1].write_text(program)
    for block in FRAGMENTS:
        files.append(tmp_path / f"{name_of(block.place)}.py")
        files[-1].write_text(PARTIAL + block.code)

    said = check(*files, *EXAMPLES)
    assert said.startswith("Success: "), said


def name_of(place):
    return "".join(letter if letter.isalnum() else "_" for letter in place)


def test_a_slip_is_found(tmp_path):
    program = tmp_path / "slip.py"
    program.write_text(
        "from pyraft import Log, Rafd\nfrom pyraft.transport import TcpTransprot\nLog(1, 1).data + 1\n"
    )

    found = check(program)

    assert 'has no attribute "Rafd"' in found
    assert 'has no attribute "TcpTransprot"' in found
    assert "Unsupported operand types" in found
