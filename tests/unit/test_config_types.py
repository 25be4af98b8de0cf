"""Tests that the settings accept every form of a duration and hold seconds, for type checkers too."""

import subprocess
import sys
from dataclasses import fields
from datetime import timedelta

import pytest

from pyraft import Config, ReloadableConfig
from tests.support.project import environment

DURATIONS = [
    (kind, field)
    for kind in (Config, ReloadableConfig)
    for field in fields(kind)
    if type(field.default) is float
]
IMPORTS = """
from dataclasses import replace
from datetime import timedelta
from typing import assert_type
from pyraft import Config, ReloadableConfig
"""
# In strict mode, mypy also reports an ignore comment that is not needed.
USE = """
{kind}({name}=1), {kind}({name}=0.5), {kind}({name}="1s"), replace({kind}(), {name}="1s")
assert_type({kind}({name}=timedelta(seconds=1)).{name}, float)
{kind}({name}=None)  # type: ignore[arg-type]
"""


def test_durations_are_stored_as_seconds():
    assert DURATIONS
    for kind, field in DURATIONS:
        for value in (timedelta(seconds=field.default), f"{field.default}s"):
            assert kind(**{field.name: value}) == kind()


@pytest.mark.nightly
def test_type_checker_accepts_durations_and_reads_floats(tmp_path):
    uses = [USE.format(kind=kind.__name__, name=field.name) for kind, field in DURATIONS]
    (tmp_path / "use.py").write_text(IMPORTS + "".join(uses))
    command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "use.py"]
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
