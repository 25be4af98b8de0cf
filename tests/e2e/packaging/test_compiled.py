"""Tests that the compiled wheel behaves like its source, and that the source can be selected instead."""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
import zipfile
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from tests.support.project import PROJECT

TOOLS = PROJECT / "tools"

# An excerpt in the format of mypyc's ops.txt. The function casts `self.stream` to its narrowed type without
# checking again whether it is None.
STALE = """
def Sender.again(self):
    self :: sender.Sender
    r0 :: union[sender.Stream, None]
    r1 :: sender.Stream
L1:
    r0 = self.stream
    if is_error(r0) goto L9 (error at again:9) else goto L2
L2:
    r1 = cast(sender.Stream, r0)
"""


def import_pyraft(package: Path, choice: str | None) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name != "PYRAFT_PURE"}
    if choice is not None:
        environment["PYRAFT_PURE"] = choice
    program = "import pyraft.log; print(pyraft.log.__file__)"
    return subprocess.run(
        [sys.executable, "-c", program], cwd=package, env=environment, capture_output=True, text=True
    )


def test_pyraft_pure_selects_the_python_source(tmp_path):
    shutil.copytree(PROJECT / "pyraft", tmp_path / "pyraft", ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "pyraft" / f"log{EXTENSION_SUFFIXES[0]}").write_text("no machine code")

    assert "log.py" in import_pyraft(tmp_path, "1").stdout
    for choice in (None, "", "0"):
        assert "ImportError" in import_pyraft(tmp_path, choice).stderr  # Python tried the fake extension.


def test_stale_narrowing_of_an_attribute_is_detected():
    stale_types = runpy.run_path(str(TOOLS / "stale_types.py"))["stale_types"]
    checked = STALE.replace("    r1 = cast", "    r2 = r0 != r9\nL3:\n    r1 = cast")

    (found,) = stale_types(STALE.splitlines(), set())

    assert "Sender.again reads self.stream" in found
    assert not list(stale_types(checked.splitlines(), set()))
    assert not list(stale_types(STALE.splitlines(), {"Sender"}))


def test_types_of_user_supplied_values_are_widened_for_compilation():
    widened = runpy.run_path(str(TOOLS / "given_types.py"))["widened"]
    source = (PROJECT / "pyraft" / "log.py").read_text()

    read = widened(source)

    assert "    data: Any\n" in read
    assert read.count("\n") == source.count("\n")  # Keeps line numbers in tracebacks correct.
    with pytest.raises(ValueError, match="expected exactly one occurrence"):
        widened(source.replace("    data: bytes\n", ""))


def current_wheel() -> Path | None:
    """Return the wheel built by tools/build_compiled.py, or None if none matches the current source."""
    version = f"cp{sys.version_info.major}{sys.version_info.minor}"
    for wheel in (PROJECT / "dist").glob(f"pyraft_consensus-*-{version}-*.whl"):
        files = zipfile.ZipFile(wheel)
        sources = [name for name in files.namelist() if name.startswith("pyraft/") and name.endswith(".py")]
        if all(
            (PROJECT / name).is_file() and (PROJECT / name).read_bytes() == files.read(name)
            for name in sources
        ):
            return wheel
    return None


def test_compiled_and_pure_cores_agree_on_a_few_seeds():
    wheel = current_wheel()
    if wheel is None:
        pytest.skip("no up-to-date compiled wheel; build one with `make wheel-fast`")

    done = subprocess.run(
        [sys.executable, TOOLS / "compare_compiled.py", wheel, "--seeds", "0:3", "--seconds", "1"],
        capture_output=True,
        text=True,
    )

    assert done.returncode == 0, done.stdout + done.stderr


def test_compiled_and_pure_codecs_agree_on_a_few_inputs():
    wheel = current_wheel()
    if wheel is None:
        pytest.skip("no up-to-date compiled wheel; build one with `make wheel-fast`")

    done = subprocess.run(
        [sys.executable, TOOLS / "compare_codecs.py", wheel, "--inputs", "500"],
        capture_output=True,
        text=True,
    )

    assert done.returncode == 0, done.stdout + done.stderr
