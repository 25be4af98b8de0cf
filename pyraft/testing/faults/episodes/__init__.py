"""Episodes: short fault scenarios that run one at a time in an otherwise healthy cluster.

Other faults are injected into a busy cluster, where the next command or injection can hide work that a server
left unfinished, and where no deadline for progress can be given. An episode causes one disruption, lets the
cluster settle, and checks the outcome.

``stage`` has the disruptions, ``actions`` has the requests sent to the cluster, and ``scripts`` combines them
into episodes. The checks are in ``pyraft.testing.liveness.episode``.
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
    """Each injection runs one complete episode. Injections that fall due in the meantime are skipped."""

    name = "episodes"
    goes_alone = True
    _plays_in: SimCluster | None = None

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._stage = Stage(cluster)

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        self._plays_in = cluster
        cluster.checker.timekeeper.is_strict = cluster.scheduler.lines is None
        tell_one(self._stage, rng)
        self._stage.bring_all_back()
        self._stage.aftermath.check_leader(self._stage.well, are_all=True)
        self._stage.aftermath.check_rest(self._stage.well)
        self._stage.aftermath.check_answers()
        self._stage.replace_the_stranded()
        self._stage.aftermath.check_nobody_lost()
        cluster.clients_wait = cluster.checker.timekeeper.is_strict = False
        self._plays_in = None

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        """Wait for the current episode to finish. Aborting it could hide a server that hangs."""
        if self._plays_in is cluster:
            cluster.scheduler.wait_until(lambda: self._plays_in is None)
