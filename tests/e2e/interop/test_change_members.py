"""``Raft.change_members`` beside Go servers, which take no part in its coordination."""

import pytest

from tests.e2e.interop.clusters import Cluster, eventually
from tests.e2e.interop.markers import MARKS, extended
from tests.support.process_driver import OperationError

pytestmark = MARKS


@pytest.mark.parametrize("transport", ["tcp", pytest.param("grpc", marks=extended)])
def test_a_python_leader_hands_the_cluster_over_to_go_servers(go_server, tmp_path, transport):
    with Cluster(tmp_path, ("py", "go"), transport, go_server) as cluster:
        cluster.settle()
        python, go = cluster.members.values()
        cluster.write(10)
        new = [cluster.create_member("go") for _ in range(2)]
        cluster.start(*(member.id for member in new))
        voters = {member.id: member.address for member in new}

        def outcome(leader):
            cluster.lead(leader, [python, go] if leader is go else None)
            try:
                return python.request("change_members", voters=voters, dry_run=leader is go)[-1]
            except OperationError as error:  # Under load, leadership may move.
                return str(error)

        eventually(lambda: "transfer leadership to a member" in outcome(go), "the Go leader is named")
        eventually(lambda: outcome(python) == f"remove {python.id}", "the Python leader has removed itself")

        cluster.kill(python.id, go.id)
        cluster.write(10)
        members = cluster.converge()["members"]
        assert members == [cluster.entry(member) for member in new]
