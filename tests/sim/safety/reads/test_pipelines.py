"""When the pipelines of direct rounds are opened, avoided, replaced and closed."""

import pytest

from pyraft import TransportError
from pyraft.core.reads.direct import ROUND_TIMEOUT
from pyraft.testing.sim.network import SimTransport
from tests.support.read_scripts import TIMEOUT, streams


def beat(cluster):
    cluster["n1"].verify_leader()
    cluster.settle()


def reads_directly(cluster):
    cluster.hold("n1-main")
    is_done = cluster.read("n1").is_done
    cluster.release("n1-main")
    return is_done


def open_streams(cluster):
    return list(cluster["n1"]._node.context.transport._streams)


def test_pipeline_is_kept_while_in_use_and_closed_when_idle(script, monkeypatch):
    monkeypatch.setattr("pyraft.core.reads.direct._IDLE_SECONDS", 0.3)
    cluster = script(2)
    before = open_streams(cluster)
    cluster.run(0.25)
    assert open_streams(cluster) == before
    cluster.run(0.3)
    assert len(open_streams(cluster)) == len(before) - 1


@pytest.mark.parametrize("path", ["regular", "lease"])
def test_other_paths_open_no_pipeline(script, path):
    cluster = script(2, path)
    cluster.read("n1", "read")
    beat(cluster)
    assert len(open_streams(cluster)) == 1  # for replication


def test_silently_dead_pipeline_is_replaced_after_a_heartbeat_timeout(script):
    cluster = script(2)
    pipeline = open_streams(cluster)[-1]
    pipeline.kill()
    read = cluster.read("n1")
    cluster.run(TIMEOUT / 2)
    assert read.is_done and pipeline in open_streams(cluster)
    cluster.run(0.8 * TIMEOUT)
    assert reads_directly(cluster)


def test_slow_peer_is_avoided_until_a_probe_finds_it_prompt(script):
    cluster = script(2)
    cluster.run(2 * ROUND_TIMEOUT)  # The read thread stops watching, so the next read must wake it.
    cluster.hold(streams("n1"))
    first = cluster.read("n1")
    cluster.run(0.6 * ROUND_TIMEOUT)
    second = cluster.read("n1")
    cluster.run(0.6 * ROUND_TIMEOUT)
    assert first.is_done and second.is_done
    cluster.release(streams("n1"))
    assert not reads_directly(cluster)
    assert not reads_directly(cluster), "probes are spaced"
    cluster.run(0.3)
    assert reads_directly(cluster)


def test_failed_send_falls_back_at_once_and_reopening_backs_off(script, monkeypatch):
    def refuse(*arguments):
        attempts.append(arguments)
        raise TransportError("connection refused")

    cluster, attempts = script(2), []
    monkeypatch.setattr(SimTransport, "_pipeline_for_reads", refuse)
    open_streams(cluster)[-1].close()
    assert cluster.read("n1").is_done
    cluster.run(TIMEOUT / 2)
    assert len(attempts) == 1


def test_no_direct_round_starts_during_a_membership_change(script):
    cluster = script()
    cluster.hold(streams("n1", "n3"))
    cluster.partition(["n2"])
    cluster["n1"].add_voter("n3", "n3:7000")
    cluster.settle()
    cluster.heal()
    assert cluster["n1"].commit_index < cluster["n1"].last_index
    assert not reads_directly(cluster)


def test_leader_that_gives_way_starts_no_direct_round(script):
    cluster = script(2)
    leadership = cluster["n1"]._node.context.leadership
    leadership.silenced_turn = leadership.turn
    assert not reads_directly(cluster), "its heartbeats would keep the others from electing a successor"


def test_direct_round_needs_no_main_thread_at_the_peer(script):
    cluster = script(2)
    cluster.hold("n2-main")
    assert reads_directly(cluster)


def test_each_direct_round_has_its_own_deadline(script):
    cluster = script(2)
    cluster.hold("n1-main")
    cluster.network.slow("n2:7000", "n1:7000", 0.7 * ROUND_TIMEOUT)
    reads = cluster.read_all("n1")
    cluster.run(1.5 * ROUND_TIMEOUT)
    assert all(read.is_done for read in reads)
