"""What a server without a majority says of its own accord, in virtual time."""

from __future__ import annotations

import logging

from pyraft.testing import SimCluster


def test_a_minority_says_once_a_minute_whom_it_misses(caplog):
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
        assert "n2 at n2:7000 is missing" in line
        assert "n3 at n3:7000 is missing" in line
