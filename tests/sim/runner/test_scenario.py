"""Tests for drawing scenarios from a seed, serializing them, and omitting parts of them."""

import json
import threading
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyraft.errors import ConfigError
from pyraft.testing import KvFsm
from pyraft.testing.faults.profiles import KINDS
from pyraft.testing.harness.trace import Recorder
from pyraft.testing.scenario import ClientSpec, FaultSpec, Scenario, load_scenario, run_scenario
from pyraft.testing.sim import threads as workers
from tests.fuzz.scenarios import draw_scenario

NUMBERS = st.lists(st.integers(0, 500), max_size=5).map(lambda numbers: tuple(sorted(set(numbers))))
SECONDS = st.floats(0.001, 1000.0)
FAULTS = st.builds(
    FaultSpec, st.sampled_from([kind.name for kind in KINDS]), SECONDS, SECONDS, st.none() | NUMBERS
)
CLIENTS = st.builds(ClientSpec, SECONDS, st.integers(1, 50), st.integers(1, 300), st.none() | NUMBERS)
SCENARIOS = st.builds(
    Scenario,
    seed=st.integers(-(2**70), 2**70),
    servers=st.integers(1, 7),
    seconds=SECONDS,
    clients=st.lists(CLIENTS, max_size=3).map(tuple),
    config=st.just({}) | st.builds(lambda seconds: {"commit_timeout": seconds}, st.floats(0.01, 1)),
    faults=st.lists(FAULTS, max_size=3).map(tuple),
    policy=st.just("random"),
    preempt_lines=st.floats(0, 1),
    calm=st.lists(st.tuples(st.integers(0, 9), st.integers(10, 99)), max_size=3).map(tuple),
    fsm=st.sampled_from(["", "package.module:Class"]),
)


@given(SCENARIOS)
def test_scenario_round_trips_through_json(scenario):
    assert Scenario.from_json(scenario.to_json()) == scenario


@given(st.integers())
def test_drawn_scenario_is_valid_and_deterministic(seed):
    scenario = draw_scenario(seed, long=1)

    assert scenario == draw_scenario(seed, long=1)
    assert Scenario.from_json(scenario.to_json()) == scenario
    assert draw_scenario(seed, servers=7, seconds=1.0, long=1) == replace(scenario, servers=7, seconds=1.0)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"seed": "7"}, "seed must be an integer, got '7'"),
        ({"seed": True}, "seed must be an integer, got True"),
        ({"servers": 0}, "servers must be an integer between 1 and 25, got 0"),
        ({"seconds": -1}, "seconds must be a positive number of virtual seconds, got -1"),
        ({"seconds": "long"}, "seconds must be a positive number of virtual seconds, got 'long'"),
        ({"policy": "fair"}, "unknown policy 'fair'"),
        ({"policy_parameters": {"speed": 1}}, "invalid parameters for policy 'random': {'speed': 1}"),
        (
            {"policy": "sticky", "policy_parameters": {"stay": 2}},
            "stay must be at least 0 and less than 1, got 2",
        ),
        ({"preempt_lines": 7}, "preempt_lines must be a probability between 0 and 1, got 7"),
        ({"config": {"speed": 1}}, "unknown setting 'speed'"),
        ({"config": {"max_proposals": 0}}, "max_proposals must be positive, got 0"),
        ({"config": []}, "config must be a JSON object"),
        ({"faults": [{"kind": "earthquake"}]}, "unknown fault 'earthquake'"),
        ({"faults": [{"kind": "crash", "every": -3}]}, "every must be a positive number of seconds, got -3"),
        (
            {"faults": [{"kind": "crash", "lasting": float("nan")}]},
            "lasting must be a positive number of seconds, got nan",
        ),
        (
            {"faults": [{"kind": "crash", "only": ["x"]}]},
            "only must be a list of non-negative integers, got ('x',)",
        ),
        ({"faults": [{}]}, "missing 1 required positional argument: 'kind'"),
        ({"faults": ["crash"]}, "faults must be a list of JSON objects"),
        ({"clients": [{"rate": 0}]}, "rate must be a positive number of operations per second, got 0"),
        ({"clients": [{"burst": 0}]}, "burst must be an integer between 1 and 100000, got 0"),
        ({"clients": 4}, "clients must be a list of JSON objects"),
        ({"calm": [[5, 2]]}, "calm: to must be an integer of at least 5, got 2"),
        ({"calm": [5]}, "calm must be a list of pairs"),
        ({"fsm": 3}, "fsm must be a string such as 'module:Class', got 3"),
        ({"low_thresholds": ["speed"]}, "low_thresholds must list only the groups checksums, "),
        ({"weather": "fine"}, "unknown field 'weather'"),
        ({"version": 99}, "scenario must be a JSON object with version 1"),
    ],
)
def test_invalid_field_in_a_scenario_file_is_rejected(tmp_path, change, text):
    values = {
        **json.loads(draw_scenario(1, long=1).to_json()),
        "policy": "random",
        "policy_parameters": {},
        **change,
    }
    path = tmp_path / "scenario.json"
    path.write_text(json.dumps(values))

    with pytest.raises(ConfigError) as caught:
        load_scenario(path)
    assert text in str(caught.value)
    assert str(path) in str(caught.value)


@pytest.mark.parametrize("text", ["", "{", "[]", "7", "null"])
def test_file_without_a_json_object_is_rejected(tmp_path, text):
    path = tmp_path / "scenario.json"
    path.write_text(text)

    with pytest.raises(ConfigError, match="scenario (is not valid JSON|must be a JSON object)"):
        load_scenario(path)


@pytest.mark.nightly
def test_omitting_an_injection_or_a_fault_does_not_shift_other_injections():
    faults = (FaultSpec("crash", 1.0, 0.3), FaultSpec("freeze", 1.0, 0.2), FaultSpec("slow disk", 1.0, 0.2))
    scenario = Scenario(seed=5, servers=3, seconds=12.0, clients=(), faults=faults)
    original = run_scenario(scenario)
    kept = tuple(strike for fault, strike in original.strikes if fault == 0 and strike % 2)
    fewer = replace(scenario, faults=(replace(faults[0], only=kept), replace(faults[1], only=()), faults[2]))
    part = run_scenario(fewer)

    def injection_times(result):
        return {tuple(details): time for time, _, what, *details in result.events if what == "fault"}

    before, after = injection_times(original), injection_times(part)
    assert 0 < len(kept) < sum(1 for name, _ in before if name == "crash")
    assert [strike for name, strike in after if name == "crash"] == list(kept)
    assert not any(name == "freeze" for name, _ in after)
    assert any(name == "slow disk" for name, _ in after)
    for strike, time in after.items():
        # A thread that is already running may delay the injection slightly.
        assert before[strike] == pytest.approx(time, abs=0.01)


@pytest.mark.nightly
def test_recorder_does_not_change_the_digest():
    scenario = replace(draw_scenario(1, seconds=1.0, long=1), preempt_lines=0.0)

    assert run_scenario(scenario).digest == run_scenario(scenario, recorder=Recorder()).digest


class ExitingFsm(KvFsm):
    def apply(self, log):
        raise SystemExit("no")


def busy_threads():
    threads = [thread for thread in threading.enumerate() if thread.name.startswith("pyraft-sim-")]
    return len(threads) - len(workers._idle_workers)


@pytest.mark.nightly
def test_failed_run_leaves_no_busy_threads():
    before = busy_threads()

    result = run_scenario(Scenario(seed=1, servers=3, seconds=3.0), ExitingFsm)

    assert result.invariant
    assert busy_threads() <= before
