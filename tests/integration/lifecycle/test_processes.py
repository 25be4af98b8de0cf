"""Tests that need real processes: kill -9, memory use, and servers that share no state."""

import sys
import zlib

import pytest

from tests.support.clusters import STABLE_TIMEOUT
from tests.support.processes import Processes, Writer
from tests.support.server_process import large_state_chunks

SETTINGS = {
    "heartbeat_timeout": STABLE_TIMEOUT,
    "election_timeout": STABLE_TIMEOUT,
    "leader_lease_timeout": 0.8,
    "snapshot_interval": 0.2,
    "snapshot_threshold": 30,
    "trailing_logs": 10,
}
MANUAL_SNAPSHOTS = {"trailing_logs": 0, "snapshot_interval": 3600.0}
"""Settings under which snapshots are taken only on request and the log keeps no entry that they cover."""


def follower(cluster):
    leader = cluster.leader()
    return next(id for id, server in cluster.running.items() if server is not leader)


@pytest.mark.quick
@pytest.mark.timeout(300)
def test_multiprocess_cluster_lifecycle_under_writes_loses_nothing(tmp_path):
    with Processes(tmp_path, **SETTINGS) as cluster, Writer(cluster) as writer:
        cluster.begin("n1", "n2", "n3")
        writer.goes_on()

        cluster.join("n4")
        writer.goes_on()
        assert cluster.leader().ask("change", "leadership_transfer") == "ok"
        writer.goes_on()
        for server in cluster.running.values():
            assert server.ask("snapshot") > 0
        writer.goes_on()

        removed = follower(cluster)
        cluster.change("remove_server", removed)
        cluster.stop(removed)
        writer.goes_on()

        killed = cluster.leader().id
        cluster.kill(killed)
        writer.goes_on()
        cluster.start(killed)

        spared = {killed, cluster.leader().id}  # read once: the leader may change on a busy machine
        wiped = next(id for id in cluster.running if id not in spared)
        cluster.kill(wiped)
        cluster.change("remove_server", wiped)
        cluster.wipe(wiped)
        cluster.join(wiped)
        writer.goes_on()

        writer.stop()
        check(cluster, writer.acknowledged)


def check(cluster, acknowledged):
    """Check that all servers have the same state, with every acknowledged write applied once and in order."""
    leader = cluster.leader()
    index = leader.ask("last_index")
    digests = {id: server.ask("digest", index) for id, server in cluster.running.items()}
    assert len(set(digests.values())) == 1, digests
    assert sorted(leader.ask("members")) == sorted(cluster.running)
    applied = leader.ask("applied")
    assert len(set(applied)) == len(applied), "a command was applied twice"
    known = set(acknowledged)
    assert [number for number in applied if number in known] == acknowledged
    assert len(acknowledged) >= 60


MIB = 200  # size of the state
MAX_EXTRA_MIB = 64


@pytest.mark.nightly
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="anonymous memory is counted as Linux does")
@pytest.mark.parametrize("transport", ["grpc", "tcp"])
def test_large_state_reaches_new_server_with_bounded_memory(tmp_path, transport):
    """The snapshot is taken, restored, sent, received and restored again without ever being fully in memory."""
    with Processes(tmp_path, fsm="vast", transport=transport, **(SETTINGS | MANUAL_SNAPSHOTS)) as cluster:
        cluster.begin("n1")
        leader = cluster.leader()
        before = leader.ask("measure")
        assert leader.ask("write", MIB) == "ok"
        taken = leader.ask("snapshot")
        check_memory("taking it", leader.ask("peak") - before)
        cluster.stop("n1")

        cluster.start("n1")  # the restart clears old entries from memory
        leader = cluster.leader()
        check_memory("restoring it", leader.ask("peak") - before)
        new = cluster.start("n2", joins=True)
        before_sending, before_receiving = leader.ask("measure"), new.ask("measure")
        cluster.change("add_nonvoter", "n2", new.address)
        cluster.eventually(lambda: new.ask("status")["applied"] >= taken, "the new server has the state")

        check_memory("sending it", leader.ask("peak") - before_sending)
        check_memory("receiving it", new.ask("peak") - before_receiving)
        assert new.ask("status")["snapshot"] >= taken, "the state must arrive as a snapshot"
        index = leader.ask("last_index")
        assert leader.ask("digest", index) == new.ask("digest", index) == expected_digest()


def check_memory(what, extra):
    print(f"{what}: {extra / 2**20:.1f} MiB")
    assert extra < MAX_EXTRA_MIB << 20, f"{what} took {extra >> 20} MiB of memory for {MIB} MiB of state"


def expected_digest():
    checksum = 0
    for piece in large_state_chunks(MIB):
        checksum = zlib.crc32(piece, checksum)
    return f"{MIB} MiB, {checksum:08x}"
