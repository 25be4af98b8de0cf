"""Tests for elections with members that run the last hashicorp/raft release without pre-vote."""

import pytest

from tests.e2e.interop.clusters import Cluster
from tests.e2e.interop.markers import MARKS, TRANSPORTS, built_or_skip, extended

pytestmark = [*MARKS, extended]


@pytest.fixture(scope="module")
def older_go_server(tmp_path_factory):
    program = tmp_path_factory.mktemp("go") / "older"
    built_or_skip("server", ".", program, "build", "-modfile=go.older.mod")
    return program


@TRANSPORTS
def test_a_python_server_is_elected_by_older_go_servers(older_go_server, tmp_path, transport):
    with Cluster(tmp_path, ("py", "go", "go"), transport, older_go_server) as cluster:
        python, go = cluster.of("py"), cluster.of("go")
        cluster.start()
        cluster.bootstrap(go)
        cluster.lead(go)
        cluster.write(5)
        other = next(member for member in cluster.members.values() if member not in (python, go))

        cluster.kill(go.id)  # Two servers remain, and each needs the other's vote.
        cluster.lead(python, among=[python, other])
        cluster.write(5)
        cluster.kill(other.id)
        cluster.start(go.id)
        cluster.write(5)  # Either server may be the leader now.
        cluster.start(other.id)

        cluster.converge()
