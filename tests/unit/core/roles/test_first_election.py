"""The votes that a recovered voter needs before and after the first leader."""

import pytest

from pyraft.core.roles.first_election import FirstElection
from pyraft.testing import SimCluster


@pytest.mark.parametrize(("had_leader", "needed"), [(False, 3), (True, 2)])
def test_only_the_first_leader_needs_every_vote(had_leader, needed):
    with SimCluster(3, 1) as cluster:
        leader = cluster.leader()
        cluster.run(0.1)
        node = leader.raft._node.context
        election = FirstElection(node, recovery_term=node.state.log.last.term - had_leader)

        won = [election.is_won(["n1", "n2", "n3"][:count]) for count in (1, 2, 3)]

        assert won.index(True) + 1 == needed
