"""What a candidate has learned in one round or campaign neither misleads the next one, nor is lost too early."""

from dataclasses import replace

import pytest

from pyraft.errors import UnsupportedProtocolError
from pyraft.messages import AskRequest, StandingRequest, StandingResponse
from pyraft.testing.sim.network import SimTransport
from tests.support.write_scripts import WriteScript, appends, is_leading, pre_votes, votes


def test_candidate_that_has_deferred_to_a_rival_does_not_ask_again():
    with WriteScript(pre_vote=True) as (script, n1, n2, n3):
        script.crash(n1, power_loss=True)
        n3.raft.campaign()  # n2 rejects it, because it still has a leader.
        script.run(0.1)
        slow = script.intercept("hold response", pre_votes, n2, n3, times=1)
        script.intercept("lose request", pre_votes, n2, n3)
        script.campaign(n2)
        script.run(10)
        script.release(slow)
        assert is_leading(n2)


def test_rejection_before_a_retry_does_not_make_both_rivals_defer():
    with WriteScript(pre_vote=True) as (script, n1, n2, n3):
        script.crash(n1, power_loss=True)
        n2.raft.campaign()  # n3 rejects it, because it still has a leader.
        script.run(0.1)
        retry = script.intercept("hold request", pre_votes, n2, n3)
        script.until(lambda: retry.held)
        rival = script.intercept("hold request", pre_votes, n3, n2)
        script.campaign(n3)
        script.network.conditions.delay = 0.5
        script.release(retry)
        script.release(rival)
        script.until(lambda: is_leading(n2), 5)


def test_only_the_first_campaign_after_a_transfer_skips_the_pre_vote():
    with WriteScript(timeout=1.0, pre_vote=True) as (script, n1, n2, _):
        script.intercept("lose request", votes, src=n2)
        n1.raft.leadership_transfer(n2.id)
        script.until(lambda: n2.raft.term == 3)
        script.isolate(n2)
        script.run(5)
        assert n2.raft.term == 3


def test_request_that_times_out_after_the_election_is_not_reported():
    with WriteScript(timeout=1.0) as (script, n1, n2, n3):
        script.intercept("hold request", votes, src=n2)
        script.restart(n1)
        script.campaign(n2)
        script.elect(n3)
        script.run(5)
        assert n2.raft.leader_id == n3.id and not n2.raft.status().problems


def test_former_leader_that_has_responded_as_a_voter_keeps_its_connections():
    with WriteScript(timeout=1.0, pre_vote=True) as (script, n1, n2, n3):
        n1.raft.answer_with(bytes)
        script.intercept("lose request", appends, src=n1)
        script.intercept("lose request", pre_votes, src=n1)
        script.intercept("lose request", pre_votes, n2, n3)
        postponed = script.intercept("lose request", pre_votes, src=n3)
        script.write(n1, b"a")  # With this entry, n1 rejects the campaigns of n2.
        script.run(5)
        slow = script.intercept("hold response", lambda request: isinstance(request, AskRequest), n2, n1)
        answer = n2.raft.ask(n1.id, b"question", 30)
        script.release(postponed)
        script.until(lambda: n2.raft.leader_id == n3.id)
        script.release(slow)
        assert answer.result(1) == b"question"


@pytest.mark.parametrize("case", ["voter", "peer without pre-vote", "non-voter"])
def test_server_without_a_leader_stops_reporting_a_peer_that_responds_again(case):
    with WriteScript(5, timeout=1.0, pre_vote=True) as (script, n1, n2, n3, n4, n5):

        def refuse_pre_votes(request, send):
            response = send()
            if pre_votes(request):
                raise UnsupportedProtocolError("unexpected command")
            return response

        def reports_n3():
            return any(n3.address in problem for problem in n2.raft.status().problems)

        if case == "non-voter":
            n1.raft.demote_voter(n2.id).result(1)
            script.run(0.1)
        for server in n1, n3, n4, n5:
            script.crash(server)
        script.run(6)
        assert reports_n3()
        if case == "peer without pre-vote":
            script.network.call_filter = refuse_pre_votes
        script.restart(n3)
        script.run(10 if case == "non-voter" else 3)  # A non-voter only probes, and does so rarely.
        assert not reports_n3()


