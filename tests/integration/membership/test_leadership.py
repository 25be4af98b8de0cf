"""Tests for leadership transfer, campaigns, leader verification, reads and leadership notifications."""

from math import inf

import pytest

from pyraft import (
    ConfigError,
    LeaderObservation,
    LeadershipTransferInProgressError,
    NotLeaderError,
    NotVoterError,
    Observer,
    RaftState,
    ReadTimeoutError,
    TransferFailedError,
)
from tests.support.clusters import (
    SINGLE_SERVER_TIMEOUT,
    WAIT_TIMEOUT,
    Cluster,
    GatedRecorder,
    config,
    eventually,
    shorten_timers,
)
from tests.support.nodes import append_request, scripted_cluster


@pytest.fixture
def cluster():
    with Cluster() as made:
        yield made.start()


# -- transfer (dissertation §3.10) --


@pytest.mark.parametrize("named", [True, False])
def test_leadership_transfer_loses_nothing(cluster, named):
    cluster.write(10)
    old = cluster.leader()
    target = cluster.followers(old)[0] if named else None

    old.raft.leadership_transfer(target and target.id).result(WAIT_TIMEOUT)

    new = cluster.leader()
    assert new is not old
    assert target in (None, new)
    cluster.check_nothing_lost()


def test_transfer_catches_up_lagging_target_first(cluster):
    old = cluster.leader()
    target = cluster.followers(old)[0]
    cluster.network.drop(dst=target.address, when=lambda message: bool(getattr(message, "entries", ())))
    cluster.write(5)

    future = old.raft.leadership_transfer(target.id)
    with pytest.raises(LeadershipTransferInProgressError):
        old.raft.leadership_transfer().result(WAIT_TIMEOUT)
    # Commands have their own queue, so an earlier one could have overtaken the transfer.
    with pytest.raises(LeadershipTransferInProgressError):
        old.raft.apply(b"meanwhile").result(WAIT_TIMEOUT)
    cluster.network.heal()

    future.result(WAIT_TIMEOUT)
    assert cluster.leader() is target
    cluster.check_nothing_lost()
    assert b"meanwhile" not in target.fsm.applied


def test_transfer_to_unreachable_target_fails_and_leader_continues(cluster):
    old = cluster.leader()
    target = cluster.followers(old)[0]
    cluster.cut_off(target.id)
    cluster.write(1, among=[old.id])

    with pytest.raises(TransferFailedError, match=f"{target.id} did not catch up in time"):
        old.raft.leadership_transfer(target.id).result(WAIT_TIMEOUT)

    cluster.write(1)


@pytest.mark.parametrize(
    ("target", "error", "text"),
    [
        ("self", ConfigError, "to itself"),
        ("n9", ConfigError, "not a member"),
        ("n4", NotVoterError, "not a voter"),
    ],
)
def test_transfer_to_ineligible_target_is_rejected(cluster, target, error, text):
    leader = cluster.leader()
    leader.raft.add_nonvoter("n4", cluster.join("n4").address).result(WAIT_TIMEOUT)

    with pytest.raises(error, match=text):
        leader.raft.leadership_transfer(leader.id if target == "self" else target).result(WAIT_TIMEOUT)

    assert leader.raft.state is RaftState.LEADER


def test_only_voter_cannot_transfer_leadership():
    with (
        Cluster(["n1"], settings=config(0.05)) as made,
        pytest.raises(ConfigError, match="is the only voter"),
    ):
        made.start().leader().raft.leadership_transfer().result(WAIT_TIMEOUT)


def test_follower_cannot_transfer_leadership(cluster):
    follower = cluster.followers(cluster.leader())[0]

    with pytest.raises(NotLeaderError):
        follower.raft.leadership_transfer().result(WAIT_TIMEOUT)


# -- campaign --


def test_campaign_with_pre_vote_does_not_disrupt_cluster(cluster):
    leader = cluster.leader()
    follower = cluster.followers(leader)[0]
    term = leader.raft.term

    follower.raft.campaign().result(WAIT_TIMEOUT)
    leader.raft.campaign().result(WAIT_TIMEOUT)

    cluster.check_nothing_lost()  # The follower applies this write only after its campaign has ended.
    assert cluster.leader() is leader
    assert {member.raft.term for member in cluster.members.values()} == {term}


def test_nonvoter_cannot_campaign(cluster):
    new = cluster.join("n4")
    with pytest.raises(NotVoterError, match="not part of a cluster yet"):
        new.raft.campaign().result(WAIT_TIMEOUT)
    cluster.leader().raft.add_nonvoter("n4", new.address).result(WAIT_TIMEOUT)
    cluster.write(1)
    eventually(lambda: new.raft.applied_index > 1, "the server is a follower")

    with pytest.raises(NotVoterError, match="not a voter"):
        new.raft.campaign().result(WAIT_TIMEOUT)


# -- leader verification and reads (dissertation §6.4) --


def test_verify_leader_succeeds_on_leader_and_fails_on_follower(cluster):
    leader = cluster.leader()

    leader.raft.verify_leader().result(WAIT_TIMEOUT)

    with pytest.raises(NotLeaderError):
        cluster.followers(leader)[0].raft.verify_leader().result(WAIT_TIMEOUT)


def test_verify_leader_fails_on_partitioned_leader(cluster):
    leader = cluster.leader()
    cluster.cut_off(leader.id)
    verified = leader.raft.verify_leader()
    shorten_timers(leader.raft, 0.3)

    with pytest.raises(NotLeaderError):
        verified.result(WAIT_TIMEOUT)


