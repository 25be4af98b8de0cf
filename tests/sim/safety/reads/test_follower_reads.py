"""Reads at a follower: when its request confirms the leader, and when the response commits its entries."""

from dataclasses import replace
from math import inf

import pytest

from pyraft import Config
from pyraft.core.reads import reader as read_index
from pyraft.core.state.events import CommitLearned
from pyraft.messages import ReadIndexRequest
from pyraft.testing import SimCluster
from pyraft.testing.sim_kv import encode_command
from pyraft.transport.base import IncomingRpc
from tests.support.read_scripts import TIMEOUT, calls, streams
from tests.support.simulated_restores import hold, restore

CONFIG = Config(commit_timeout=0.2)
PROMPT = CONFIG.commit_timeout / 10


class Pair:
    """A leader and one of its followers."""

    def __init__(self, cluster):
        self.cluster, self.leader = cluster, cluster.leader()
        cluster.run(1)
        self.follower = next(server for server in cluster.servers.values() if server is not self.leader)
        self.node = self.follower.raft._node.context
        self.replication = self.leader.sessions[self.follower.id]
        self.term = self.leader.raft.term

    def write(self):
        """Commit an entry at the leader, and return its index before the follower is told."""
        future = self.leader.raft.apply(encode_command("x", ("put", "a")))
        self.cluster.run(PROMPT)
        assert self.follower.raft.commit_index < future.index
        return future.index

    def request(self, term=None, **header):
        """Pass a request to the leader, and return the responses that it has sent without a round."""
        request = ReadIndexRequest(replace(self.node.header, **header), self.term if term is None else term)
        responses = []
        self.leader.raft._node.receive(IncomingRpc(request, responses.append))
        return list(responses)


@pytest.fixture
def pair(request):
    with SimCluster(getattr(request, "param", 3), 1, config=CONFIG) as cluster:
        yield Pair(cluster)


@pytest.mark.parametrize("pair", [2, 3], indirect=True)
def test_read_after_a_write_needs_no_request_from_the_leader(pair):
    index = pair.write()
    hold(pair.cluster, pair.leader, "-main")
    hold(pair.cluster, pair.leader, f"-beat-{pair.follower.id}")
    pair.cluster.run(PROMPT)
    contact = pair.replication.contact

    assert pair.follower.raft.read_index().result(PROMPT) == index
    assert pair.follower.fsm.data == {"x": "a"}
    pair.cluster.run(PROMPT)
    assert pair.replication.contact == contact


def test_request_confirms_no_other_read(pair):
    pair.cluster.partition([pair.leader])
    read = pair.leader.raft.read_index()
    pair.cluster.run(PROMPT)
    assert pair.request()
    pair.cluster.run(PROMPT)
    assert not read.done()


def test_request_with_another_term_or_sender_needs_a_round(pair):
    assert not any(pair.request(term) for term in (0, pair.term - 1, pair.term + 1))
    assert not pair.request(id="other")
    assert not pair.request(addr="other:1")


@pytest.mark.parametrize("pair", [4, 5], indirect=True)
def test_request_is_no_quorum_in_a_larger_cluster(pair):
    assert not pair.request()


def test_request_of_a_nonvoter_needs_a_round(pair):
    pair.leader.raft.demote_voter(pair.follower.id).result(1)
    assert not pair.request()


@pytest.mark.parametrize("change", ["demote_voter", "remove_server"])
def test_request_confirms_no_leader_whose_own_departure_is_uncommitted(script, change):
    cluster = script(4, shutdown_on_remove=False)
    cluster.hold(streams("n1", "n3"), streams("n1", "n4"))
    getattr(cluster["n1"], change)("n1")
    cluster.settle()
    cluster.depose("n3", "n4")  # Three voters remain, so these two are a quorum without n1 and n2.
    assert cluster["n1"].leader_id == cluster["n2"].leader_id == "n1"
    cluster.read_all("n2")
    cluster.finish()


