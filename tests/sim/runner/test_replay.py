"""Tests that ``replay`` reproduces a run exactly and that ``shrink`` minimizes a failing scenario."""

import re

import pytest

from pyraft.core import node
from pyraft.core.rules.election import HardState
from pyraft.testing import SimCluster, Violation
from pyraft.testing.__main__ import main
from pyraft.testing.runner.replay import replay_as_diagram
from pyraft.testing.runner.shrink import measure_size, shrink
from pyraft.testing.scenario import ClientSpec, FaultSpec, Scenario, load_scenario, run_scenario

FORGETFUL = ["--fsm", "tests.sim.runner.state_machines:ForgetfulFsm"]
SHORT = ["--seconds", "2", "--clients", "2", "--rate", "6", "--preempt-lines", "0", "--config", "default"]
CRASHES = Scenario(
    seed=3,
    servers=3,
    seconds=6.0,
    clients=(ClientSpec(3.0), ClientSpec(3.0)),
    faults=(FaultSpec("slow disk", 1.0, 0.3), FaultSpec("crash", 1.0, 0.3), FaultSpec("freeze", 1.0, 0.1)),
    policy="sticky",
    policy_parameters={"stay": 0.5},
)


@pytest.fixture
def forgotten_votes(monkeypatch):
    """Make servers forget their vote when they restart."""
    load = node.load_hard_state
    monkeypatch.setattr(node, "load_hard_state", lambda store: HardState(load(store).term))


@pytest.mark.nightly
def test_replaying_twice_prints_the_same_output(capsys):
    assert main(["replay", "--seed", "5", "--servers", "3", *SHORT]) == 0
    first = capsys.readouterr().out
    assert main(["replay", "--seed", "5", "--servers", "3", *SHORT]) == 0

    assert capsys.readouterr().out == first
    lines = first.rstrip().split("\n")
    assert lines[0].startswith("seed 5: 3 servers, 2 virtual s, 2 clients")
    assert re.search(r"^ +\d+\.\d{6} +\d+  n\d   is Leader t\d+$", first, re.M)
    assert re.search(r" n\d   commit index #\d+$", first, re.M)
    assert lines[-1].startswith("passed at ")
    assert "->" not in first


@pytest.mark.nightly
def test_messages_option_prints_rpcs_and_disk_writes(capsys):
    assert main(["replay", "--seed", "5", "--servers", "3", "--messages", *SHORT]) == 0

    output = capsys.readouterr().out
    assert re.search(r"n(\d)   -> n\d: vote\? t2 #1/t1$", output, re.M)
    assert re.search(r"n\d   <- n\d: vote t2 yes$", output, re.M)
    assert re.search(r"n\d   disk: state t2 vote n\d$", output, re.M)


def test_until_step_stops_the_replay_and_prints_thread_stacks(capsys):
    calm = [*SHORT, "--faults", "none"]
    assert main(["replay", "--seed", "5", "--servers", "3", "--until-step", "900", *calm]) == 0

    output = capsys.readouterr().out
    stop = re.search(r"stopped at step (\d+), as requested", output)
    assert 900 <= int(stop[1]) < 1000
    assert "--- pyraft-n1-main (" in output
    assert "in take" in output


@pytest.mark.nightly
def test_replay_of_a_failing_seed_prints_the_violation(capsys):
    assert main(["replay", "--seed", "0", "--servers", "1", *SHORT, *FORGETFUL]) == 1

    output = capsys.readouterr().out
    assert "\nFAILED at " in output
    assert "Violation: linearizability: " in output


@pytest.mark.nightly
def test_shrink_reduces_a_failure_to_a_few_operations(tmp_path, capsys):
    path = tmp_path / "small.json"
    # Three servers would take three times as long.
    alone = ["--servers", "1", "--clients", "1", "--faults", "none"]

    assert (
        main(["shrink", "--seed", "3", "--out", str(path), "--limit", "90", *SHORT, *alone, *FORGETFUL]) == 1
    )

    output = capsys.readouterr().out
    assert "reduced operations" in output
    assert f"saved the scenario to {path}" in output
    small = load_scenario(path)
    result = run_scenario(small)
    assert result.invariant == "linearizability"
    assert result.failure.invariant == "linearizability"
    assert measure_size(small, result)["operations"] < 10
    assert main(["replay", str(path)]) == 1


