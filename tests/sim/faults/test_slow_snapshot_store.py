"""Clusters with a custom snapshot store whose calls take many seconds, as those of object storage can."""

import json
from dataclasses import replace

import pytest

from pyraft import CorruptStoreError, LeadershipLostError
from pyraft.runtime.limits import Limits
from pyraft.testing.harness import boot
from pyraft.testing.sim.stores import SimSnapshotStore
from tests.support.restore_scripts import OLD_STATE, STATE_MACHINES, TIMEOUT, RestoreScript, state_of
from tests.support.simulated import check_outcome
from tests.support.simulated_restores import BACKUP, restore

RESTORED_STATE = json.loads(BACKUP)
CALLS = ("create", "write", "flush", "close", "list", "open", "remove")


class Bucket:
    """The behavior of every server's snapshot store.

    Attributes:
        seconds: The duration of each call, by its name.
        on_main_thread: The calls that a main thread has started.
    """

    def __init__(self):
        self.seconds, self.on_main_thread = {}, []

    def delayed(self, scheduler, name, method):
        def call(*args):
            if scheduler.current.name.endswith("-main"):
                self.on_main_thread.append(name)
            if name in self.seconds:
                scheduler.delay(self.seconds[name])
            return method(*args)

        return call


@pytest.fixture
def bucket(monkeypatch):
    bucket = Bucket()

    def slow_down(owner, scheduler):
        for name in CALLS:
            if hasattr(owner, name):
                setattr(owner, name, bucket.delayed(scheduler, name, getattr(owner, name)))
        return owner

    class RemoteStore(SimSnapshotStore):
        directory = "a cache"  # A store with local files can still be slow.

        def __init__(self, disk, runtime):
            super().__init__(disk, runtime)
            slow_down(self, runtime.scheduler)

        def create(self, *args):
            return slow_down(super().create(*args), self._runtime.scheduler)

    monkeypatch.setattr(boot, "SimSnapshotStore", RemoteStore)
    return bucket


def wait_for_state(script, expected, seconds=300):
    script.until(lambda: all(state_of(server) == expected for server in script.servers.values()), seconds)


@pytest.mark.parametrize("fsm", STATE_MACHINES)
@pytest.mark.parametrize("calls", [["close"], ["list"], CALLS], ids=["close", "list", "all"])
def test_restore_keeps_the_leader(bucket, calls, fsm):
    with RestoreScript(fsm) as (script, n1, _, _):
        bucket.seconds = dict.fromkeys(calls, 12.0 if len(calls) == 1 else 4.0)

        restore(n1).result(300)
        wait_for_state(script, RESTORED_STATE)

        assert (script.leader(), n1.raft.term) == (n1, 2)
        assert bucket.on_main_thread == ["close", "list"]
        bucket.seconds = {}
        check_outcome(script)
