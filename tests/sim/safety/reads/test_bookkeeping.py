"""Reads are measured, and leave nothing behind that would grow with the age of a server."""

import pytest

from pyraft.core.reads.direct import ROUND_TIMEOUT
from tests.support.read_scripts import ROUNDS, TIMEOUT


@pytest.mark.parametrize("path", ROUNDS)
def test_metric_records_the_duration_of_a_round(script, path):
    cluster = script(2, path)
    before = cluster["n1"].metrics()["read_round_seconds_sum"]
    cluster.network.slow("n2:7000", "n1:7000", 0.01)
    started_at = cluster.now
    cluster["n1"].read_index().result(TIMEOUT)
    recorded = cluster["n1"].metrics()["read_round_seconds_sum"] - before
    assert 0.01 <= recorded <= cluster.now - started_at


def test_completed_reads_and_idle_rounds_are_forgotten(script):
    cluster = script(1)
    assert cluster.read("n1", "read").is_done
    cluster.run(2 * ROUND_TIMEOUT)
    node = cluster["n1"]._node
    assert not node.context.fsm.reads.pending
    assert not node.reader._watched


def test_removed_peer_is_forgotten(script):
    cluster = script(2)
    direct = cluster["n1"]._node.reader.direct_reads
    assert direct._probe_at
    cluster["n1"].remove_server("n2").result(TIMEOUT)
    cluster.run_until(lambda: not direct._probe_at and not direct._channels, 5 * TIMEOUT)
