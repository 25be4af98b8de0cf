"""add_voter with the id of a member gives it another address, if it can be meant."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from pyraft import ConfigError, Raft
from pyraft.logstore import InmemStore
from pyraft.snapshots import DiscardSnapshotStore
from pyraft.transport import InmemTransport
from tests.support.clusters import PATIENCE, Cluster, Recorder, config


@pytest.fixture
def cluster():
    with Cluster(settings=config(3.0)) as made:
        yield made.start()


@contextmanager
def newcomer(cluster, id, address):
    """An empty machine, that waits to be added."""
    store, transport = InmemStore(), InmemTransport(cluster.network, address)
    settings = replace(config(0.3), local_id=id)
    with Raft(settings, Recorder(), store, store, DiscardSnapshotStore(), transport):
        yield


def test_an_empty_machine_under_the_id_of_a_voter_is_refused(cluster):
    leader = cluster.leader()
    voter = cluster.followers(leader)[0]
    with newcomer(cluster, voter.id, "empty.test:1"):
        for add in (leader.raft.add_voter, leader.raft.add_nonvoter):
            refused = str(add(voter.id, "empty.test:1").exception(PATIENCE))
            assert f"{voter.id!r} is a member at {voter.address!r}" in refused
            assert "empty disk" in refused
            assert f"remove_server({voter.id!r}) first" in refused
    assert leader.raft.get_configuration().index == 1
    cluster.write(1)


def test_another_servers_address_under_the_id_of_a_member_is_refused(cluster):
    """n4 was to be added, and its id mistyped."""
    leader = cluster.leader()
    with newcomer(cluster, "n4", "n4.test:1"):
        for member in cluster.members.values():
            with pytest.raises(ConfigError, match=rf"at '{member.address}'.*add_voter\('n4', 'n4.test:1'\)"):
                leader.raft.add_voter(member.id, "n4.test:1").result(PATIENCE)
    assert leader.raft.get_configuration().index == 1


def test_a_second_server_with_the_leaders_own_id_is_refused(cluster):
    leader = cluster.leader()
    with newcomer(cluster, leader.id, "copy.test:1"):
        refused = str(leader.raft.add_voter(leader.id, "copy.test:1").exception(PATIENCE))
        assert f"at {leader.address!r}" in refused
        assert "it is the current leader" in refused


def test_a_member_may_be_announced_before_it_moves(cluster, caplog):
    leader = cluster.leader()
    moved = cluster.followers(leader)[0]
    leader.raft.add_voter(moved.id, "later.test:1").result(PATIENCE)
    said = [
        r.getMessage()
        for r in caplog.records
        if "later.test:1" in r.getMessage() and r.levelname == "WARNING"
    ]
    assert any(f"add_voter({moved.id!r}, {moved.address!r}) to undo the change" in text for text in said)

    cluster.stop(moved.id)
    moved.address = "later.test:1"
    cluster.start(moved.id)

    cluster.write(1)
    cluster.check_nothing_lost()


def test_changes_go_on_behind_one_that_was_refused(cluster):
    leader = cluster.leader()
    with newcomer(cluster, "n4", "n4.test:1"):
        refused = leader.raft.add_voter("n1", "n4.test:1")
        added = leader.raft.add_nonvoter("n4", "n4.test:1")
        assert isinstance(refused.exception(PATIENCE), ConfigError)
        added.result(PATIENCE)
        leader.raft.remove_server("n4").result(PATIENCE)
