"""Tests that a seed produces the same run on every Linux machine and every Python version.

Regenerate the committed digests with ``python -m tests.sim.smoke.test_digests --write``. They change only
when the behavior of the simulator or the library changes, and the commit that changes them must explain why.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from pyraft.config import Config
from pyraft.testing import SimCluster
from pyraft.testing import faults as f
from pyraft.testing.sim.policies import PriorityPolicy, RandomPolicy, StickyPolicy
from tests.support.simulated import QUICK

pytestmark = pytest.mark.quick

FILE = Path(__file__).with_name("digests.json")
SMALL = Config(max_append_entries=3, max_inflight_appends=2, max_proposals=2)

# The scenarios are spelled out so that a change to how faults and policies are drawn does not affect them.
SCENARIOS: dict[str, Callable[[], SimCluster]] = {
    "one server": lambda: SimCluster(1, 1),
    "three servers": lambda: SimCluster(3, 2),
    "five servers": lambda: SimCluster(5, 3),
    "sticky": lambda: SimCluster(3, 4, policy=StickyPolicy(0.9)),
    "priorities": lambda: SimCluster(3, 5, policy=PriorityPolicy(300)),
    "small limits": lambda: SimCluster(3, 6, config=SMALL, policy=RandomPolicy()),
    "bad network": lambda: SimCluster(3, 7, config=QUICK, faults=[f.BadNetwork(0.5, 1.0)]),
    "partitions": lambda: SimCluster(
        5, 8, config=QUICK, faults=[f.Partition(1.0, 0.5), f.SlowLinks(1.0, 1.0)]
    ),
    "crashes": lambda: SimCluster(3, 9, config=QUICK, faults=[f.Crash(1.0, 0.3)], policy=StickyPolicy(0.5)),
    "frozen and starved": lambda: SimCluster(
        3, 10, config=QUICK, faults=[f.Freeze(1.0, 0.3), f.StarveThreads(0.5, 0.2)], policy=PriorityPolicy(50)
    ),
    "disks": lambda: SimCluster(3, 11, config=QUICK, faults=[f.SlowDisk(0.5, 0.5), f.FailingDisk(1.0, 0.5)]),
    "clocks and state machines": lambda: SimCluster(
        3, 12, config=QUICK, faults=[f.BadClocks(0.5, 1.0), f.SlowFsm(1.0, 0.5), f.Stop(2.0, 0.2)]
    ),
}

ADVICE = """
The scenario {name!r} does not match its digest in tests/sim/smoke/digests.json.
If it fails on only one Python version, find and remove the dependency on that version.
If the behavior of the simulator or the library was changed on purpose, regenerate the digests with

    python -m tests.sim.smoke.test_digests --write

and explain the change in the commit message."""


def run(name: str) -> dict[str, str | int]:
    """Run a scenario and return its digest, step count and operation count."""
    with SCENARIOS[name]() as cluster:
        cluster.client(rate=20)
        cluster.client(rate=20)
        cluster.run(5)
        scheduler = cluster.scheduler
        return {
            "digest": f"{scheduler.digest:016x}",
            "steps": scheduler.steps,
            "operations": len(cluster.history),
        }


@pytest.mark.skipif(sys.platform != "linux", reason="the digests depend on how the C library rounds log()")
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_matches_its_committed_digest(name):
    committed = json.loads(FILE.read_text())

    assert run(name) == committed.get(name), ADVICE.format(name=name)


def test_committed_digests_are_complete_distinct_and_nontrivial():
    committed = json.loads(FILE.read_text())

    assert list(committed) == list(SCENARIOS)
    assert all(found["operations"] >= 10 for found in committed.values())
    assert len({found["digest"] for found in committed.values()}) == len(SCENARIOS)


if __name__ == "__main__":
    if sys.argv[1:] != ["--write"]:
        sys.exit("usage: python -m tests.sim.smoke.test_digests --write")
    FILE.write_text(json.dumps({name: run(name) for name in SCENARIOS}, indent=1) + "\n")