@pytest.mark.parametrize("change", ["demote_voter", "remove_server"])
def test_request_needs_a_round_until_a_change_of_membership_is_committed(script, change):
    # No read can be stale here, because n1 and n2 overlap every quorum of both configurations.
    cluster = script(4, shutdown_on_remove=False)
    acknowledgments = streams("n1", "n2"), streams("n1", "n3")
    cluster.hold(*acknowledgments)
    changed = getattr(cluster["n1"], change)("n4")
    cluster.settle()
    assert len(cluster["n1"].get_configuration().configuration.voters) == 3
    heartbeats = calls("n2", "n1"), calls("n3", "n1")
    cluster.hold(*heartbeats)
    assert not cluster.read("n2").is_done
    assert not changed.done()

    cluster.release(*acknowledgments, *heartbeats)
    changed.result(TIMEOUT)
    cluster.hold(*acknowledgments, *heartbeats)
    assert cluster.read("n2").is_done
    cluster.finish()


def test_request_of_a_peer_with_a_foreign_log_needs_a_round(pair):
    pair.replication.is_foreign = True
    assert not pair.request()


def test_leader_with_a_stalled_disk_does_not_respond(pair):
    pair.replication.leadership.silenced_turn = pair.replication.leadership.turn
    assert not pair.request()


def test_leader_does_not_respond_during_a_user_restore(pair):
    hold(pair.cluster, pair.leader, "-fsm")
    restore(pair.leader)
    pair.cluster.run(PROMPT)
    assert not pair.request()


def test_sender_without_a_term_is_sent_the_commit_index(pair):
    index = pair.write()
    pair.request(term=0)
    pair.cluster.run(PROMPT)
    assert pair.follower.raft.commit_index == index


def test_sender_that_has_not_acknowledged_the_entry_is_sent_the_commit_index(pair):
    pair.cluster.slow_disk(pair.follower, 3 * PROMPT)
    index = pair.write()
    assert pair.replication.match_index < index
    assert pair.request()
    pair.cluster.run(5 * PROMPT)
    assert pair.follower.raft.commit_index == index


def test_follower_that_has_just_rejected_the_leader_sends_no_term(pair, monkeypatch):
    terms, requests = [], pair.follower.raft._node.reader._calls
    monkeypatch.setattr(
        pair.follower.raft._node.context, "call", lambda peer, request, timeout: terms.append(request.term)
    )
    hold(pair.cluster, pair.follower, "-main")
    leader = pair.node.state.configuration.find(pair.leader.id)
    for _ in range(2):
        requests.put(read_index._RoundRequest(object(), leader, inf, ()))
        pair.cluster.run(PROMPT)
        pair.node.state.leader = None
    assert terms == [pair.term, 0]


@pytest.mark.parametrize(
    ("verified_term", "verified_index", "response_term"),
    [(-1, 0, 0), (0, -1, 0), (1, 0, 1)],
    ids=["verified by another leader", "not verified", "of an older term"],
)
def test_read_index_does_not_commit_an_entry_that_may_differ(
    pair, verified_term, verified_index, response_term
):
    index = pair.write()
    assert pair.node.verified == (pair.term, index)
    pair.node.verified = pair.term + verified_term, index + verified_index
    pair.node.inbox.put(CommitLearned(pair.term + response_term, index))
    pair.cluster.run(PROMPT)
    assert pair.follower.raft.commit_index < index


def test_follower_probes_neither_a_working_leader_nor_one_that_has_restarted():
    with SimCluster(3, 1) as cluster:
        leader, sent = cluster.leader(), []
        follower = next(server for server in cluster.servers.values() if server is not leader)
        cluster.network.on_receive = lambda src, dst, request: sent.append(type(request).__name__)
        for _ in range(3):
            follower.raft.read_index().result(1.0)
            cluster.run(0.3)
        cluster.crash(leader, power_loss=True)
        cluster.restart(leader)
        follower.raft.read_index()
        cluster.run(0.5)

        assert sent.count("ReadIndexRequest") > 5 and "StandingRequest" not in sent
