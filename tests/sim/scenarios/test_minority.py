"""Tests for the warnings that a server logs while the cluster has no quorum, in virtual time."""

import logging

from pyraft.testing import SimCluster


def test_server_without_a_quorum_logs_the_unreachable_peers_once_a_minute(caplog):
    caplog.set_level(logging.WARNING, "pyraft")
    with SimCluster(servers=3, seed=5) as cluster:
        cluster.leader()
        cluster.crash("n2")
        cluster.crash("n3")
        caplog.clear()
        cluster.run(200)
        lines = [record.getMessage() for record in caplog.records]

    assert 3 <= len(lines) <= 4
    for line in lines[1:]:
        assert line.startswith("no leader for")
        assert "n2 (n2:7000) has been unreachable" in line
        assert "n3 (n3:7000) has been unreachable" in line
