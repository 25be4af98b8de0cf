"""Scenarios that test which server keeps or gains leadership."""

import pytest

from pyraft.config import Config
from pyraft.errors import TransferFailedError
from pyraft.testing import SimCluster
from tests.support.simulated import check_outcome


def test_timeout_now_is_not_sent_after_the_transfer_has_failed():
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
        check_outcome(cluster)


@pytest.mark.parametrize("seed", [12, 31])
def test_repeated_campaigns_behind_a_one_way_partition_do_not_prevent_an_election(seed):
    """Without pre-vote, the partitioned server is granted every vote but never receives the responses.

    Each granted vote resets the voter's election timer. Because timeouts are random, a voter's timer
    eventually expires first.
    """
    quick = Config(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.15, pre_vote=False)
    with SimCluster(3, seed, config=quick) as cluster:
        deaf = cluster.leader()
        others = [server for server in cluster.servers.values() if server is not deaf]
        cluster.network.cut("deaf", [(other.address, deaf.address) for other in others])

        cluster.run_until(lambda: cluster.current_leader() in others, timeout=5.0)
