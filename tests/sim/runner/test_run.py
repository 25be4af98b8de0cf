"""Tests for the output, saved files and exit codes of ``python -m pyraft.testing run``."""

import io
import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from pyraft.testing.runner.batch import ProgressDisplay, Totals, summary
from pyraft.testing.runner.options import ScenarioOptions
from pyraft.testing.runner.worker import SeedReport

ROOT = Path(__file__).parents[3]
FSMS = "tests.sim.runner.state_machines"
CALM = ["--preempt-lines", "0", "--config", "default", "--servers", "1", "--faults", "crash"]
SHORT = ["--jobs", "1", "--seconds", "1", "--clients", "2", "--rate", "6", *CALM]
SAVING_AT_ONCE = """
from pyraft.testing.__main__ import main
from pyraft.testing.runner import batch
batch._SAVE_INTERVAL = 0.0
raise SystemExit(main())
"""


def start(*arguments, program=("-m", "pyraft.testing")):
    return subprocess.Popen(
        [sys.executable, *program, *map(str, arguments)],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )


def run(*arguments):
    """Run the command and return its exit code, stdout and stderr."""
    process = start(*arguments)
    printed, errors = process.communicate(timeout=100)
    return process.returncode, printed, errors


@pytest.mark.nightly
def test_summary_is_short_and_counts_the_commands_of_a_custom_state_machine():
    code, printed, _ = run("run", "--seeds", "0:1", "--fsm", "examples.find_the_bug.locks:Locks", *SHORT)

    assert code == 0 and len(printed.splitlines()) < 8
    assert re.search(r" [1-9]\d* operations", printed)


@pytest.mark.nightly
def test_passing_seeds_print_a_summary_and_exit_with_code_0():
    code, printed, errors = run(
        "run", "--seeds", "0:4", "--situations", "--check-determinism", 2, *SHORT, "--jobs", 2
    )

    assert (code, errors) == (0, "")
    assert "4 seeds in" in printed
    assert "4 passed, 0 failed" in printed
    assert re.search(r"[\d.]+ seeds/s, [\d.]+ virtual s per real s, [\d,]+ steps/s per core", printed)
    assert "2 seeds run twice and compared: all equal" in printed
    assert re.search(r"leader elected +\d+ +4\n", printed)


@pytest.mark.nightly
def test_violation_is_printed_and_saved_and_exits_with_code_1(tmp_path):
    fsm = f"{FSMS}:ForgetfulFsm"

    code, printed, _ = run("run", "--seeds", "0:2", "--fsm", fsm, "--keep", tmp_path / "kept", *SHORT)

    assert code == 1
    assert "seed 0 failed: linearizability: " in printed
    assert "python -m pyraft.testing replay --seed 0 --servers 1 --seconds 1.0" in printed
    assert f"--fsm {fsm}" in printed
    kept = json.loads((tmp_path / "kept" / "seed-0.json").read_text())
    assert (kept["seed"], kept["fsm"]) == (0, fsm)
    assert "linearizability" in (tmp_path / "kept" / "seed-0.txt").read_text()


@pytest.mark.nightly
def test_resume_continues_where_the_previous_run_stopped(tmp_path):
    state = tmp_path / "state.json"
    first = run("run", "--seeds", "0:3", "--resume", state, *SHORT)
    second = run("run", "--seeds", "0:5", "--resume", state, *SHORT)
    third = run("run", "--seeds", "0:5", "--resume", state, *SHORT)

    assert [code for code, _, _ in (first, second, third)] == [0, 0, 0]
    assert json.loads(state.read_text())["done_below"] == 5
    assert "5 seeds in" in second[1]
    done = [[line for line in printed.split("\n") if " steps, " in line] for _, printed, _ in (second, third)]
    assert len(done[0]) == 1
    assert done[1] == done[0]  # no seed was run again
    code, _, errors = run("run", "--seeds", "0:5", "--resume", state, *SHORT, "--servers", "5")
    assert code == 2
    assert "was written by a run with other options" in errors


@pytest.mark.nightly
@pytest.mark.parametrize(("number", "jobs"), [(signal.SIGINT, 1), (signal.SIGTERM, 2)])
def test_forever_run_prints_its_summary_on_a_signal(tmp_path, number, jobs):
    state = tmp_path / "state.json"
    arguments = ["--forever", "--keep", tmp_path, "--resume", state, *SHORT, "--jobs", jobs]
    process = start("run", *arguments, program=("-c", SAVING_AT_ONCE))
    while not (state.exists() and json.loads(state.read_text())["done_below"] > 2):
        assert process.poll() is None
        time.sleep(0.05)

    process.send_signal(number)
    printed, errors = process.communicate(timeout=60)

    assert errors == ""
    assert "0 failed" in printed
    assert process.returncode == (1 if "never reached" in printed else 0)
    done = int(printed.split(" seeds in")[0].split()[-1])
    assert json.loads(state.read_text())["totals"]["seeds"] == done


@pytest.mark.nightly
def test_budget_stops_a_run_once_the_minimum_number_of_seeds_has_started():
    code, printed, _ = run(
        "run", "--seeds", "0:1000", "--budget", "0.001", "--at-least", 3, *SHORT, "--jobs", 2
    )

    assert code == 0
    assert "\n3 seeds in" in f"\n{printed}"  # on a busy machine, progress lines precede the summary


