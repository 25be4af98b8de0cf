"""The tests of both example projects fail on a mistake in the state machine, and show it."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.project import PROJECT

pytestmark = pytest.mark.quick

CHANGED = "changed outside a command"
MISTAKES = {
    "get": ("seats.py", "self.seats.get(", "self.seats.setdefault(", CHANGED),
    "overdue": (
        "seats.py",
        "return [seat for",
        "return [self.seats.update({seat: Seat(State.FREE)}) or seat for",
        CHANGED,
    ),
    "version": ("queries.py", "int(self.version)", "self.seats.clear() or self.version", CHANGED),
    "bug": ("seats.py", "if seat in self.seats:", "if self.seats[seat].faulty_line:", "faulty_line"),
}


@pytest.mark.parametrize(
    ("example", "mistake"),
    [
        ("reservations", "get"),
        ("workers", "get"),
        ("workers", "bug"),
        pytest.param("reservations", "overdue", marks=pytest.mark.nightly),
        pytest.param("workers", "overdue", marks=pytest.mark.nightly),
        pytest.param("workers", "version", marks=pytest.mark.nightly),
    ],
)
def test_mistake_fails_the_tests_of_a_copy(tmp_path, example, mistake):
    name, old, new, expected = MISTAKES[mistake]
    project = tmp_path / example
    shutil.copytree(PROJECT / "examples" / example, project, ignore=shutil.ignore_patterns("*data"))
    (project / name).write_text((project / name).read_text().replace(old, new))
    env = os.environ | {"PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-xk", "flask or failover"]
    done = subprocess.run(command, cwd=project, env=env, capture_output=True, text=True)

    assert done.returncode == 1 and expected in done.stdout, done.stdout
