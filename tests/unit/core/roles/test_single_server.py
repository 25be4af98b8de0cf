"""Tests that the only voter of a cluster becomes leader without waiting for an election timeout.

The timeouts are longer than any test, so a server that waits for one fails the test.
"""

from contextlib import contextmanager

import pytest

from pyraft import Config, Configuration, Raft, bootstrap_cluster
from pyraft.configuration import Server, Suffrage
from pyraft.core.roles.follower import Follower
from pyraft.core.rpc_handlers import on_append_entries
from pyraft.core.rules.election import CatchUpTarget, HardState
from pyraft.core.rules.membership import Configurations
from pyraft.logstore import InmemStore
from pyraft.snapshots import InmemSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.nodes import RecordingFSM, append_request, server, voters

ALONE = voters("s1")
WITH_NONVOTERS = Configuration((Server("s1", "s1"), Server("s2", "s2", Suffrage.NONVOTER)))
LONG = {"heartbeat_timeout": 600.0, "election_timeout": 600.0}


@contextmanager
def running(store):
    config, transport = Config(local_id="s1", **LONG), InmemTransport(InmemNetwork(), "s1")
    with Raft(config, RecordingFSM(), store, store, InmemSnapshotStore(), transport) as raft:
        yield raft


@pytest.mark.parametrize("members", [ALONE, WITH_NONVOTERS], ids=["alone", "with a nonvoter"])
def test_only_voter_leads_immediately_after_every_restart(members):
    store, network = InmemStore(), InmemNetwork()
    bootstrap_cluster(
        Config(local_id="s1"), store, store, InmemSnapshotStore(), InmemTransport(network, "s1"), members
    )

    for count in range(1, 4):
        with running(store) as raft:
            assert raft.wait_for_leader(WAIT_TIMEOUT).id == "s1"
            raft.apply(b"x").result(WAIT_TIMEOUT)
            assert raft.term == count + 1


def test_only_voter_leads_immediately_after_live_bootstrap():
    with running(InmemStore()) as raft:
        raft.bootstrap_cluster(ALONE).result(WAIT_TIMEOUT)

        assert raft.wait_for_leader(WAIT_TIMEOUT).id == "s1"


def test_only_voter_leads_immediately_with_empty_directory(tmp_path):
    transport = InmemTransport(InmemNetwork(), "s1")
    with Raft.open(
        tmp_path,
        id="s1",
        fsm=RecordingFSM(),
        transport=transport,
        bootstrap={"s1": "s1"},
        config=Config(**LONG),
    ) as raft:
        assert raft.wait_for_leader(WAIT_TIMEOUT).id == "s1"


def test_server_is_not_alone_until_removal_of_other_voter_commits():
    """Until this server learns that the removal is committed, the other voter may still be the leader."""
    node = server("11", term=1, configuration=ALONE)
    node.state.configurations = Configurations(ALONE, 2, voters("s1", "s2"), 0)
    assert not node.state.is_sole_voter

    node.state.advance_commit(2)
    assert node.state.is_sole_voter


@pytest.mark.parametrize("members", [voters("s1", "s2"), voters("s2"), Configuration()])
def test_server_is_not_alone_unless_it_is_the_only_voter(members):
    assert not server(term=1, configuration=members).state.is_sole_voter


def test_only_voter_waits_after_contact_from_a_leader():
    node = server("1", term=1, configuration=ALONE)
    follower = Follower(node)
    follower._randomize_timeout()
    assert follower._has_timed_out()

    on_append_entries(node, append_request(2, prev=(1, 1)))
    assert not follower._has_timed_out()


def test_only_voter_waits_while_catching_up_after_wipe():
    node = server("1", term=1, configuration=ALONE)
    node.state.save_hard_state(HardState(1, "s1", CatchUpTarget(1, 9)))
    follower = Follower(node)
    follower._randomize_timeout()
    follower._timer_started_at = node.runtime.now()

    assert not follower._has_timed_out()
