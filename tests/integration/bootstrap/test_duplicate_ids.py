"""Tests for a copy of a member's directory that runs next to the original, so two servers share an ID and a
vote.
"""

import dataclasses
import shutil
from contextlib import closing

import pytest

from pyraft import Configuration, Raft, RaftState, bootstrap_cluster
from pyraft.logstore import LMDBStore
from pyraft.snapshots import InmemSnapshotStore
from pyraft.transport import GrpcTransport, InmemTransport, TcpTransport
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, Cluster, Recorder, config, eventually
from tests.support.ports import free_addresses

FAST = config(0.1)


def test_leader_reports_lost_entries_when_follower_restores_older_copy(tmp_path, caplog):
    # Long timeout: the same leader must observe the whole test.
    with Cluster(root=tmp_path, settings=config(3.0)) as cluster:
        cluster.start().write(3)
        leader = cluster.leader()
        old = cluster.followers(of=leader)[0]
        eventually(lambda: len(old.fsm.applied) == 3, "the follower has applied the writes")
        for is_restored in (False, True):
            cluster.stop(old.id)
            if is_restored:
                cluster.wipe(old.id)
                shutil.copytree(tmp_path / "copy", tmp_path / old.id)
            else:
                shutil.copytree(tmp_path / old.id, tmp_path / "copy")
            cluster.write(3)
            assert "has lost entries" not in caplog.text
            cluster.start(old.id)
            eventually(
                lambda: leader.raft.status().peers[old.id].match == leader.raft.last_index,
                "the follower has acknowledged every entry",
            )
        assert cluster.leader() is leader, "a new leader would not know what was acknowledged"
        assert caplog.text.count(f"{old.id} at {old.address} has lost entries that it acknowledged") == 1
        cluster.check_nothing_lost()


@pytest.fixture
def cluster(tmp_path):
    """A stopped cluster with two committed writes and a copy of n1's directory."""
    with Cluster(root=tmp_path) as made:
        made.start().write(2)
        eventually(
            lambda: all(len(m.fsm.applied) == 2 for m in made.members.values()), "all servers have applied it"
        )
        made.stop(*made.members)
        shutil.copytree(tmp_path / "n1", tmp_path / "copy")
        yield made


def start_copy(cluster, tmp_path, timeout=STABLE_TIMEOUT):
    transport = InmemTransport(cluster.network, "copy.test:1")
    copy = Raft.open(tmp_path / "copy", id="n1", fsm=Recorder(), transport=transport, config=config(timeout))
    copy.start()
    copy.campaign()
    return copy


def test_copy_does_not_become_leader_while_original_runs(cluster, tmp_path):
    """The copy and n2 would form one majority, and the original and n3 another."""
    cluster.start("n1", "n2")
    # The copy waits only half of its timeout for the original to respond.
    with start_copy(cluster, tmp_path, 2 * STABLE_TIMEOUT) as copy:
        message = "another server with ID 'n1' is running at the configured address 'n1.test:1'"
        eventually(lambda: message in "".join(copy.status().problems), "the copy reports the duplicate ID")
        cluster.write(1, among=("n1", "n2"))
        with pytest.raises(TimeoutError, match="copy of its data directory"):
            copy.wait_for_leader(0.01)
        assert copy.metrics()["leaderships_total"] == 0
    cluster.start("n3")
    cluster.check_nothing_lost()


def test_moved_server_that_lags_reports_its_outdated_address(cluster, tmp_path):
    cluster.start("n2", "n3").write(1)
    with start_copy(cluster, tmp_path) as moved:
        eventually(lambda: moved.state is RaftState.CANDIDATE, "the moved server campaigns")
        with pytest.raises(TimeoutError, match=r"call add_voter\('n1', 'copy.test:1'\) on the leader"):
            moved.wait_for_leader(0.01)
        cluster.leader().raft.add_voter("n1", "copy.test:1").result(WAIT_TIMEOUT)
        eventually(lambda: not moved.status().problems, "the problem is cleared")


def test_copy_that_is_leader_steps_down_when_original_starts(cluster, tmp_path):
    cluster.start("n2")
    with start_copy(cluster, tmp_path) as copy:
        eventually(lambda: copy.state is RaftState.LEADER, "the copy becomes leader")
        copy.apply(b"acknowledged by the copy").result(WAIT_TIMEOUT)

        # Start n3 first. Otherwise n1 and n3 could elect a second leader in the same term with the duplicate
        # vote.
        cluster.start("n3")
        eventually(lambda: len(cluster.members["n3"].fsm.applied) == 3, "the copy's entry is on a quorum")
        cluster.start("n1")
        cluster.leader()

        eventually(lambda: copy.state is not RaftState.LEADER, "the copy steps down")
        cluster.write(1)
        for member in cluster.members.values():
            eventually(lambda m=member: len(m.fsm.applied) == 4, "all writes are applied")
            assert b"acknowledged by the copy" in member.fsm.applied


@pytest.mark.parametrize("make", [TcpTransport, GrpcTransport])
def test_clone_advertising_the_original_address_detects_duplicate_id(tmp_path, make):
    """The clone also has the settings of the original, which listens on all interfaces of its machine."""
    ports = {id: make(free_addresses(1)[0]) for id in ("n1", "n2", "n3")}
    members = {id: transport.local_address for id, transport in ports.items()}
    ports["n1"].close()
    with closing(LMDBStore(tmp_path / "copy", server_id="n1")) as store:
        settings = dataclasses.replace(FAST, local_id="n1")
        parts = (store, store, InmemSnapshotStore(), ports["n2"])
        bootstrap_cluster(settings, *parts, Configuration.of_voters(members))
    shutil.copytree(tmp_path / "copy", tmp_path / "n1")
    slow = config(30.0)

    def open_server(folder, id, transport, settings=slow):
        return Raft.open(tmp_path / folder, id=id, fsm=Recorder(), transport=transport, config=settings)

    original = make("localhost:" + members["n1"].rpartition(":")[2], advertise=members["n1"])
    clone = make("127.0.0.1:0", advertise=members["n1"])
    with (
        open_server("n1", "n1", original) as first,
        open_server("copy", "n1", clone, FAST) as second,
    ):
        eventually(
            lambda: "copy of its data directory" in "".join(second.status().problems),
            "the problem is reported",
        )
        first.campaign().result(WAIT_TIMEOUT)
        eventually(lambda: first._node.context.own_probes_received, "the original receives its own probe")
        assert "copy of its data directory" not in "".join(first.status().problems)
    for transport in ports.values():
        transport.close()
