"""Programs written against the release still run. Like users' programs, they are never edited."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.clusters import STABLE_TIMEOUT

HERE = Path(__file__).parent
PROGRAMS = sorted((HERE / "programs").glob("*.py"))
RELEASED = json.loads((HERE / "signatures.json").read_text())
# These programs rely on their leader, with timeouts that a stall exceeds. Their own values are still validated.
HASTY_PROGRAMS = ("cluster", "own_parts")
WITH_STABLE_TIMERS = f"""
import runpy, sys
from pyraft import Config

def stretch(self, *arguments, initialize=Config.__init__, **settings):
    initialize(self, *arguments, **settings)
    settings.update(heartbeat_timeout={STABLE_TIMEOUT}, election_timeout={STABLE_TIMEOUT})
    initialize(self, *arguments, **settings)

Config.__init__ = stretch
runpy.run_path(sys.argv[1], run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS, ids=[path.stem for path in PROGRAMS])
def test_the_program_runs(program, tmp_path):
    launcher = ["-c", WITH_STABLE_TIMERS] if program.stem in HASTY_PROGRAMS else []
    run(tmp_path, *launcher, str(program))


@pytest.mark.slow
def test_simulator_cli_accepts_the_released_flags(tmp_path):
    what = "--servers 3 --seconds 1 --clients 1 --rate 5 --faults partition --config pre_vote=true --policy random"
    what += " --preempt-lines 0 --fsm pyraft.testing.sim_kv:KvFsm"
    seeds = "--seeds 3:4 --jobs 1 --budget 60 --at-least 1 --check-determinism 1 --fail-fast --hang-after 60"

    run(tmp_path, *f"-m pyraft.testing run {seeds} --keep failed --resume so-far {what}".split())
    run(tmp_path, *f"-m pyraft.testing replay --seed 3 --messages --until-step 900 {what}".split())


def run(folder, *command):
    done = subprocess.run(
        [sys.executable, *command],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(HERE.parent.parent)},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, f"{done.stdout[-3000:]}\n{done.stderr}"


def test_the_programs_use_every_released_name():
    """A name counts as used if it appears in a program that imports its module."""
    unused = []
    for module, names in RELEASED.items():
        texts = [path.read_text() for path in PROGRAMS]
        texts = [
            text
            for text in texts
            if re.search(rf"^from {re.escape(module)}\b|^from pyraft.testing ", text, re.M)
        ]
        unused += [
            f"{module}.{name}"
            for name in names
            if " " not in module and not any(re.search(rf"\b{name}\b", text) for text in texts)
        ]
    assert unused == []
