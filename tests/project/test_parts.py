"""``make test``, ``make check`` and ``make test-slow`` together run each test once."""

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


@pytest.mark.parametrize("entry", QUICK_TIERS + CONSISTENCY + LONGEST)
def test_each_entry_exists(entry):
    path, _, name = entry.partition("::")
    assert (PROJECT / path).exists()
    assert not name or f"def {name}(" in (PROJECT / path).read_text()


def collected(folder, *arguments):
    command = [sys.executable, "-m", "pytest", "-p", "parts", "--collect-only", "-q", *arguments]
    added = {"PYTHONPATH": str(PROJECT / "tests/support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.check_output(command, cwd=folder, env=os.environ | added, text=True)
    return set(re.findall(r"tests/\S+::\w+", output))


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
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\nmarkers =\n slow\n quick\n")
    tests = "def test_plain(): ...\n@pytest.mark.slow\ndef test_long(): ...\n"
    marked = "@pytest.mark.quick\ndef test_marked(): ...\n"
    for path, text in {
        "unit/deep/test_a.py": tests,
        "other/test_b.py": tests,
        "other/test_c.py": f"pytestmark = pytest.mark.quick\n{tests}",
        "other/test_d.py": f"pytestmark = pytest.mark.slow\n{tests}{marked}",
    }.items():
        (tmp_path / "tests" / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "tests" / path).write_text(f"import pytest\n{text}")

    collect = partial(collected, tmp_path)
    quick = {
        "tests/unit/deep/test_a.py::test_plain",
        "tests/other/test_c.py::test_plain",
        "tests/other/test_d.py::test_marked",
    }
    assert collect("--part=quick") == quick
    assert collect("--part=slow") == collect() - quick
    assert len(collect("--part=quick", "tests/other/test_b.py")) == 2
