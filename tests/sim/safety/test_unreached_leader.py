"""A follower that hears from its leader but cannot reach it says so, and a brief refusal raises no alarm."""

import pytest

from pyraft import Config, NotDeliveredError
from pyraft.testing import SimCluster
from tests.support.simulated import roles


class Firewall:
    """A filter that refuses the requests of one follower while ``refusals`` is positive."""

    def __init__(self, cluster):
        self.cluster, self.refusals = cluster, 0
        self.leader, self.follower, self.other = roles(cluster)
        cluster.network.call_filter = self._filter

    def _filter(self, request, send):
        if request.header.id == self.follower.id and self.refusals > 0:
            self.refusals -= 1
            raise NotDeliveredError("connection refused")
        return send()

    def read_for(self, seconds):
        self.cluster.scheduler.spawn(
            "test", lambda: self.follower.raft.read_index(seconds), self.follower.group
        )
        self.cluster.run(seconds)

    def problems(self):
        return [text for text in self.follower.raft.status().problems if "cannot reach it" in text]


@pytest.fixture
def firewall():
    with SimCluster(3, 1, config=Config()) as cluster:
        cluster.leader()
        cluster.run(1)
        yield Firewall(cluster)


@pytest.fixture
def closed(firewall):
    """Return a firewall that the follower has begun to report."""
    firewall.refusals = 1 << 30
    firewall.read_for(4.5)
    assert firewall.problems() == []
    firewall.read_for(1.5)
    assert len(firewall.problems()) == 1
    return firewall


def test_the_problem_names_the_leader_and_the_error(closed):
    (text,) = closed.problems()
    assert f"leader {closed.leader.id}, but cannot reach it at {closed.leader.address}" in text
    assert text.endswith("connection refused")


def test_the_problem_ends_with_the_first_response(closed):
    closed.refusals = 0
    closed.read_for(0.5)
    assert closed.problems() == []


def test_the_problem_expires_without_requests_and_a_later_refusal_starts_anew(closed):
    closed.cluster.run(9)
    assert closed.problems()
    closed.cluster.run(2)
    assert closed.problems() == []
    closed.read_for(1)
    assert closed.problems() == []


@pytest.mark.parametrize("successor", ["follower", "other"])
def test_the_problem_ends_with_a_new_leader(closed, successor):
    closed.refusals = 0
    closed.leader.raft.leadership_transfer(getattr(closed, successor).id).result(1)
    closed.cluster.run(0.3)
    assert closed.problems() == []


def test_a_new_leader_is_not_blamed_for_the_refusals_of_its_predecessor(closed):
    closed.leader.raft.leadership_transfer(closed.other.id).result(1)
    closed.read_for(2)
    assert closed.problems() == []


def test_two_refusals_with_a_response_between_them_are_no_problem(firewall):
    for _ in range(2):
        firewall.read_for(7)
        firewall.refusals = 1
        firewall.read_for(0.0001)
        firewall.cluster.run(0.1)
    assert (firewall.refusals, firewall.problems()) == (0, [])


def test_a_brief_refusal_is_no_problem_although_no_request_follows(firewall):
    firewall.refusals = 1 << 30
    firewall.read_for(1)
    firewall.cluster.run(7)
    assert firewall.problems() == []


def test_the_problem_ends_when_the_follower_no_longer_hears_from_the_leader(closed):
    closed.cluster.partition(closed.follower)
    closed.cluster.run(2)
    assert closed.problems() == []


def test_a_leader_that_no_longer_sends_is_not_reported_as_heard():
    config = Config(heartbeat_timeout=10, election_timeout=10)
    with SimCluster(3, 1, config=config) as cluster:
        cluster.run_until(cluster.current_leader, 60)
        cluster.run(3)
        firewall = Firewall(cluster)
        cluster.freeze(firewall.leader)
        firewall.refusals = 1 << 30
        firewall.read_for(7)
        assert (firewall.follower.raft.leader_id, firewall.problems()) == (firewall.leader.id, [])
