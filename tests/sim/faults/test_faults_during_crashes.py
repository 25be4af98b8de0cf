"""A fault goes on when servers die in the middle of its look at one of them.

With ``preempt_lines`` a fault's thread can be switched out inside ``raft.state``, and another fault can crash
that server meanwhile.  Seeds meet this once in many thousands; here it happens once at every place that looks.
"""

from __future__ import annotations

import sys
import traceback

import pytest

from pyraft import Raft
from pyraft.testing import SimCluster
from pyraft.testing.faults.targeted import Adversary
from pyraft.testing.scenario import KIND_OF

LOOKS = ("state", "term", "last_index", "commit_index", "applied_index")
ADVERSARIES = [kind for kind in KIND_OF.values() if issubclass(kind, Adversary)]
NEVER_LOOK = ("starve at queue", "crash between steps")


class Deaths:
    """Crashes every server the first time that a fault looks from some place."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.places = set()

    def during(self, look):
        def deadly(raft):
            seen, scheduler = look.fget(raft), self.cluster.scheduler
            if scheduler.current.name.endswith("-armed") and not scheduler.undisturbed:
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


@pytest.mark.slow
@pytest.mark.parametrize("kind", ADVERSARIES, ids=lambda kind: kind.name)
def test_a_fault_survives_the_servers_that_it_looks_at(kind, monkeypatch):
    with SimCluster(3, 1, faults=[kind(every=0.01, lasting=2.0)]) as cluster:
        deaths = Deaths(cluster)
        for name in LOOKS:
            monkeypatch.setattr(Raft, name, deaths.during(getattr(Raft, name)))
        cluster.client(rate=5)

        cluster.run(60)  # raises what a fault's thread dies of

        assert deaths.places or kind.name in NEVER_LOOK
