"""An episode that wipes every disk must not let the old cluster use a term that the new one will use again."""

from random import Random

import pytest

from pyraft.testing import SimCluster
from pyraft.testing.faults.episodes.scripts import BOOTSTRAP_SCRIPTS
from pyraft.testing.faults.episodes.stage import Stage
from tests.support.simulated import QUICK


@pytest.mark.parametrize("script", BOOTSTRAP_SCRIPTS)
def test_the_old_cluster_elects_no_leader_however_long_the_wiping_takes(script):
    class SlowlyRenewed(SimCluster):
        def renew(self, server):
            super().renew(server)
            self.scheduler.sleep(5 * QUICK.election_timeout)
            assert not self.checker.observed.leaders

    with SlowlyRenewed(5, 1, config=QUICK) as cluster:
        script(Stage(cluster), Random(1))
        cluster.leader()
