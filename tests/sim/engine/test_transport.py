"""Run the transport conformance checks against the simulated transport, with simulated time and threads."""

import importlib
import threading
from queue import Empty
from types import SimpleNamespace

import pytest

from pyraft.testing import check_transport
from pyraft.testing.sim.network import SimNetwork, SimTransport
from pyraft.testing.sim.runtime import SimRuntime
from pyraft.testing.sim.scheduler import Scheduler
from pyraft.testing.sim.tasks import TaskGroup
from tests.sim.conformance.check_modules import set_in_all

# Import the module by its full name, because the package exports a function with the same name.
checks = importlib.import_module("pyraft.testing.check_transport")


class SimQueue:
    """A replacement for ``queue.Queue`` for the threads of one simulation."""

    runtime: SimRuntime

    def __init__(self):
        self.inbox = self.runtime.inbox("check")

    def put(self, value):
        self.inbox.put((value,))

    def get(self, timeout):
        found = self.inbox.take(self.runtime.now() + timeout)
        if found is None:
            raise Empty
        return found[0]


class SimEvent:
    """A replacement for ``threading.Event`` that polls every virtual millisecond."""

    runtime: SimRuntime

    def __init__(self):
        self.happened = False

    def set(self):
        self.happened = True

    def clear(self):
        self.happened = False

    def is_set(self):
        return self.happened

    def wait(self, timeout):
        deadline = self.runtime.now() + timeout
        while not self.happened and self.runtime.now() < deadline:
            self.runtime.sleep(0.001)
        return self.happened


class SimThread:
    runtime: SimRuntime

    def __init__(self, target, args=(), daemon=True, name="check"):
        self.run = lambda: target(*args)

    def start(self):
        self.runtime.scheduler.spawn("check", self.run)


@pytest.fixture
def scheduler(monkeypatch):
    """Yield a scheduler that also runs the threads started by the conformance checks."""
    scheduler = Scheduler(seed=1)
    runtime = SimRuntime(scheduler)
    for kind in (SimQueue, SimEvent, SimThread):
        monkeypatch.setattr(kind, "runtime", runtime, raising=False)
    known = threading.enumerate  # simulated threads run on pooled threads, which never exit
    set_in_all(
        monkeypatch,
        "threading",
        SimpleNamespace(
            Thread=SimThread,
            Event=SimEvent,
            enumerate=lambda: [thread for thread in known() if thread.name != "pyraft-sim-worker"],
        ),
    )
    set_in_all(monkeypatch, "time", SimpleNamespace(monotonic=runtime.now, sleep=runtime.sleep))
    set_in_all(monkeypatch, "Queue", SimQueue)
    yield scheduler
    scheduler.kill(scheduler.world)


@pytest.mark.parametrize("promise", checks.CONTRACTS, ids=lambda promise: promise.__name__)
def test_sim_transport_meets_the_transport_contract(promise, scheduler, monkeypatch):
    monkeypatch.setattr(checks, "CONTRACTS", (promise,))

    def pair():
        network = SimNetwork(scheduler, [])
        network.conditions.reset_probability = 1.0
        network.snapshot_chunk_bytes = 65536
        return [SimTransport(network, SimRuntime(scheduler, TaskGroup(id)), f"{id}:1") for id in ("a", "b")]

    check_transport(pair)