@pytest.mark.nightly
def test_shrink_keeps_only_the_fault_injection_needed_for_the_failure(forgotten_votes):
    original = run_scenario(CRASHES)

    shrunk = shrink(CRASHES, seconds=60)

    assert original.invariant == shrunk.result.invariant == run_scenario(shrunk.scenario).invariant
    assert original.invariant in ("I7", "I8")
    # The final checks of every run also restart servers, so even that one crash may be unnecessary.
    assert [spec.kind for spec in shrunk.scenario.faults] in ([], ["crash"])
    assert len(shrunk.result.strikes) <= 1
    before, after = measure_size(CRASHES, original), measure_size(shrunk.scenario, shrunk.result)
    assert after["operations"] == 0 < before["operations"]
    assert shrunk.scenario.seconds < CRASHES.seconds  # even if the failure occurs only in the final checks


def test_shrink_keeps_settings_that_are_only_valid_together(monkeypatch):
    quick = {"heartbeat_timeout": 0.1, "election_timeout": 0.1, "leader_lease_timeout": 0.05}
    scenario = Scenario(seed=1, servers=1, seconds=0.05, config={**quick, "pre_vote": False})

    def fail_if_quick(cluster):
        if cluster.config.election_timeout == 0.1:
            raise Violation("I14", "only with short timeouts")

    monkeypatch.setattr(SimCluster, "check", fail_if_quick)

    assert shrink(scenario, seconds=60).scenario.config == quick


def test_shrink_returns_its_best_result_at_the_time_limit(forgotten_votes):
    output = []

    shrunk = shrink(CRASHES, seconds=0.0, emit=output.append)

    assert (shrunk.scenario, shrunk.is_done, shrunk.tries) == (CRASHES, False, 1)
    assert output[-1] == "time limit reached"


def test_diagram_shows_the_sender_and_receiver_of_each_message(forgotten_votes):
    lines = replay_as_diagram(CRASHES, max_rows=1000)

    assert lines[1].split() == ["time", "n1", "n2", "n3"]
    text = "\n".join(lines)
    assert re.search(r"\|<?-*vote\? t2 #1/t1-*>?\|", text)
    assert re.search(r"\|<?-*vote t2 yes-*>?\|", text)
    assert re.search(r"\[state t2 vote n\d\]", text)
    assert re.search(r"\* is Leader t2", text)
    assert re.search(r"append t2 after #\d+/t\d", text)
    assert re.search(r"\(c\d k\d: put c\d\.\d+ -> None\)", text)
    assert "== fault crash 0 ==" in text
    assert re.search(r"^FAILED at .*\nViolation: I[78]: ", text, re.M)


def test_truncated_diagram_keeps_key_events_and_the_failure(forgotten_votes):
    lines = replay_as_diagram(CRASHES, max_rows=30)

    drawn = lines[: [line.startswith("FAILED") for line in lines].index(True)]
    assert len(drawn) <= 34
    assert max(len(line) for line in drawn) <= 120
    assert sum("lines omitted; only key events" in line for line in drawn) == 1
    assert any("* is Leader t2" in line for line in drawn)
    assert "!! failure Violation" in drawn[-1]


def test_shrink_of_a_passing_seed_exits_with_code_2(capsys):
    assert main(["shrink", "--seed", "5", "--servers", "1", *SHORT]) == 2

    assert capsys.readouterr().err.endswith("seed 5 passes, so there is nothing to shrink\n")


@pytest.mark.parametrize("command", ["replay", "shrink"])
@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ([], "specify either --seed or a scenario file"),
        (["--seed", "seven"], "invalid int value: 'seven'"),
        (["--seed", "1", "file.json"], "specify either --seed or a scenario file"),
        (["nowhere.json"], "failed to read nowhere.json"),
        (["setup.cfg"], "setup.cfg: scenario is not valid JSON"),
        (["setup.cfg", "--servers", "3"], "cannot be combined with scenario options; remove --servers 3"),
        (["--seed", "1", "--faults", "earthquake"], "unknown fault 'earthquake'"),
    ],
)
def test_invalid_arguments_print_one_line_and_exit_with_code_2(command, arguments, text, capsys):
    try:
        code = main([command, *arguments])
    except SystemExit as ended:
        code = ended.code

    printed, errors = capsys.readouterr()
    assert (code, printed) == (2, "")
    assert text in errors
    assert errors.count("\n") == 1
