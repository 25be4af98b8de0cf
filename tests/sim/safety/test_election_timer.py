"""A follower's election timer follows what happened last: a refusal, a contact, a vote or a new setting."""

import logging
from dataclasses import replace

import pytest

from pyraft.core.roles.follower import Follower
from pyraft.core.state.events import LeaderGone, StopRequested
from pyraft.transport.base import IncomingRpc
from tests.support.nodes import append_request, server, vote_request, voters
from tests.support.write_scripts import WriteScript, is_leading, pre_votes, votes


def refuse(script, follower, leader):
    script.network.refuse(follower.address, leader.address)
    script.run(0.01)
    assert follower.raft.leader_id is None


def test_follower_gives_up_its_turn_when_the_leader_returns():
    with WriteScript(pre_vote=True) as (script, n1, _, n3):
        campaign = script.intercept("hold request", pre_votes, src=n3)
        refuse(script, n3, n1)
        script.write(n1, b"a")
        script.run(2)
        assert not campaign.held and n3.raft.leader_id == n1.id


def test_turn_of_an_earlier_term_does_not_interrupt_an_election():
    with WriteScript(5, pre_vote=True) as (script, n1, n2, n3, *_):
        script.crash(n1, power_loss=True)
        refuse(script, n3, n1)
        script.intercept("lose request", pre_votes, n2, n3)  # n3 would give up its turn for this request.
        slow = script.intercept("hold response", votes, src=n2)
        script.campaign(n2)
        script.run(2)
        script.release(slow)
        assert is_leading(n2)


def test_voter_gives_its_candidate_a_whole_timeout():
    with WriteScript(5, timeout=20.0) as (script, n1, n2, *_):
        script.crash(n1, power_loss=True)
        script.run(17)
        slow = script.intercept("hold response", votes, src=n2)
        script.campaign(n2)
        script.run(19)
        script.release(slow)
        assert is_leading(n2)


def test_raised_timeout_applies_to_the_running_timer():
    with WriteScript(timeout=1.0) as (script, n1, *followers):
        for raft in (follower.raft for follower in followers):
            raft.reload_config(replace(raft.reloadable_config(), heartbeat_timeout=10, election_timeout=10))
        script.crash(n1, power_loss=True)
        script.run(5)
        assert [follower.raft.term for follower in followers] == [2, 2]


def test_non_voter_forgets_a_silent_leader_and_logs_that_once(caplog):
    caplog.set_level(logging.INFO, "pyraft")
    with WriteScript(2, timeout=1.0) as (script, n1, n2):
        n1.raft.demote_voter(n2.id).result(1)
        script.run(0.1)
        script.crash(n1, power_loss=True)
        script.until(lambda: n2.raft.leader_id is None, 3)
        script.run(5)
        assert caplog.text.count("cannot start an election") == 1


def waits_of(follower, node, *events):
    """Run ``follower`` through ``events``, of which None is a timeout. Return the seconds of each wait."""
    waits, remaining = [], iter(events)

    def take(deadline):
        waits.append(deadline - node.runtime.now())
        event = next(remaining, StopRequested())
        if event is None:
            node.runtime.at = max(node.runtime.at, deadline)
        return event

    node.spawn, node.next_event = lambda name, run: None, take
    follower.run()
    return waits


@pytest.mark.parametrize("obstacle", ["non-voter", "backlog"])
def test_follower_that_does_not_campaign_at_its_turn_does_not_spin(obstacle):
    members = voters("s2", "s3") if obstacle == "non-voter" else voters("s1", "s2", "s3")
    node = server("1", term=1, configuration=members)
    request = append_request(1, prev=(1, 1), commit=int(obstacle == "backlog"))
    waits = waits_of(
        Follower(node, IncomingRpc(request, lambda response: None)), node, LeaderGone(1), None, None, None
    )
    assert len(waits) == 5 and min(waits) > 0


def test_sole_voter_that_has_voted_for_a_later_log_does_not_campaign_at_once():
    node = server("1", term=1, configuration=voters("s1"))
    request = IncomingRpc(vote_request(2, last=(5, 1)), lambda response: None)
    [wait] = waits_of(Follower(node, request), node)
    assert node.state.hard_state.voted_for == "s2" and wait >= node.config.heartbeat_timeout
