"""At cluster version 1, the built-in state machines apply every entry exactly as release 3a9a34c does."""

import os
import subprocess
import sys

import msgpack
import pytest

from tests.released import replay
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.random_logs import RandomLog
from tests.support.releases import code_of


@pytest.fixture(scope="module")
def released_code():
    return code_of("3a9a34c")


def random_entries(kind, seed):
    generator = RandomLog(seed, None if kind == "store" else replay.FACTORIES[kind]())
    logs = [generator.step()[0] for _ in range(400)]
    return [(log.index, log.term, log.data, log.extensions) for log in logs]


@pytest.mark.promise
@pytest.mark.parametrize("kind", replay.FACTORIES)
def test_random_logs_give_the_same_results_and_snapshots_as_the_release(released_code, kind, seeds=range(8)):
    jobs = [(kind, random_entries(kind, seed), seed) for seed in seeds]
    released = subprocess.run(
        [sys.executable, replay.__file__],
        input=msgpack.packb(jobs),
        # An unbuffered write to a full pipe is cut short if the process is suspended.
        env={**os.environ, "PYTHONPATH": str(released_code), "PYTHONUNBUFFERED": ""},
        stdout=subprocess.PIPE,
        timeout=WAIT_TIMEOUT,
        check=True,
    )
    for (_, entries, seed), expected in zip(jobs, msgpack.unpackb(released.stdout), strict=True):
        # A different seed gives this side other batches and restores.
        assert replay.replay(kind, entries, f"current {seed}") == expected, f"seed {seed}"