def test_failed_campaigns_probe_a_peer_only_every_ten_seconds():
    with WriteScript(timeout=1.0) as (script, n1, n2, n3):
        script.crash(n1)
        script.intercept("lose request", votes)
        probes = script.intercept(
            "hold request", lambda request: isinstance(request, StandingRequest), n2, n3
        )
        script.run(20)
        assert len(probes.held) == 2


# -- the check for a duplicate ID --


class OwnAddress:
    """Decides who responds when ``server`` looks for a copy of itself, and after how many seconds."""

    def __init__(self, script, server):
        self._script, self._server = script, server
        self.has_copy, self.seconds = False, 0.05
        script.network.call_filter = self._call

    def _call(self, request, send):
        if not isinstance(request, StandingRequest) or request.header.id != self._server.id:
            return send()
        has_copy = self.has_copy
        self._script.scheduler.sleep(self.seconds)
        return StandingResponse(request.header, 2, 2, self._script.configuration) if has_copy else send()


@pytest.fixture
def only_advertised(monkeypatch):
    monkeypatch.setattr(SimTransport, "listens_there", False)


def reports_copy(server):
    return any("duplicate server ID" in problem for problem in server.raft.status().problems)


def leaderships(server):
    return server.raft.metrics()["leaderships_total"]


@pytest.mark.usefixtures("only_advertised")
def test_server_that_has_found_a_copy_leads_only_after_the_copy_has_gone():
    with WriteScript(timeout=1.0) as (script, n1, n2, n3):
        address = OwnAddress(script, n2)
        address.has_copy = True
        script.crash(n1, power_loss=True)
        script.intercept("lose request", votes, src=n3)
        lost = script.intercept("lose request", votes, src=n2)
        script.campaign(n2)
        script.release(lost)
        script.run(10)
        assert reports_copy(n2) and not leaderships(n2)

        address.has_copy = False
        script.until(lambda: is_leading(n2), 20)
        assert not reports_copy(n2)


@pytest.mark.usefixtures("only_advertised")
def test_leader_that_has_reached_itself_still_finds_a_later_copy():
    with WriteScript(timeout=1.0) as (script, n1, *_):
        address = OwnAddress(script, n1)
        script.run(2)
        address.has_copy = True
        script.until(lambda: not is_leading(n1), 15)


@pytest.mark.usefixtures("only_advertised")
def test_leader_looks_for_a_copy_every_ten_seconds_and_keeps_no_connection(monkeypatch):
    """A connection would still lead to this server after its host name has moved to a copy."""
    with WriteScript(timeout=1.0) as (script, n1, *_):
        dropped = []
        monkeypatch.setattr(SimTransport, "forget", lambda _, peer: dropped.append(peer.address))
        script.run(25)
        assert dropped == [n1.address] * 3


def test_check_of_an_earlier_campaign_does_not_let_a_copy_lead():
    with WriteScript() as (script, n1, n2, n3):
        node, address = n2.raft._node.context, OwnAddress(script, n2)
        node.header = replace(node.header, addr="elsewhere:7000")
        script.crash(n1, power_loss=True)
        script.intercept("lose request", lambda request: isinstance(request, StandingRequest), n2, n2)
        address.seconds = 2.0
        script.campaign(n2)
        script.intercept("lose response", votes, src=n3)
        script.campaign(n3)  # This ends the campaign of n2, whose check is still running.
        address.has_copy = True
        script.campaign(n2)
        script.run(3)
        assert reports_copy(n2) and not leaderships(n2)


def test_server_that_has_found_a_copy_leads_once_it_listens_at_its_configured_address():
    with WriteScript() as (script, n1, n2, n3):
        node, address = n2.raft._node.context, OwnAddress(script, n2)
        header, node.header = node.header, replace(node.header, addr="elsewhere:7000")
        address.has_copy = True
        script.restart(n1)
        script.campaign(n2)
        assert reports_copy(n2)
        script.elect(n3)
        node.header = header
        n3.raft.leadership_transfer(n2.id).result(1)