def test_verify_leader_ignores_responses_from_nonvoters(cluster):
    leader = cluster.leader()
    for id in ("n4", "n5"):
        new = cluster.join(id)
        leader.raft.add_nonvoter(id, new.address).result(WAIT_TIMEOUT)
    cluster.cut_off_together(leader.id, "n4", "n5")
    verified = leader.raft.verify_leader()
    shorten_timers(leader.raft, 0.3)

    with pytest.raises(NotLeaderError):
        verified.result(WAIT_TIMEOUT)


def test_read_on_any_member_sees_all_acknowledged_writes(cluster):
    new = cluster.join("n4")
    cluster.leader().raft.add_nonvoter("n4", new.address).result(WAIT_TIMEOUT)
    for round in range(5):
        cluster.write(3)
        for member in cluster.members.values():
            index = member.raft.read_index(WAIT_TIMEOUT).result(WAIT_TIMEOUT)
            assert member.raft.applied_index >= index
            assert member.fsm.applied[-1] == cluster.acknowledged[-1], (round, member.id)


def test_partitioned_old_leader_serves_no_read(cluster):
    old = cluster.leader()
    cluster.cut_off(old.id)

    with pytest.raises(ReadTimeoutError):
        old.raft.read_index(0.3).result(WAIT_TIMEOUT)


def test_read_survives_election(cluster):
    old = cluster.leader()
    follower = cluster.followers(old)[0]
    cluster.write(2)
    cluster.cut_off(old.id)

    read = follower.raft.read_index(WAIT_TIMEOUT)
    cluster.leader(member.id for member in cluster.followers(old))
    index = read.result(WAIT_TIMEOUT)

    assert follower.raft.applied_index >= index
    assert follower.fsm.applied[-1] == cluster.acknowledged[-1]


@pytest.mark.parametrize("leads", [True, False])
def test_read_times_out_when_peers_do_not_respond(leads):
    with scripted_cluster(heartbeat_timeout=600.0, election_timeout=600.0, leader_lease_timeout=600.0) as s:
        if leads:
            s.become_leader()
            s.raft.apply(b"a").result(WAIT_TIMEOUT)
        else:
            s.s2.sends(append_request(2))
        s.s2.mute = s.s3.mute = True

        with pytest.raises(ReadTimeoutError):
            s.raft.read_index(timeout=0.05).result(WAIT_TIMEOUT)


def test_read_times_out_while_fsm_is_busy():
    with Cluster(["n1"], settings=config(SINGLE_SERVER_TIMEOUT), fsm=GatedRecorder) as cluster:
        raft = cluster.start().leader().raft
        raft.apply(b"busy")
        assert cluster.members["n1"].fsm.inside.wait(WAIT_TIMEOUT)

        with pytest.raises(ReadTimeoutError):
            raft.read_index(timeout=0.2).result(WAIT_TIMEOUT)


def test_read_with_short_timeout_does_not_wait_for_earlier_round():
    with scripted_cluster(heartbeat_timeout=600.0, election_timeout=600.0, leader_lease_timeout=600.0) as s:
        s.become_leader()
        s.raft.apply(b"a").result(WAIT_TIMEOUT)
        s.s2.mute = s.s3.mute = True
        earlier = s.raft.read_index()
        eventually(
            lambda: s.raft._node.context.leadership.read_requested_at < inf, "the read round is in flight"
        )

        with pytest.raises(ReadTimeoutError):
            s.raft.read_index(timeout=0.05).result(WAIT_TIMEOUT)

        assert not earlier.done()


def test_pending_read_fails_on_shutdown(cluster):
    follower = cluster.followers(cluster.leader())[0]
    cluster.cut_off(follower.id)
    future = follower.raft.read_index()

    cluster.stop(follower.id)

    assert "RaftShutdownError" in type(future.exception(WAIT_TIMEOUT)).__name__


# -- notifications and status --


def test_leadership_subscription_delivers_only_latest_change(cluster):
    old = cluster.leader()
    changes = old.raft.leadership_changes()
    with pytest.raises(TimeoutError):
        changes.get(timeout=0.01)

    old.raft.leadership_transfer().result(WAIT_TIMEOUT)
    assert changes.get(WAIT_TIMEOUT) is False
    cluster.leader().raft.leadership_transfer(old.id).result(WAIT_TIMEOUT)
    assert changes.get(WAIT_TIMEOUT) is True

    cluster.stop(old.id)
    assert list(changes) in ([], [False])


def test_observers_see_leader_changes_and_full_observer_counts_drops(cluster):
    leader = cluster.leader()
    follower = cluster.followers(leader)[0]
    observer = Observer(lambda seen: isinstance(seen, LeaderObservation))
    tiny = Observer(capacity=1)
    follower.raft.register_observer(observer)
    follower.raft.register_observer(tiny)

    leader.raft.leadership_transfer(cluster.followers(leader)[1].id).result(WAIT_TIMEOUT)

    eventually(lambda: observer.observed_total, "the leader change is observed")
    assert isinstance(observer.get(WAIT_TIMEOUT), LeaderObservation)
    eventually(lambda: tiny.dropped_total, "the full observer drops one")
    follower.raft.deregister_observer(observer)
    cluster.stop(follower.id)
    assert all(isinstance(seen, LeaderObservation) for seen in observer)


def test_leader_status_reports_peer_progress(cluster):
    cluster.write(3)
    leader = cluster.leader()
    behind = cluster.followers(leader)[0]
    cluster.cut_off(behind.id)
    cluster.write(3, among=[leader.id])

    status = leader.raft.status()

    assert status.state is RaftState.LEADER
    assert set(status.peers) == {member.id for member in cluster.followers(leader)}
    assert status.peers[behind.id].match < status.last_index
    eventually(lambda: str(leader.raft.status().peers[behind.id].state) == "probe", "the peer is probed")
    assert cluster.followers(leader)[1].raft.status().peers == {}
