"""Tests for observers, leadership subscriptions, ``status()`` and ``stats()``."""

import asyncio
import sys
import threading
from collections import deque

import pytest

from pyraft import (
    ConfigError,
    Configuration,
    FailedHeartbeatObservation,
    LeaderObservation,
    Observer,
    PeerObservation,
    PeerState,
    Raft,
    RaftError,
    RaftState,
    ResumedHeartbeatObservation,
    Server,
    Suffrage,
    WouldDeadlockError,
)
from pyraft.configuration import encode_configuration
from pyraft.core.rules.membership import Configurations
from pyraft.log import Log, LogType
from pyraft.messages import RequestPreVoteRequest, RequestVoteRequest
from tests.support.clusters import WAIT_TIMEOUT, eventually, shorten_timers
from tests.support.nodes import append_request, pre_vote_request, scripted_cluster, vote_request, voters


def observe(raft, *kinds, capacity=1000):
    """Register and return an observer of ``raft`` for the given observation types."""
    observer = Observer(lambda seen: isinstance(seen, kinds), capacity)
    raft.register_observer(observer)
    return observer


def seen(observer, count):
    return [observer.get(WAIT_TIMEOUT) for _ in range(count)]


def test_each_state_change_is_observed_once():
    with scripted_cluster() as s:
        observer = observe(s.raft, RaftState)
        s.become_leader()
        s.s3.sends(append_request(s.raft.term + 1, leader="s3"))
        s.s3.sends(append_request(s.raft.term, leader="s3"))  # no change

        assert seen(observer, 3) == [RaftState.CANDIDATE, RaftState.LEADER, RaftState.FOLLOWER]
        s.raft.shutdown().result(WAIT_TIMEOUT)
        assert list(observer) in ([], [RaftState.SHUTDOWN])


def test_leader_changes_are_observed():
    with scripted_cluster() as s:
        observer = observe(s.raft, LeaderObservation)
        s.s2.sends(append_request(2, leader="s2"))
        s.s2.sends(append_request(2, leader="s2"))
        s.s3.sends(append_request(3, leader="s3"))

        assert seen(observer, 2) == [LeaderObservation("s2", "s2"), LeaderObservation("s3", "s3")]


def test_loss_of_silent_leader_is_observed():
    with scripted_cluster(votes=False) as s:
        observer = observe(s.raft, LeaderObservation)
        s.s2.sends(append_request(2, leader="s2"))

        shorten_timers(s.raft)
        assert seen(observer, 2) == [LeaderObservation("s2", "s2"), LeaderObservation(None, None)]


def test_vote_in_later_term_clears_known_leader():
    # The long timeouts rule out an election, so only the vote can cause the observation.
    with scripted_cluster(heartbeat_timeout=600.0, election_timeout=600.0, leader_lease_timeout=600.0) as s:
        observer = observe(s.raft, LeaderObservation)
        s.s2.sends(append_request(2, leader="s2"))
        s.s3.sends(vote_request(3, last=(9, 2), candidate="s3", transfer=True))

        assert seen(observer, 2) == [LeaderObservation("s2", "s2"), LeaderObservation(None, None)]


def test_leader_step_down_is_observed():
    with scripted_cluster() as s:
        s.become_leader()
        observer = observe(s.raft, LeaderObservation)
        s.s3.sends(vote_request(s.raft.term + 1, last=(99, 99), candidate="s3", transfer=True))

        assert seen(observer, 1) == [LeaderObservation(None, None)]


def test_leader_reports_start_and_end_of_replication_to_peers():
    with scripted_cluster(catch_up_rounds=0) as s:
        observer = observe(s.raft, PeerObservation)
        s.become_leader()
        assert seen(observer, 2) == [PeerObservation(Server("s2", "s2")), PeerObservation(Server("s3", "s3"))]

        s.raft.add_nonvoter("n4", s.join("n4")).result(WAIT_TIMEOUT)
        s.raft.remove_server("n4").result(WAIT_TIMEOUT)

        new = Server("n4", "n4", Suffrage.NONVOTER)
        assert seen(observer, 2) == [PeerObservation(new), PeerObservation(new, removed=True)]


