"""A Go server whose log begins behind what a new Python leader knows to be committed."""

import pytest

from tests.e2e.interop.clusters import Cluster, eventually
from tests.e2e.interop.markers import MARKS
from tests.e2e.interop.scenarios import forget_old_entries

pytestmark = MARKS


@pytest.mark.parametrize("snapshot_is", ["behind what they know", "what they know"])
def test_a_go_server_goes_on_behind_its_snapshot_after_all_were_restarted(go_server, tmp_path, snapshot_is):
    """It refuses what is before its log, and says no more; an older snapshot would take its state back."""
    with Cluster(tmp_path, ("py", "py", "go"), "tcp", go_server, trailing_logs=0) as cluster:
        go, pythons = cluster.members["n3"], [cluster.members[id] for id in ("n1", "n2")]
        go.settings["timeout"] = 20.0  # only Python servers are to lead
        cluster.start()
        cluster.bootstrap(pythons[0])
        cluster.lead(pythons[0])
        cluster.write(20)
        cluster.converge()
        forget_old_entries(cluster.leader(), cluster.running())
        cluster.apply(0)  # nobody notes down that this one is committed, for none comes after it
        if snapshot_is == "behind what they know":
            cluster.write(5)
            cluster.converge()
            go.ask("snapshot")
        eventually(
            lambda: len({one.status()["last_index"] for one in cluster.running()}) == 1, "all have all"
        )
        cluster.kill("n1", "n2", "n3")

        cluster.start()
        cluster.write(5, among=pythons)
        goal = cluster.leader(pythons).status()["commit_index"]
        eventually(lambda: go.status()["last_index"] >= goal, "the Go server has what was written")

        assert not any("to peer=n3" in member.process.log.read_text() for member in pythons)
