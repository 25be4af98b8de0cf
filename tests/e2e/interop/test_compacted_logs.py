"""Tests for a Go follower whose log starts after the commit index known to a new Python leader."""

import pytest

from tests.e2e.interop.clusters import Cluster, eventually
from tests.e2e.interop.markers import MARKS
from tests.e2e.interop.scenarios import compact_logs

pytestmark = MARKS


@pytest.mark.parametrize("snapshot_is", ["after the known commit index", "at the known commit index"])
def test_go_follower_resumes_after_its_snapshot_when_all_servers_restart(go_server, tmp_path, snapshot_is):
    """Go rejects appends before its first entry without a hint. An older snapshot would roll it back."""
    with Cluster(tmp_path, ("py", "py", "go"), "tcp", go_server, trailing_logs=0) as cluster:
        go, pythons = cluster.members["n3"], [cluster.members[id] for id in ("n1", "n2")]
        go.settings["timeout"] = 20.0  # Only the Python servers should lead.
        cluster.start()
        cluster.bootstrap(pythons[0])
        cluster.lead(pythons[0])
        cluster.write(20)
        cluster.converge()
        compact_logs(cluster.leader(), cluster.running())
        cluster.apply(0)  # No entry follows, so no server persists that this one is committed.
        if snapshot_is == "after the known commit index":
            cluster.write(5)
            cluster.converge()
            go.request("snapshot")
        eventually(
            lambda: len({one.status()["last_index"] for one in cluster.running()}) == 1,
            "all logs have the same length",
        )
        cluster.kill("n1", "n2", "n3")

        cluster.start()
        cluster.write(5, among=pythons)
        goal = cluster.leader(pythons).status()["commit_index"]
        eventually(lambda: go.status()["last_index"] >= goal, "the Go server has caught up")

        assert not any("to peer=n3" in member.process.log.read_text() for member in pythons)