def test_every_vote_request_is_observed_regardless_of_outcome():
    with scripted_cluster() as s:
        observer = observe(s.raft, RequestVoteRequest, RequestPreVoteRequest)
        requests = [
            vote_request(2, last=(1, 1)),
            pre_vote_request(3, last=(1, 1), candidate="s3"),
            vote_request(9, last=(99, 9), candidate="s9"),  # from a non-member
            vote_request(1, last=(1, 1), candidate="s3"),  # with a stale term
        ]
        for request in requests:
            s.s2.sends(request)

        assert seen(observer, 4) == requests


def test_failed_and_resumed_heartbeats_are_observed():
    with scripted_cluster(heartbeat_timeout=2.0, election_timeout=30.0, leader_lease_timeout=2.0) as s:
        failed = observe(s.raft, FailedHeartbeatObservation)
        resumed = observe(s.raft, ResumedHeartbeatObservation)
        s.become_leader()
        s.s3.mute = True

        first = failed.get(WAIT_TIMEOUT)
        assert first.peer_id == "s3"
        assert first.last_contact > 0
        s.s3.mute = False

        assert resumed.get(WAIT_TIMEOUT) == ResumedHeartbeatObservation("s3")
        s.raft.apply(b"x").result(WAIT_TIMEOUT)


def test_full_observer_drops_and_counts_newest_observations():
    with scripted_cluster() as s:
        observer = observe(s.raft, RequestVoteRequest, capacity=2)
        later = observe(s.raft, RequestVoteRequest)
        requests = [vote_request(1, last=(0, 0), candidate=f"s{n}") for n in range(2, 7)]
        for request in requests:
            s.s2.sends(request)
        assert seen(later, 5) == requests

        assert (observer.observed_total, observer.dropped_total) == (2, 3)
        assert seen(observer, 2) == requests[:2]


def test_blocked_filter_blocks_only_observer_thread():
    gate = threading.Event()
    with scripted_cluster() as s:
        s.raft.register_observer(Observer(lambda seen: gate.wait(WAIT_TIMEOUT)))
        s.become_leader()
        assert s.raft.apply(b"a").result(WAIT_TIMEOUT) == b"A"
        gate.set()


@pytest.mark.parametrize("fails", [lambda seen: 1 / 0, sys.exit])
def test_exception_in_filter_does_not_affect_other_observers(caplog, fails):
    with scripted_cluster() as s:
        s.raft.register_observer(Observer(fails))
        good = observe(s.raft, LeaderObservation)
        s.s2.sends(append_request(2, leader="s2"))

        assert good.get(WAIT_TIMEOUT) == LeaderObservation("s2", "s2")
    assert "an observer's filter raised an exception" in caplog.text


def test_observer_sees_only_events_while_registered():
    with scripted_cluster() as s:
        s.s2.sends(append_request(2, leader="s2"))
        observer = observe(s.raft, LeaderObservation)
        s.raft.register_observer(observer)  # registering is idempotent
        s.s3.sends(append_request(3, leader="s3"))
        assert observer.get(WAIT_TIMEOUT) == LeaderObservation("s3", "s3")

        s.raft.deregister_observer(observer)
        s.raft.deregister_observer(observer)
        s.s2.sends(append_request(4, leader="s2"))

        assert list(observer) == []
        with pytest.raises(RaftError, match="no longer registered"):
            observer.get(0)
        s.raft.register_observer(observer)
        s.s3.sends(append_request(5, leader="s3"))
        assert observer.get(WAIT_TIMEOUT) == LeaderObservation("s3", "s3")


def test_invalid_observer_usage_is_rejected():
    with scripted_cluster() as s, pytest.raises(ConfigError, match=r"must be a pyraft\.Observer"):
        s.raft.register_observer(lambda seen: None)
    for capacity in (0, -1, "1", True):
        with pytest.raises(ConfigError, match="must be an integer of at least 1"):
            Observer(capacity=capacity)
    with pytest.raises(RaftError, match=r"pass it to Raft.register_observer\(\) first"):
        Observer().get(0)
    with scripted_cluster() as s:
        observer = observe(s.raft, LeaderObservation)
        with pytest.raises(TimeoutError, match="no observation arrived within 0 s"):
            observer.get(0)