@pytest.mark.nightly
def test_custom_state_machine_receives_its_own_commands():
    code, printed, errors = run("run", "--seeds", "0:1", "--fsm", f"{FSMS}:Adder", *SHORT)

    assert (code, errors) == (0, "")
    assert "1 passed" in printed


@pytest.mark.nightly
def test_hanging_seed_prints_its_stack_and_does_not_stop_other_seeds():
    stuck = [*SHORT, "--fsm", f"{FSMS}:StuckFsm"]

    for timeout in ("0.3", "2", "10", "40"):  # a busy machine may take longer to apply the first command
        code, printed, errors = run("run", "--seeds", "0:2", "--hang-after", timeout, *stuck)
        if "in apply" in errors:
            break

    assert code == 1
    assert "2 seeds in" in printed
    assert "seed 1 failed: the worker process died" in printed
    assert "in apply" in errors


class Terminal(io.StringIO):
    def isatty(self):
        return True


def progress_output(out, seeds, planned):
    """Return the progress output of a batch that has completed ``seeds`` of ``planned`` seeds."""
    campaign = SimpleNamespace(planned=planned, totals=Totals(seeds=seeds, seconds=2.0, failures={3: "I1"}))
    progress = ProgressDisplay(ScenarioOptions(servers=3), out)
    progress._shown = float("-inf")
    progress.tick(campaign)
    progress.report(SeedReport(3, failure="I1: two leaders", details="I1: two leaders\nthe story"))
    return out.getvalue()


def test_progress_is_redrawn_on_a_terminal_and_printed_as_lines_otherwise():
    bar = "[######..................] 5/20 seeds, 1 failed, 2.50 seeds/s"

    assert progress_output(Terminal(), 5, 20).startswith(f"\r{bar}")
    assert progress_output(io.StringIO(), 5, 20).startswith(
        f"{bar}, 0.0 virtual s per real s, 0 steps/s per core\n"
    )
    assert progress_output(io.StringIO(), 5, None).startswith("5 seeds, 1 failed, 2.50 seeds/s")
    assert "\nseed 3 failed: I1: two leaders\n  | I1: two leaders\n  | the story\n" in progress_output(
        io.StringIO(), 5, 20
    )
    assert "python -m pyraft.testing shrink --seed 3 --servers 3\n" in progress_output(io.StringIO(), 5, 20)


def test_summary_lists_situations_that_were_never_reached():
    totals = Totals(seeds=2, seconds=1.0)
    totals.add(SeedReport(7, coverage={"leader elected": 3}))

    text = summary(totals, ["leader elected", "split vote"])

    assert "leader elected          3        1" in text
    assert "never reached: split vote" in text


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--seeds", "seven"], "expected FIRST:END with two integers, got 'seven'"),
        (["--seeds", "9:3"], "FIRST must be less than END, got '9:3'"),
        (["--seeds", "9:"], "--seeds must be FIRST:END unless --forever is given"),
        (["--jobs", "many"], "expected a non-negative integer, got 'many'"),
        (["--jobs", "0"], "--jobs must be at least 1, got 0"),
        (["--servers", "0"], "servers must be an integer between 1 and 25, got 0"),
        (["--servers", "x"], "invalid int value: 'x'"),
        (["--seconds", "-1"], "seconds must be a positive number of virtual seconds, got -1.0"),
        (["--seconds", "nan"], "seconds must be a positive number of virtual seconds, got nan"),
        (["--rate", "-2"], "rate must be a positive number of operations per second, got -2.0"),
        (["--clients", "-1"], "clients must be at least 0, got -1"),
        (["--faults", "crash,earthquake"], "unknown fault 'earthquake'; the faults are bad network"),
        (["--policy", "fair"], "unknown policy 'fair'; the policies are random"),
        (["--preempt-lines", "2"], "preempt_lines must be a probability between 0 and 1, got 2.0"),
        (["--config", "speed=3"], "unknown setting 'speed'"),
        (["--config", "pre_vote"], "expected name=value, got 'pre_vote'"),
        (["--config", "pre_vote=maybe"], "pre_vote must be a number, true or false, got 'maybe'"),
        (["--config", "election_timeout=0.9"], "election_timeout=0.9 is less than heartbeat_timeout=1"),
        (["--fsm", "nowhere:Fsm"], "failed to load fsm 'nowhere:Fsm'"),
        (["--fsm", "json:loads"], "fsm must be callable without arguments"),
        (["--fsm", f"{FSMS}:Unbuildable"], "fsm must be callable without arguments"),
        (["--budget", "soon"], "expected a number of seconds, got 'soon'"),
        (["--resume", "setup.cfg"], "setup.cfg is not a valid resume file"),
        (["--keep", "setup.cfg"], "failed to create directory setup.cfg"),
        (["--unknown"], "unrecognized arguments: --unknown"),
    ],
)
def test_invalid_arguments_print_one_line_and_exit_with_code_2(arguments, text, monkeypatch, capsys):
    from pyraft.testing.__main__ import main

    monkeypatch.chdir(ROOT)
    try:
        code = main(["run", *arguments])
    except SystemExit as ended:
        code = ended.code

    printed, errors = capsys.readouterr()
    assert (code, printed) == (2, "")
    assert text in errors
    assert errors.count("\n") == 1
