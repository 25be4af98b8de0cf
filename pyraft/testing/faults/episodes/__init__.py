"""Episodes: short fault scenarios that run one at a time in an otherwise healthy cluster.

Other faults are injected into a busy cluster, where the next command or injection can hide work that a server
left unfinished, and where no deadline for progress can be given. An episode causes one disruption, lets the
cluster settle, and checks the outcome.

``stage`` has the disruptions, ``actions`` has the requests sent to the cluster, and ``scripts`` combines them
into episodes. ``empty_disk`` and ``overtaking`` hold one longer script each. The checks are in
``pyraft.testing.liveness.episode``.
"""

import random

from ..base import Fault
from .scripts import SCRIPTS, Script, run_random_script
from .stage import Stage
lazy from ...cluster import SimCluster


class Episodes(Fault):
    """Each injection runs one complete episode. Injections that fall due in the meantime are skipped."""

    name = "episodes"
    goes_alone = True
    _running_in: SimCluster | None = None
    _script: Script | None = None  # None selects a random script for each episode.

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._stage = Stage(cluster)

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        self._running_in = cluster
        # Deadlines can be tight unless threads are preempted between lines.
        cluster.checker.timing.is_strict = cluster.scheduler.lines is None
        run_random_script(self._stage, rng, self._script)
        self._stage.bring_all_back()
        self._stage.checks.check_leader(self._stage.healthy, require_leader=True)
        self._stage.checks.check_quiescence(self._stage.healthy)
        self._stage.checks.check_calls_complete()
        self._stage.wipe_diverged()
        self._stage.checks.check_all_caught_up(cluster.servers.values())
        cluster.clients_wait = cluster.checker.timing.is_strict = False
        self._running_in = None

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        """Wait for the current episode to finish. Aborting it could hide a server that hangs."""
        if self._running_in is cluster:
            cluster.scheduler.wait_until(lambda: self._running_in is None)


class OneEpisode(Episodes):
    """Repeats one script. Consecutive seeds take the scripts in turn, so that a few seeds run them all."""

    name = "one episode"

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._script = list(SCRIPTS)[cluster.seed % len(SCRIPTS)]
