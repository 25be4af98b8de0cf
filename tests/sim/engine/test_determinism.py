"""Tests that a seed produces the same run within a process, across processes and across hash seeds."""

import gc
import os
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from pyraft.testing import SimCluster, draw_faults
from tests.fuzz.service.cluster import ServiceCluster

PROGRAM = """
from tests.sim.engine.test_determinism import digest, trace
print(digest({seed}))
for event in trace({seed}):
    print(event)
"""


def digest(seed):
    from random import Random

    cluster = SimCluster(servers=3, seed=seed, faults=draw_faults(Random(seed)))
    cluster.client(20)
    cluster.client(20)
    cluster.run(6)
    result = cluster.scheduler.digest, cluster.scheduler.steps, len(cluster.history)
    cluster.close()
    return result


def trace(seed):
    """Return every event of a run, each with the digest of all earlier scheduling decisions."""
    from random import Random

    events = []
    with SimCluster(servers=3, seed=seed, faults=draw_faults(Random(seed))) as cluster:
        scheduler = cluster.scheduler
        note = scheduler.record

        def record(*event):
            events.append((scheduler.steps, scheduler.time, scheduler.current.name, scheduler.digest, *event))
            note(*event)

        scheduler.record = record
        cluster.client(20)
        cluster.run(3)
    return events


def test_two_runs_in_one_process_are_equal_only_with_the_same_seed():
    assert digest(11) == digest(11) != digest(12)


def test_two_runs_in_one_process_have_the_same_trace():
    events = trace(11)

    assert len(events) > 10
    # Compared event by event, so that a failure shows where the runs diverge.
    assert list(map(str, trace(11))) == list(map(str, events))


def test_no_garbage_is_collected_on_a_task_however_the_driver_waits():
    seen = []
    with SimCluster(3, 1) as cluster:
        cluster.scheduler.spawn("joined", lambda: seen.append(gc.isenabled())).join()
        cluster.scheduler.spawn("run", lambda: seen.append(gc.isenabled()))
        cluster.run(0.01)
        assert gc.isenabled()

    assert seen == [False, False]


@pytest.mark.nightly
def test_runs_under_two_hash_seeds_are_equal():
    outputs = []
    for hash_seed in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM.format(seed=13)],
            cwd=Path(__file__).parents[3],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            timeout=100,
        )
        assert done.returncode == 0, done.stderr
        outputs.append(done.stdout)

    assert outputs[0] == outputs[1]


def test_simulated_client_closes_its_streams_in_the_order_of_their_creation():
    """In a set, their order would depend on their addresses."""

    class Stream:
        def close(self):
            closed.append(self)

    with ServiceCluster(1, 1) as cluster:
        cluster.client(1)
        client, streams, closed = cluster.actors[0]._new_client(), [Stream() for _ in range(50)], []
        Random(1).shuffle(streams)
        for stream in streams:
            client._context._streams.add(stream)
        cluster.scheduler.spawn("close", client._context.close, cluster.actors[0].runtime.group)
        cluster.run_until(lambda: len(closed) == len(streams))
    assert closed == streams