def test_shutdown_wakes_thread_waiting_for_observation():
    with scripted_cluster() as s:
        observer = observe(s.raft, PeerObservation)
        got = []
        thread = threading.Thread(target=lambda: got.extend(observer))
        thread.start()

        s.raft.shutdown().result(WAIT_TIMEOUT)

        thread.join(WAIT_TIMEOUT)
        assert not thread.is_alive()
        assert got == []
        late = observe(s.raft, PeerObservation)
        assert list(late) == []


def test_observer_of_two_servers_ends_with_the_last_one():
    with scripted_cluster() as one, scripted_cluster() as other, scripted_cluster() as unrelated:
        observer = observe(one.raft, LeaderObservation)
        other.raft.register_observer(observer)

        unrelated.raft.deregister_observer(observer)
        with pytest.raises(TimeoutError):
            observer.get(0)
        one.raft.shutdown().result(WAIT_TIMEOUT)
        with pytest.raises(TimeoutError):
            observer.get(0)
        other.s2.sends(append_request(2, leader="s2"))

        assert observer.get(WAIT_TIMEOUT) == LeaderObservation("s2", "s2")
        other.raft.deregister_observer(observer)
        assert list(observer) == []


def test_get_keeps_waiting_if_another_thread_takes_observation():
    class Contended(deque):
        def popleft(self):
            self.clear()  # simulate another thread taking it after the emptiness check
            return super().popleft()

    with scripted_cluster() as s:
        observer = observe(s.raft, LeaderObservation)
        observer._waiting = Contended(["seen"])

        with pytest.raises(TimeoutError):
            observer.get(0)


@pytest.mark.parametrize("subscribe", [lambda raft: observe(raft, RaftState), Raft.leadership_changes])
def test_iterating_on_asyncio_loop_raises_instead_of_ending(subscribe):
    async def main(subscription):
        for _ in subscription:
            pass

    with scripted_cluster() as s, pytest.raises(WouldDeadlockError):
        asyncio.run(main(subscribe(s.raft)))


# -- leadership changes (LeaderCh in hashicorp/raft) --


def test_only_latest_leadership_change_is_delivered():
    with scripted_cluster() as s:
        changes = s.raft.leadership_changes()
        s.become_leader()
        assert changes.get(WAIT_TIMEOUT) is True
        s.s3.sends(append_request(s.raft.term + 1, leader="s3"))
        s.become_leader()

        assert changes.get(WAIT_TIMEOUT) is True  # lost and regained
        with pytest.raises(TimeoutError, match="did not change within 0 s"):
            changes.get(0)
        s.raft.shutdown().result(WAIT_TIMEOUT)
        assert changes.get(WAIT_TIMEOUT) is False
        with pytest.raises(RaftError, match="has stopped"):
            changes.get(WAIT_TIMEOUT)


def test_leadership_subscriptions_are_independent():
    with scripted_cluster() as s:
        one, other = s.raft.leadership_changes(), s.raft.leadership_changes()
        s.become_leader()

        assert one.get(WAIT_TIMEOUT) is True
        assert other.get(WAIT_TIMEOUT) is True
        late = s.raft.leadership_changes()
        with pytest.raises(TimeoutError):
            late.get(0)


# -- stats and status --------------------------------------------------------------------------

HASHICORP_KEYS = {
    "state",
    "term",
    "last_log_index",
    "last_log_term",
    "commit_index",
    "applied_index",
    "fsm_pending",
    "last_snapshot_index",
    "last_snapshot_term",
    "protocol_version",
    "protocol_version_min",
    "protocol_version_max",
    "snapshot_version_min",
    "snapshot_version_max",
    "latest_configuration",
    "latest_configuration_index",
    "num_peers",
    "last_contact",
}


def test_stats_has_exactly_hashicorp_keys_and_string_values():
    with scripted_cluster() as s:
        for role in ("follower", "leader"):
            stats = s.raft.stats()
            assert set(stats) == HASHICORP_KEYS, role
            assert all(isinstance(value, str) for value in stats.values()), role
            if role == "follower":
                assert (stats["state"], stats["last_contact"], stats["num_peers"]) == (
                    "Follower",
                    "never",
                    "2",
                )
                s.become_leader()
        assert (stats["state"], stats["last_contact"]) == ("Leader", "0")
        assert (stats["protocol_version_min"], stats["protocol_version_max"]) == ("2", "3")


