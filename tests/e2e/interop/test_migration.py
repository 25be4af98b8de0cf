"""Migrate a cluster from Go to Python and back, one server at a time, while clients write."""

import pytest

from tests.e2e.interop.clients import Writers
from tests.e2e.interop.clusters import Cluster, Member, eventually
from tests.e2e.interop.markers import MARKS, extended

pytestmark = MARKS


def retire(cluster: Cluster, old: Member) -> None:
    """Transfer leadership away from a server, remove it from the cluster, and stop it."""
    others = [member for member in cluster.running() if member is not old]
    if cluster.leader() is old:
        cluster.lead(others[-1])
    cluster.change("remove", old)
    cluster.stop(old.id)


def admit(cluster: Cluster, new: Member) -> None:
    """Add an empty server as a non-voter, and promote it once it has caught up."""
    cluster.start(new.id)
    cluster.change("add_nonvoter", new)
    caught_up = cluster.leader().status()["commit_index"]
    eventually(lambda: new.status()["commit_index"] >= caught_up, f"{new.id} has caught up")
    cluster.change("add_voter", new)


@pytest.mark.parametrize("transport", ["grpc", pytest.param("tcp", marks=extended)])
def test_rolling_migration_from_go_to_python_and_back(go_server, tmp_path, transport):
    with Cluster(tmp_path, ("go", "go", "go"), transport, go_server) as cluster:
        cluster.start()
        cluster.bootstrap(cluster.members["n1"])
        cluster.leader()
        with Writers(cluster) as writers:
            writers.wait_for_more()
            # Use new IDs and addresses, so that there are never fewer than three voters.
            for old in list(cluster.members.values()):
                admit(cluster, cluster.create_member("py"))
                retire(cluster, old)
                writers.wait_for_more()
            assert {member.language for member in cluster.running()} == {"py"}
            # Reuse each ID and address with an empty directory, which temporarily leaves two voters.
            for member in cluster.running():
                retire(cluster, member)
                member.language = "go"
                admit(cluster, member)
                writers.wait_for_more()
            assert {member.language for member in cluster.running()} == {"go"}
        cluster.converge()
        assert len(cluster.acknowledged) >= 140
