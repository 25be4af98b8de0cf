"""Rivals, slow disks and peers without pre-vote do not keep a cluster from electing a leader."""

import pytest

from pyraft.core.roles.candidate import Candidate
from pyraft.core.state.events import NodeFailed, StopRequested, VerifyRequested, VoteReceived
from pyraft.errors import CantBootstrapError, NodeFailedError, NotLeaderError, UnsupportedProtocolError
from pyraft.futures import RaftFuture
from pyraft.messages import RequestPreVoteResponse
from pyraft.transport.base import IncomingRpc
from tests.support.nodes import pre_vote_request, server
from tests.support.write_scripts import WriteScript, is_leading, pre_votes, votes


@pytest.mark.parametrize(("behind", "winner"), [(None, "n2"), ("n2", "n3"), ("n3", "n2")])
def test_of_two_simultaneous_candidates_the_later_log_or_else_the_lower_id_proceeds(behind, winner):
    with WriteScript(5, pre_vote=True) as (script, n1, n2, n3, *_):
        if behind:
            script.isolate(n1, script.servers[winner])
            script.write(n1, b"a")
        script.crash(n1, power_loss=True)
        script.isolate()
        script.network.conditions.delay = 0.01
        n2.raft.campaign()
        script.campaign(n3)
        assert script.leader(1).id == winner
        assert sum(each.raft.metrics()["elections_total"] for each in (n2, n3)) == 1


@pytest.mark.parametrize("first", [0, 1])
def test_candidate_defers_to_a_rival_that_has_rejected_it(first):
    with WriteScript(pre_vote=True) as (script, n1, *others):
        script.crash(n1, power_loss=True)
        others[first].raft.campaign()
        script.run(0.1)
        script.campaign(others[1 - first])
        assert is_leading(others[1 - first])


@pytest.mark.parametrize(("pre_vote", "count"), [(True, 2), (False, 1)])
def test_only_a_rejected_pre_vote_is_repeated_and_only_once(pre_vote, count):
    with WriteScript(pre_vote=pre_vote) as (script, n1, n2, n3):
        script.crash(n1, power_loss=True)
        received = []
        script.network.on_receive = lambda src, dst, request: received.append(request)
        n2.raft.campaign()
        script.run(15)
        assert sum(map(pre_votes if pre_vote else votes, received)) == count and n3.raft.term == 2


@pytest.mark.parametrize("is_candidate_slow", [False, True])
def test_candidate_waits_for_a_voter_with_a_slow_disk(is_candidate_slow):
    with WriteScript(timeout=1.0, pre_vote=True) as (script, n1, n2, n3):
        script.isolate(n3)
        script.write(n1, b"a")
        script.crash(n1, power_loss=True)
        script.isolate()
        script.slow_disk(n3, 3.0)
        script.slow_disk(n2, 3.0 * is_candidate_slow)
        script.until(lambda: is_leading(n2), 20)
        assert n2.raft.term == 3 or not is_candidate_slow


def test_candidate_that_has_voted_rejects_a_rival_for_that_term_only():
    with WriteScript() as (script, _, n2, n3):
        script.intercept("lose request", votes)
        script.intercept("lose request", lambda request: not pre_votes(request), dst=n2)
        script.campaign(n2)
        responses = []
        for term in 3, 4:
            n2.raft._node.receive(IncomingRpc(pre_vote_request(term, (2, 2), n3.id), responses.append))
        script.run(0.1)
        assert [response.granted for response in responses] == [False, True]


def test_empty_voter_does_not_stand_in_for_one_that_is_down():
    with WriteScript() as (script, n1, n2, n3):
        script.crash(n1)
        script.renew(n3)
        script.campaign(n2)
        assert not is_leading(n2)
        script.restart(n1)
        script.elect(n2)


def test_candidate_stops_after_a_fatal_error_on_another_thread():
    node = server("1", term=1)
    node.spawn = lambda name, run: None
    late = RaftFuture(node.runtime)
    node.notifier.stop()
    node.notifier.run()
    for event in VerifyRequested(late), NodeFailed(NodeFailedError("fatal")), StopRequested():
        node.inbox.put(event)
    with pytest.raises(NodeFailedError):
        Candidate(node).run()
    assert isinstance(late.exception(0), NotLeaderError)


def test_candidate_answers_its_callers():
    with WriteScript() as (script, _, n2, _):
        script.isolate(n2)
        script.campaign(n2)
        n2.raft.campaign().result(1)
        for future in n2.raft.apply(b"a"), n2.raft.verify_leader():
            assert isinstance(future.exception(1), NotLeaderError)
        assert isinstance(n2.raft.bootstrap_cluster(script.configuration).exception(1), CantBootstrapError)


@pytest.mark.parametrize(("text", "pre_vote"), [("unexpected command", False), ("not a Raft server", True)])
def test_unsupported_request_is_no_vote_and_from_another_service_no_pre_vote(text, pre_vote):
    with WriteScript(pre_vote=pre_vote) as (script, n1, n2, _):

        def refuse(request, send):
            if votes(request) or pre_votes(request):
                raise UnsupportedProtocolError(text)
            return send()

        script.crash(n1, power_loss=True)
        script.network.call_filter = refuse
        script.campaign(n2)
        assert n2.raft.term == (2 if pre_vote else 3) and not is_leading(n2)


@pytest.mark.parametrize(
    ("rival_last", "rival_term", "has_rejected", "campaigns", "requests"),
    [
        ((1, 1), 2, False, True, 4),
        ((2, 1), 2, False, True, 4),
        ((2, 1), 2, True, False, 2),
        ((3, 1), 2, False, False, 2),
        ((3, 1), 0, False, True, 2),
    ],
)
def test_candidate_defers_only_to_a_rival_that_it_supports(
    rival_last, rival_term, has_rejected, campaigns, requests
):
    node, sent = server("11", term=1), []
    node.spawn = lambda name, run: sent.append(name)
    candidate = Candidate(node)

    def events():
        election = candidate._election
        if has_rejected:
            yield VoteReceived(election, "s2", RequestPreVoteResponse(node.header, 1, False), 0.0)
        yield IncomingRpc(pre_vote_request(rival_term, rival_last), lambda response: None)
        assert sum(name.startswith("vote") for name in sent) == requests
        yield VoteReceived(election, "s3", RequestPreVoteResponse(node.header, 2, True), 0.0)
        yield StopRequested()

    remaining = events()
    node.next_event = lambda deadline: next(remaining)
    candidate.run()
    assert (node.state.hard_state.voted_for == "s1") == campaigns
