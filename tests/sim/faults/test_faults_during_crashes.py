"""Tests that a fault keeps running if a server crashes while the fault is inspecting it.

With ``preempt_lines``, a fault's thread can be preempted inside ``raft.state`` while another fault crashes
that server. Only one seed in many thousands hits this, so these tests force it once at every call site.
"""

import sys
import traceback

import pytest

from pyraft import Raft
from pyraft.testing import SimCluster
from pyraft.testing.faults.targeted import TargetedFault
from pyraft.testing.scenario import KIND_OF

INSPECTED_PROPERTIES = ("state", "term", "last_index", "commit_index", "applied_index")
ADVERSARIES = [kind for kind in KIND_OF.values() if issubclass(kind, TargetedFault)]
NEVER_INSPECT = ("starve at queue", "crash between steps")


class CrashOnInspection:
    """A hook that crashes every server the first time a fault inspects a server from each call site."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.places = set()

    def during(self, look):
        def deadly(raft):
            seen, scheduler = look.fget(raft), self.cluster.scheduler
            if scheduler.current.name.endswith("-armed") and not scheduler.preemption_suspended:
                self._once_at(tuple((at.f_code, line) for at, line in traceback.walk_stack(sys._getframe())))
            return seen

        return property(deadly)

    def _once_at(self, place):
        if place in self.places:
            return
        self.places.add(place)
        scheduler = self.cluster.scheduler
        scheduler.spawn("crashes", self._crash_all).join()
        scheduler.spawn("revives", self._revive_all)

    def _crash_all(self):
        for server in self.cluster.servers.values():
            self.cluster.crash(server)

    def _revive_all(self):
        self.cluster.scheduler.sleep(0.01)
        self.cluster.revive_all()


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ADVERSARIES, ids=lambda kind: kind.name)
def test_fault_survives_a_crash_of_the_server_it_inspects(kind, monkeypatch):
    with SimCluster(3, 1, faults=[kind(every=0.01, lasting=2.0)]) as cluster:
        deaths = CrashOnInspection(cluster)
        for name in INSPECTED_PROPERTIES:
            monkeypatch.setattr(Raft, name, deaths.during(getattr(Raft, name)))
        cluster.client(rate=5)

        cluster.run(60)  # This re-raises any exception from a fault's thread.

        assert deaths.places or kind.name in NEVER_INSPECT
