"""Go members with durable log stores follow, compact and lead across the gap that keeps tokens rising."""

import base64

import pytest

from tests.e2e.interop.clusters import Cluster

pytestmark = [pytest.mark.interop, pytest.mark.nightly, pytest.mark.timeout(120)]


@pytest.mark.parametrize("store", ["boltdb", "wal"])
def test_go_member_crosses_the_gap(go_server, tmp_path, store):
    with Cluster(tmp_path, ("py", "py", "go"), "tcp", go_server) as cluster:
        python, go = cluster.of("py"), cluster.of("go")
        go.settings["store"] = store
        cluster.start()
        cluster.bootstrap(python)
        cluster.lead(python)
        cluster.write(5)
        cluster.converge()
        python.request("restore", state=base64.b64encode(b"\0\0\0\2w0").decode(), index=1000)
        cluster.acknowledged = ["w0"]
        cluster.write(20)
        cluster.converge()
        go.request("snapshot")
        cluster.lead(go)
        cluster.write(5)
        cluster.converge()
        assert go.status()["last_index"] > 10**15
