"""Tests for changing a member's address with ``add_voter``, and for the mistakes that it rejects."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from pyraft import ConfigError, Raft
from pyraft.logstore import InmemStore
from pyraft.snapshots import DiscardSnapshotStore
from pyraft.transport import InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, config


@pytest.fixture
def cluster():
    with Cluster(settings=config(3.0)) as made:
        yield made.start()


@contextmanager
def empty_server(cluster, id, address):
    """Run a server with an empty disk that waits to be added."""
    store, transport = InmemStore(), InmemTransport(cluster.network, address)
    settings = replace(config(), local_id=id)
    with Raft(settings, Recorder(), store, store, DiscardSnapshotStore(), transport):
        yield


def test_empty_server_with_id_of_existing_voter_is_rejected(cluster):
    leader = cluster.leader()
    voter = cluster.followers(leader)[0]
    with empty_server(cluster, voter.id, "empty.test:1"):
        for add in (leader.raft.add_voter, leader.raft.add_nonvoter):
            rejected = str(add(voter.id, "empty.test:1").exception(WAIT_TIMEOUT))
            assert f"{voter.id!r} is a member at {voter.address!r}" in rejected
            assert "empty disk" in rejected
            assert f"remove_server({voter.id!r}) first" in rejected
    assert leader.raft.get_configuration().index == 1
    cluster.write(1)


def test_member_id_with_address_of_another_server_is_rejected(cluster):
    """The operator meant to add n4 but mistyped its ID."""
    leader = cluster.leader()
    with empty_server(cluster, "n4", "n4.test:1"):
        for member in cluster.members.values():
            with pytest.raises(ConfigError, match=rf"at '{member.address}'.*add_voter\('n4', 'n4.test:1'\)"):
                leader.raft.add_voter(member.id, "n4.test:1").result(WAIT_TIMEOUT)
    assert leader.raft.get_configuration().index == 1


def test_second_server_with_id_of_leader_is_rejected(cluster):
    leader = cluster.leader()
    with empty_server(cluster, leader.id, "copy.test:1"):
        rejected = str(leader.raft.add_voter(leader.id, "copy.test:1").exception(WAIT_TIMEOUT))
        assert f"at {leader.address!r}" in rejected
        assert "it is the current leader" in rejected


def test_address_can_be_changed_before_member_moves(cluster, caplog):
    leader = cluster.leader()
    moved = cluster.followers(leader)[0]
    leader.raft.add_voter(moved.id, "later.test:1").result(WAIT_TIMEOUT)
    warnings = [
        r.getMessage()
        for r in caplog.records
        if "later.test:1" in r.getMessage() and r.levelname == "WARNING"
    ]
    assert any(f"add_voter({moved.id!r}, {moved.address!r}) to undo the change" in text for text in warnings)

    cluster.stop(moved.id)
    moved.address = "later.test:1"
    cluster.start(moved.id)

    cluster.write(1)
    cluster.check_nothing_lost()


def test_changes_queued_behind_rejected_change_succeed(cluster):
    leader = cluster.leader()
    with empty_server(cluster, "n4", "n4.test:1"):
        rejected = leader.raft.add_voter("n1", "n4.test:1")
        added = leader.raft.add_nonvoter("n4", "n4.test:1")
        assert isinstance(rejected.exception(WAIT_TIMEOUT), ConfigError)
        added.result(WAIT_TIMEOUT)
        leader.raft.remove_server("n4").result(WAIT_TIMEOUT)