def test_stats_values_match_server_state():
    with scripted_cluster() as s:
        s.become_leader()
        index = 0
        for _ in range(5):
            future = s.raft.apply(b"x")
            future.result(WAIT_TIMEOUT)
            index = future.index
        s.raft.barrier().result(WAIT_TIMEOUT)
        stats = s.raft.stats()

        assert stats["last_log_index"] == stats["commit_index"] == stats["applied_index"] == str(index + 1)
        assert stats["term"] == stats["last_log_term"] == str(s.raft.term)
        assert (stats["fsm_pending"], stats["last_snapshot_index"]) == ("0", "0")
        assert stats["latest_configuration"] == "[{VOTER s1 s1} {VOTER s2 s2} {VOTER s3 s3}]"
        assert stats["latest_configuration_index"] == "1"


def test_nonvoter_stats_report_no_peers_and_last_contact():
    with scripted_cluster() as s:
        only_others = Configuration((Server("s1", "s1", Suffrage.NONVOTER), *voters("s2", "s3").servers))
        entry = Log(2, 2, LogType.CONFIGURATION, encode_configuration(only_others))
        s.s2.sends(append_request(2, prev=(1, 1), logs=[entry]))

        stats = s.raft.stats()
        assert stats["num_peers"] == "0"
        assert stats["last_contact"].endswith("s")
        assert 0 <= float(stats["last_contact"][:-1]) < WAIT_TIMEOUT


def test_status_reports_typed_server_and_peer_state():
    with scripted_cluster() as s:
        s.become_leader()
        s.raft.apply(b"x").result(WAIT_TIMEOUT)
        s.raft.barrier().result(WAIT_TIMEOUT)
        eventually(lambda: s.s2.matched == s.s3.matched == s.raft.last_index, "both followers have the entry")
        eventually(lambda: all(p.match == s.raft.last_index for p in s.raft.status().peers.values()), "known")

        def idle_status():
            status = s.raft.status()  # The commit index follows in a request of its own.
            return None if any(peer.in_flight for peer in status.peers.values()) else status

        status = eventually(idle_status, "no request is in flight")
        assert (status.id, status.address, status.state) == ("s1", "s1", RaftState.LEADER)
        assert (status.leader_id, status.leader_address, status.last_contact) == ("s1", "s1", 0.0)
        assert status.last_index == status.commit_index == status.applied_index == s.raft.last_index
        assert (status.first_index, status.last_term, status.term) == (1, s.raft.term, s.raft.term)
        assert (status.snapshot_index, status.snapshot_term) == (0, 0)
        assert status.configuration == voters("s1", "s2", "s3")
        assert status.configuration_index == 1
        assert (status.proposals_waiting, status.proposals_waiting_bytes) == (0, 0)
        assert (status.uncommitted_entries, status.unapplied_entries) == (0, 0)
        assert status.failure is None
        for peer in status.peers.values():
            assert (peer.suffrage, peer.state) == (Suffrage.VOTER, PeerState.REPLICATE)
            assert (peer.next, peer.in_flight) == (status.last_index + 1, 0)


def test_status_reads_configuration_and_its_index_atomically(monkeypatch):
    """Otherwise ``pyraft members`` would report a concurrently truncated removal as committed."""
    with scripted_cluster() as s:
        state, before = s.raft._state, s.raft._state.configurations
        removed = Configurations(voters("s1", "s2"), 7, before.latest, before.latest_index)
        reads = iter([removed])

        class TruncatedState:
            def __getattr__(self, name):
                return next(reads, before) if name == "configurations" else getattr(state, name)

        with monkeypatch.context() as patch:
            patch.setattr(s.raft, "_state", TruncatedState())
            status = s.raft.status()

        assert (status.configuration, status.configuration_index) == (voters("s1", "s2"), 7)


def test_status_counts_uncommitted_and_in_flight_entries():
    with scripted_cluster() as s:
        s.become_leader()
        s.raft.apply(b"x").result(WAIT_TIMEOUT)
        s.s2.holds_appends = s.s3.holds_appends = True
        for n in range(3):
            s.raft.apply(b"%d" % n)

        eventually(lambda: s.raft.status().uncommitted_entries == 3, "three entries are uncommitted")
        eventually(lambda: s.raft.status().peers["s2"].in_flight >= 1, "entries are in flight")
        s.s2.let_go()
        eventually(lambda: s.raft.status().uncommitted_entries == 0, "committed")
