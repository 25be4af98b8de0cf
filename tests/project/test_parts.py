"""``make test`` and ``make test-slow`` together run each test once."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.parts import ESSENTIAL, LONGEST, QUICK
from tests.support.project import PROJECT


@pytest.mark.parametrize("entry", QUICK + ESSENTIAL + LONGEST)
def test_each_entry_exists(entry):
    path, _, name = entry.partition("::")
    assert (PROJECT / path).exists()
    assert not name or f"def {name}(" in (PROJECT / path).read_text()


def test_the_parts_divide_the_tests(tmp_path):
    file, essential = ESSENTIAL[0].split("::")
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\nmarkers = slow\n")
    for path in file, "tests/unit/deep/test_a.py", "tests/other/test_b.py":
        (tmp_path / path).parent.mkdir(parents=True)
        (tmp_path / path).write_text(
            f"import pytest\ndef test_plain(): ...\n@pytest.mark.slow\ndef {essential}(): ...\n"
        )

    def collect(*arguments):
        command = [sys.executable, "-m", "pytest", "-p", "parts", "--collect-only", "-q", *arguments]
        added = {"PYTHONPATH": str(PROJECT / "tests/support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | added, text=True)
        return set(re.findall(r"tests/\S+::\w+", output))

    quick = {ESSENTIAL[0], "tests/unit/deep/test_a.py::test_plain"}
    assert collect("--part=quick") == quick
    assert collect("--part=slow") == collect() - quick
    assert len(collect("--part=quick", "tests/other")) == 2

    with (tmp_path / "tests/other/test_b.py").open("a") as file:
        file.write("pytestmark = pytest.mark.version_dependent\n")
    assert collect("--part=slow", "-m", "version_dependent", "-W", "ignore") == collect(
        "tests/other", "-W", "ignore"
    )
