"""``make test``, ``make check``, ``make test-slow`` and ``make test-nightly`` together run each test once."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from functools import partial

import pytest

from tests.support.parts import CONSISTENCY, LONGEST, QUICK_TIERS
from tests.support.project import PROJECT

SAMPLE = """
import pytest
@pytest.mark.parametrize("case", ["a::b", "[c]"])
def {name}(case): ...
def {name}_with_a_longer_name(): ...
@pytest.mark.slow
def test_long(): ...
"""
LONG = """
pytestmark = pytest.mark.nightly
def test_plain(): ...
@pytest.mark.promise
def test_promised(): ...
@pytest.mark.nightly(promises=["1"])
@pytest.mark.parametrize("case", [1, 2])
def test_cases(case): ...
"""
BUSY = """
import parts
used = [0]
parts.cpu_seconds = lambda: sum(used)
def test_long(): used.append(2)
def test_short(): used.append(0.5)
@pytest.mark.promise
def test_promised(): used.append(2)
"""


@pytest.mark.parametrize("entry", QUICK_TIERS + CONSISTENCY + LONGEST)
def test_each_entry_exists(entry):
    path, _, name = entry.partition("::")
    assert (PROJECT / path).exists()
    assert not name or f"def {name}(" in (PROJECT / path).read_text()


def run(folder, *arguments):
    command = [sys.executable, "-m", "pytest", "-p", "parts", "-q", *arguments]
    added = {"PYTHONPATH": str(PROJECT / "tests/support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=os.environ | added, capture_output=True, text=True)


def collected(folder, *arguments):
    done = run(folder, "--collect-only", *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return set(re.findall(r"^tests/\S+::.+", done.stdout, re.MULTILINE))


def write_tests(folder, files):
    markers = "".join(f" {name}\n" for name in ("slow", "quick", "nightly", "promise"))
    (folder / "pytest.ini").write_text(f"[pytest]\ntestpaths = tests\nmarkers =\n{markers}")
    for path, text in files.items():
        (folder / "tests" / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / "tests" / path).write_text(f"import pytest\n{text}")


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
def test_the_slow_part_leaves_out_exactly_what_make_check_runs(tmp_path):
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\ntestpaths = tests\naddopts = --import-mode=importlib\nmarkers =\n slow\n"
    )
    for entry in CONSISTENCY:
        path, _, name = entry.partition("::")
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        with (tmp_path / path).open("a") as file:
            file.write(SAMPLE.format(name=name or "test_plain"))
    dry_run = ["make", "--dry-run", "check"]
    commands = subprocess.check_output(dry_run, cwd=PROJECT, env={"PATH": os.environ["PATH"]}, text=True)
    (arguments,) = re.findall(r"-m pytest -q (.*test_documented_names\.py.*)", commands)

    checked, slow = collected(tmp_path, *shlex.split(arguments)), collected(tmp_path, "--part=slow")

    assert checked | slow == collected(tmp_path)
    assert not checked & slow
    assert not [entry for entry in CONSISTENCY if entry.startswith(QUICK_TIERS)]


def test_the_parts_divide_the_tests(tmp_path):
    tests = "def test_plain(): ...\n@pytest.mark.slow\ndef test_long(): ...\n"
    marked = "@pytest.mark.quick\ndef test_marked(): ...\n"
    write_tests(
        tmp_path,
        {
            "unit/deep/test_a.py": tests,
            "other/test_b.py": tests,
            "other/test_c.py": f"pytestmark = pytest.mark.quick\n{tests}",
            "other/test_d.py": f"pytestmark = pytest.mark.slow\n{tests}{marked}",
            "unit/test_e.py": LONG,
        },
    )

    collect = partial(collected, tmp_path)
    quick = {
        "tests/unit/deep/test_a.py::test_plain",
        "tests/other/test_c.py::test_plain",
        "tests/other/test_d.py::test_marked",
    }
    nightly = {"tests/unit/test_e.py::test_plain", "tests/unit/test_e.py::test_cases[2]"}
    assert collect("--part=quick") == quick
    assert collect("--part=nightly") == nightly
    assert collect("--part=slow") == collect("--part=all") - quick - nightly
    assert len(collect("--part=quick", "tests/other/test_b.py")) == 2
    assert collect("--skip-part=nightly", "tests/unit/test_e.py") == collect("tests/unit/test_e.py") - nightly


def test_a_promise_must_name_a_case(tmp_path):
    write_tests(tmp_path, {"test_a.py": LONG.replace('["1"]', '["1", "3"]')})

    done = run(tmp_path, "--part=slow")

    assert done.returncode and "('tests/test_a.py::test_cases', '3')]" in done.stderr


def test_the_slow_part_lists_its_long_tests_except_promises_and_passes(tmp_path):
    write_tests(tmp_path, {"test_a.py": BUSY})

    done = run(tmp_path, "--part=slow")

    assert done.returncode == 0
    assert re.findall(r"(\S+) s  \S+::(\w+)", done.stdout) == [("2.0", "test_long")]
