"""§5.2: elections, split votes, randomized timeouts; Figure 2, Rules for Servers (followers, candidates)."""

import random

import pytest

from pyraft import Observer, RaftState
from pyraft.core.roles.base import RoleName
from pyraft.core.roles.candidate import Candidate
from pyraft.core.rpc_handlers import on_append_entries, on_request_vote
from pyraft.core.rules.election import is_elected
from pyraft.core.rules.timing import heartbeat_interval, randomized
from pyraft.core.state.events import StopRequested, VoteReceived
from pyraft.messages import (
    AppendEntriesRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RequestVoteResponse,
    RpcHeader,
)
from pyraft.testing import SimCluster
from tests.support.clusters import eventually, shorten_timers
from tests.support.nodes import S1_TO_S3, S1_TO_S5, append_request, scripted_cluster, server, vote_request
from tests.support.simulated import QUICK, follower, put

SHORT_TIMEOUTS = dict(heartbeat_timeout=0.02, election_timeout=0.02, leader_lease_timeout=0.02)


# Winning an election


@pytest.mark.parametrize(("votes", "wins"), [("s1", False), ("s1 s2", False), ("s1 s2 s3", True)])
def test_a_candidate_wins_with_the_votes_of_a_majority(votes, wins):
    assert is_elected(S1_TO_S5, set(votes.split())) is wins


def test_votes_of_non_members_do_not_count():
    assert not is_elected(S1_TO_S5, {"s1", "s2", "s8", "s9"})


def test_cluster_without_voters_elects_no_leader():
    assert not is_elected(type(S1_TO_S5)(), {"s1"})


def test_repeated_grants_from_one_voter_count_once():
    # Only s2 grants its vote. However often it responds, two of five votes are not a quorum.
    with scripted_cluster(("s2", "s3", "s4", "s5")) as s:
        for silent in (s.s3, s.s4, s.s5):
            silent.mute = True

        shorten_timers(s.raft)
        eventually(lambda: len(s.s2.received(RequestPreVoteRequest)) >= 3)

        assert s.raft.state is not RaftState.LEADER
        assert not s.s2.received(RequestVoteRequest)


# Randomized timeouts and split votes


def test_votes_from_an_earlier_election_do_not_count():
    node = server("1", term=2, configuration=S1_TO_S3)
    node.spawn = lambda name, run: None
    for voter in ("s2", "s3"):
        late = RequestVoteResponse(RpcHeader(voter, voter), 2, True)
        node.inbox.put(VoteReceived(object(), voter, late))
    node.inbox.put(StopRequested())

    assert Candidate(node, is_transfer=True).run().role is RoleName.STOP  # rather than LEADER


def test_election_timeout_is_drawn_at_random_from_a_fixed_interval():
    rng = random.Random(5)

    drawn = [randomized(0.15, rng) for _ in range(1000)]

    assert all(0.15 <= seconds < 0.30 for seconds in drawn)
    assert len(set(drawn)) == 1000
    assert min(drawn) < 0.16
    assert max(drawn) > 0.29


def test_servers_draw_different_timeouts():
    one, other = random.Random("s1"), random.Random("s2")

    assert [randomized(1, one) for _ in range(5)] != [randomized(1, other) for _ in range(5)]


def test_several_heartbeats_are_sent_per_heartbeat_timeout():
    rng = random.Random(1)

    assert all(0.1 <= heartbeat_interval(1.0, rng) <= 0.2 for _ in range(1000))


def test_follower_without_leader_contact_starts_an_election():
    with scripted_cluster(["s2"], heartbeat_timeout=0.02, leader_lease_timeout=0.02) as s:
        eventually(lambda: s.raft.state is RaftState.LEADER)

        asked = s.s2.received(RequestVoteRequest)[0]
        assert asked.term == 2  # the bootstrap entry has term 1
        assert asked.last_log_index == 1


def test_candidate_increments_term_and_votes_for_itself_before_requesting_votes():
    with scripted_cluster(pre_vote=False, votes=False) as s:
        s.raft.campaign()
        eventually(lambda: s.s2.received(RequestVoteRequest))

        ballot = s.raft._state.hard_state
        assert ballot.voted_for == "s1"
        assert ballot.term == s.s2.received(RequestVoteRequest)[0].term == 2


