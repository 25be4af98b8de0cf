"""Tests for a Go follower that gets a Python leader's snapshot, although the leader still has the entries."""

import pytest

from tests.e2e.interop.clusters import Cluster
from tests.e2e.interop.markers import MARKS

pytestmark = MARKS


@pytest.mark.parametrize("follower_is", ["empty", "behind the loaded snapshot"])
def test_go_follower_catches_up_from_the_snapshot_despite_a_long_log(go_server, tmp_path, follower_is):
    has_entries = follower_is != "empty"
    with Cluster(tmp_path, ("py",), "tcp", go_server, trailing_logs=1000) as cluster:
        cluster.of("py").settings.update(limits={"catch_up_entries": 10}, versioned=has_entries)
        python = cluster.settle()
        go = cluster.create_member("go")
        go.settings["timeout"] = python.settings["timeout"]
        cluster.change("add_nonvoter", go)
        if has_entries:
            cluster.start(go.id)
            cluster.converge()
            cluster.kill(go.id)
        cluster.write(20)
        snapshot_index = python.request("snapshot")
        if has_entries:  # A restarted leader would send an empty follower the snapshot with any log.
            cluster.restart(python.id)
        cluster.write(5)

        cluster.start(go.id)
        cluster.converge()
        assert go.status()["snapshot_index"] == snapshot_index

        cluster.change("add_voter", go)  # From now on, nothing commits without it.
        cluster.write(5)
        cluster.converge()
