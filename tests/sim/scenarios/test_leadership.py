"""Stories of who is to keep its office, and who is to get it."""

from __future__ import annotations

import pytest

from pyraft.config import Config
from pyraft.errors import TransferFailedError
from pyraft.testing import SimCluster


def test_an_order_to_stand_does_not_leave_after_the_transfer_has_failed():
    with SimCluster(3, seed=4) as cluster:
        leader = cluster.leader()
        term = leader.raft.term
        target = next(server.id for server in cluster.servers.values() if server is not leader)
        cluster.scheduler.hold("order", lambda task: "-transfer-" in task.name)

        with pytest.raises(TransferFailedError):
            leader.raft.leadership_transfer(target).result(20)
        cluster.scheduler.unhold("order")
        cluster.run(3)

        assert (cluster.leader(), leader.raft.term) == (leader, term)
        cluster.check()


@pytest.mark.parametrize("seed", [12, 31])
def test_one_that_stands_again_and_again_and_hears_nobody_keeps_no_other_from_leading(seed):
    """Without pre-votes it gets every vote; whoever gave one waits, and by chance it is not always longer."""
    quick = Config(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.15, pre_vote=False)
    with SimCluster(3, seed, config=quick) as cluster:
        deaf = cluster.leader()
        others = [server for server in cluster.servers.values() if server is not deaf]
        cluster.network.cut("deaf", [(other.address, deaf.address) for other in others])

        cluster.run_until(lambda: cluster.current_leader() in others, timeout=5.0)
