"""The compiled wheel: its source can be chosen, and what mypyc makes of that source does the same."""

from __future__ import annotations

import os
import runpy
import subprocess
import sys
import zipfile
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[3]
TOOLS = PROJECT / "tools"

# As in ops.txt, of two functions that ask `if self.stream is None` after they know that it is not.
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


def started_with(package: Path, choice: str | None) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name != "PYRAFT_PURE"}
    if choice is not None:
        environment["PYRAFT_PURE"] = choice
    program = "import pyraft.errors; print(pyraft.errors.__file__)"
    return subprocess.run(
        [sys.executable, "-c", program], cwd=package, env=environment, capture_output=True, text=True
    )


def test_source_is_taken_where_the_environment_says_so(tmp_path):
    for name in ("__init__", "errors", "core/__init__", "core/runtime/__init__", "core/runtime/compiled"):
        copy = tmp_path / "pyraft" / f"{name}.py"
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text((PROJECT / "pyraft" / f"{name}.py").read_text())
    (tmp_path / "pyraft" / f"errors{EXTENSION_SUFFIXES[0]}").write_text("no machine code")

    assert "errors.py" in started_with(tmp_path, "1").stdout
    for choice in (None, "", "0"):
        assert "ImportError" in started_with(tmp_path, choice).stderr  # it took the other one


def test_an_attribute_that_is_taken_for_what_it_was_is_found():
    stale_types = runpy.run_path(str(TOOLS / "stale_types.py"))["stale_types"]
    looked_at = STALE.replace("    r1 = cast", "    r2 = r0 != r9\nL3:\n    r1 = cast")

    (found,) = stale_types(STALE.splitlines(), set())

    assert "Sender.again reads self.stream" in found
    assert not list(stale_types(looked_at.splitlines(), set()))
    assert not list(stale_types(STALE.splitlines(), {"Sender"}))


def test_what_users_hand_in_is_taken_as_the_source_takes_it():
    widened = runpy.run_path(str(TOOLS / "given_types.py"))["widened"]
    source = (PROJECT / "pyraft" / "log.py").read_text()

    read = widened(source)

    assert "    data: Any\n" in read
    assert read.count("\n") == source.count("\n")  # or tracebacks would name other lines
    with pytest.raises(ValueError, match="expected exactly one occurrence"):
        widened(source.replace("    data: bytes\n", ""))


def wheel_of_this_source() -> Path | None:
    """What tools/build_compiled.py made, unless the source has changed since."""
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


def test_both_cores_run_a_few_seeds_alike():
    wheel = wheel_of_this_source()
    if wheel is None:
        pytest.skip("no compiled wheel of this source: make wheel-fast makes one, in minutes")

    done = subprocess.run(
        [sys.executable, TOOLS / "compare_compiled.py", wheel, "--seeds", "0:3", "--seconds", "1"],
        capture_output=True,
        text=True,
    )

    assert done.returncode == 0, done.stdout + done.stderr


def test_both_codecs_make_the_same_of_a_few_inputs():
    wheel = wheel_of_this_source()
    if wheel is None:
        pytest.skip("no compiled wheel of this source: make wheel-fast makes one, in minutes")

    done = subprocess.run(
        [sys.executable, TOOLS / "compare_codecs.py", wheel, "--inputs", "500"],
        capture_output=True,
        text=True,
    )

    assert done.returncode == 0, done.stdout + done.stderr
