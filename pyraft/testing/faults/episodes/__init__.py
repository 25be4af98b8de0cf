"""Short stories, one after the other, in a cluster that is well in between; each is judged when it ends.

Other faults strike a busy cluster, where the next command or the next strike hides what a server has left undone,
and where nobody can say how soon things must go on.  Here one thing happens at a time, and then nothing.

stage.py has what can be done to a cluster, and deeds.py what is asked of it.  The stories that are made of those are in
losses.py, deaths.py and loads.py; judges/aftermath.py says what must follow.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from ..base import Fault
from .scripts import tell_one
from .stage import Stage

if TYPE_CHECKING:
    from ...cluster import SimCluster


class Episodes(Fault):
    """Each strike is a whole episode; strikes that are due meanwhile are left out."""

    name = "episodes"
    goes_alone = True
    _plays_in: SimCluster | None = None

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._stage = Stage(cluster)

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        self._plays_in = cluster
        cluster.judge.timekeeper.is_strict = cluster.scheduler.lines is None
        tell_one(self._stage, rng)
        self._stage.bring_all_back()
        self._stage.aftermath.check_leader(self._stage.well, are_all=True)
        self._stage.aftermath.check_rest(self._stage.well)
        self._stage.aftermath.check_answers()
        self._stage.replace_the_stranded()
        self._stage.aftermath.check_nobody_lost()
        cluster.clients_wait = cluster.judge.timekeeper.is_strict = False
        self._plays_in = None

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        """An episode that has begun is played to its end, or a server that hangs would not be found."""
        if self._plays_in is cluster:
            cluster.scheduler.wait_until(lambda: self._plays_in is None)