def test_split_vote_leads_to_a_new_election_in_a_new_term():
    with scripted_cluster(pre_vote=False, votes=False, **SHORT_TIMEOUTS) as s:
        eventually(lambda: len({request.term for request in s.s2.received(RequestVoteRequest)}) >= 3)

        s.s3.votes = True

        eventually(lambda: s.raft.state is RaftState.LEADER)
        terms = [request.term for request in s.s2.received(RequestVoteRequest)]
        assert len(set(terms)) == len(terms)  # Each request has its own thread, so they arrive in any order.


def test_candidate_follows_a_leader_of_its_own_term():
    with scripted_cluster(votes=False, pre_vote=False) as s:
        s.raft.campaign()
        eventually(lambda: s.raft.state is RaftState.CANDIDATE and s.raft.term == 2)

        response = s.s3.sends(append_request(2, leader="s3"))

        assert response.success
        assert s.raft.leader_id == "s3"


def test_candidate_rejects_leader_with_stale_term():
    with scripted_cluster(votes=False, pre_vote=False) as s:
        s.raft.campaign()
        eventually(lambda: s.raft.state is RaftState.CANDIDATE and s.raft.term == 2)

        response = s.s3.sends(append_request(1, leader="s3"))

        assert (response.success, response.term) == (False, 2)
        assert s.raft.state is RaftState.CANDIDATE


def test_candidate_steps_down_and_adopts_a_higher_term():
    with scripted_cluster(votes=False, pre_vote=False) as s:
        s.s2.term = s.s3.term = 9

        s.raft.campaign()
        eventually(lambda: s.raft.term >= 9)

        # The server campaigns again later, in a new term.
        shorten_timers(s.raft)
        eventually(lambda: any(request.term > 9 for request in s.s2.received(RequestVoteRequest)))


def test_follower_that_receives_heartbeats_starts_no_election():
    with SimCluster(3, seed=1, config=QUICK) as cluster:
        put(cluster, "x", "first")
        cluster.run(QUICK.heartbeat_timeout)
        observer = Observer()
        follower(cluster).raft.register_observer(observer)

        cluster.run(5 * QUICK.heartbeat_timeout)

        assert observer.observed_total == 0


# Leaders


def test_new_leader_sends_heartbeats_immediately():
    with scripted_cluster() as s:
        s.become_leader()

        for peer in (s.s2, s.s3):
            eventually(lambda peer=peer: any(r.is_heartbeat for r in peer.received(AppendEntriesRequest)))
        assert {r.term for r in s.s3.received(AppendEntriesRequest)} == {s.raft.term}


def test_leader_steps_down_on_response_with_higher_term():
    with scripted_cluster() as s:
        s.become_leader()
        term = s.raft.term

        s.s2.term = term + 3
        s.raft.apply(b"x")

        eventually(lambda: s.raft.state is RaftState.FOLLOWER)
        assert s.raft.term == term + 3


def test_leader_follows_a_leader_of_a_later_term():
    with scripted_cluster() as s:
        s.become_leader()
        later = s.raft.term + 1

        response = s.s3.sends(append_request(later, leader="s3"))

        assert response.success
        assert (s.raft.state, s.raft.leader_id, s.raft.term) == (RaftState.FOLLOWER, "s3", later)


def test_single_voter_elects_itself():
    with scripted_cluster((), **SHORT_TIMEOUTS) as s:
        eventually(lambda: s.raft.state is RaftState.LEADER)

        assert s.raft.apply(b"alone").result(30) == b"ALONE"


# Effect of a vote on the known leader


def test_voting_in_a_new_term_clears_the_known_leader():
    node = server("1", term=1, configuration=S1_TO_S5)
    on_append_entries(node, append_request(1, leader="s2"))
    node.runtime.at += 60  # s2 stops sending heartbeats

    assert on_request_vote(node, vote_request(2, last=(1, 1), candidate="s3")).granted

    assert node.state.leader is None


def test_vote_for_a_losing_candidate_does_not_restore_leader_stickiness():
    # s1 votes for s3, which loses. When s4 campaigns soon after, there is no leader to protect.
    node = server("1", term=1, configuration=S1_TO_S5)
    on_append_entries(node, append_request(1, leader="s2"))
    node.runtime.at += 60
    on_request_vote(node, vote_request(2, last=(1, 1), candidate="s3"))
    node.runtime.at += 0.1

    assert on_request_vote(node, vote_request(3, last=(1, 1), candidate="s4")).granted
