"""The project's tests have the fuzzer's checks and workloads, and an application's process has none of them."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest

from pyraft.testing import SimCluster
from tests.fuzz.checkers.messages import MessageChecker
from tests.fuzz.checkers.timing import TimingChecker
from tests.fuzz.purges import Purges
from tests.fuzz.scenarios import draw_scenario
from tests.support.project import PROJECT, run_python

APPLICATION = """
import json, sys
from pyraft import ConfigError
from pyraft.testing import Scenario, SimCluster, draw_scenario

with SimCluster(3, 1) as cluster:
    cluster.check()
errors = []
for fields in ({"workload": "service"}, {"low_thresholds": ("checksums",)}):
    try:
        Scenario(1, **fields)
    except ConfigError as error:
        errors.append(str(error))
print(json.dumps([cluster.checker.coverage, errors, draw_scenario(1).to_json()]))
"""


@pytest.mark.nightly
def test_check_in_a_test_of_the_project_also_tests_pyraft_itself():
    with SimCluster(3, 1) as cluster:
        cluster.check()

    assert isinstance(cluster.checker.timing, TimingChecker)
    assert isinstance(cluster.checker.messages, MessageChecker)
    assert "leader lost for good" in cluster.checker.coverage


@pytest.mark.nightly
def test_application_gets_long_seeds_of_two_workloads_and_a_shorter_check():
    coverage, (workload, thresholds), scenario = json.loads(run_python(APPLICATION))

    assert "leader elected" in coverage and "leader lost for good" not in coverage
    assert workload == "unknown workload 'service'; the workloads are core, on-disk"
    assert "Draw the scenario again" in thresholds
    own = draw_scenario(1, long=1)  # Only the project's scenarios have purges.
    faults = tuple(fault for fault in own.faults if fault.kind != Purges.name)
    assert scenario == replace(own, faults=faults).to_json()


@pytest.mark.nightly
def test_workers_of_the_fuzzer_know_its_workloads():
    arguments = ["run", "--workload", "service", "--long", "0", "--seeds", "0:1", "--jobs", "1"]

    done = subprocess.run(
        [sys.executable, "-m", "tests.fuzz", *arguments], cwd=PROJECT, capture_output=True, text=True
    )

    assert (done.returncode, done.stderr) == (0, "")
    assert "1 passed" in done.stdout
