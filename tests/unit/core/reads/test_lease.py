"""Tests for lease reads. Every check on the caller's thread, and every way to lose the lease, has a case."""

import io
import itertools
from math import inf
from types import SimpleNamespace

import pytest

from pyraft import Config, Configuration, Suffrage
from pyraft.configuration import Server
from pyraft.core.apply.staged_restore import StagedRestore
from pyraft.core.reads.lease import has_lease, leads_by_lease, lease_read_index
from pyraft.core.replication.heartbeat import Heartbeat
from pyraft.core.rpc_handlers import on_request_vote
from pyraft.core.rules.membership import Change, Configurations
from pyraft.core.rules.read_lease import lease_seconds, read_lease_expiry
from pyraft.core.state.events import RestoreRequested
from pyraft.core.state.lease_grant import LeaseGrant
from pyraft.errors import TransportError
from pyraft.futures import RaftFuture
from pyraft.messages import ASKS_FOR_LEASE, GIVES_LEASE_BACK, AppendEntriesResponse, RpcHeader
from pyraft.snapshots.base import SnapshotMeta
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.leader_steps import SteppedLeader
from tests.support.nodes import S1_TO_S3, S1_TO_S5, scripted_cluster, vote_request, voters

CONFIG = Config(local_id="s1", lease_reads=True)
BACKUP = SnapshotMeta("a backup", 1, 1, S1_TO_S3, 1, 0)


# -- the rule --


def in_force(members: Configuration, index: int = 1, committed: int = 1) -> Configurations:
    return Configurations(members, index, members, committed)


@pytest.mark.parametrize(
    ("members", "promises", "ends"),
    [
        (S1_TO_S3, {"s2": 5.0}, 5.0),
        (S1_TO_S3, {"s2": 5.0, "s3": 7.0}, 7.0),
        (S1_TO_S3, {}, -inf),
        (S1_TO_S5, {"s2": 5.0, "s3": 7.0, "s4": 6.0}, 6.0),
        (S1_TO_S5, {"s2": 5.0}, -inf),
        (voters("s1"), {}, inf),
        (voters("s2", "s3"), {"s2": 5.0, "s3": 7.0}, -inf),
    ],
    ids=["one of two", "both", "none", "a majority of five", "too few", "alone", "leader is not a voter"],
)
def test_lease_lasts_as_long_as_grants_from_quorum(members, promises, ends):
    assert read_lease_expiry(in_force(members), "s1", promises) == ends


def test_grants_from_nonvoters_do_not_count():
    nonvoters = [Server(id, id, Suffrage.NONVOTER) for id in ("s4", "s5")]
    members = Configuration((*S1_TO_S3.servers, *nonvoters))

    assert read_lease_expiry(in_force(members), "s1", {"s4": 5.0, "s5": 5.0}) == -inf


def test_no_lease_during_uncommitted_membership_change():
    assert read_lease_expiry(in_force(S1_TO_S3, index=9, committed=1), "s1", {"s2": 5.0, "s3": 5.0}) == -inf


def test_lease_is_shortened_for_clock_drift():
    steered = 0.9 / 1.1  # slowest possible leader clock, fastest possible voter clock
    assert lease_seconds(1.0, limit=inf) <= steered
    assert lease_seconds(1.0, limit=0.5) == 0.5


# -- the leader --


class Leading(SteppedLeader):
    """A leader with lease reads enabled and a fresh grant from every peer."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.node.config = self.leader._leadership.config = CONFIG
        self.node.lease_grant = LeaseGrant(self.node.runtime, self.node.state)
        self.node.fsm.applied.index = self.last
        self.promise()

    @property
    def sessions(self):
        return self.leader._leadership.peers

    def promise(self, *ids, seconds=0.5):
        for id in ids or self.sessions:
            self.sessions[id].lease_granted_until = self.node.runtime.now() + seconds

    @property
    def index(self):
        return lease_read_index(self.node)


@pytest.fixture
def leading():
    leading = Leading()
    assert leading.index == leading.commit_index
    assert leads_by_lease(leading.node)
    return leading


def test_lease_expires_with_its_grants(leading):
    leading.node.runtime.at += 0.49
    assert leading.index is not None
    leading.node.runtime.at += 0.01

    assert leading.index is None and not leads_by_lease(leading.node)
    leading.promise("s2")
    assert leading.index is not None


def test_no_lease_when_lease_reads_are_disabled(leading):
    leading.node.config = Config(local_id="s1")

    assert leading.index is None and not leads_by_lease(leading.node)


def test_a_new_leader_does_not_read_before_an_entry_of_its_term_is_committed():
    new = Leading(is_new=True)
    assert new.index is None

    new.commit()
    new.node.fsm.applied.index = new.last

    assert new.index == new.last


class Interleaved:
    """A proxy for ``target`` that calls ``turn`` before each attribute read, simulating the main thread."""

    def __init__(self, target, turn):
        self.__dict__.update(_target=target, _turn=turn)

    def __getattr__(self, name):
        self._turn()
        found = getattr(self._target, name)
        return Interleaved(found, self._turn) if name in ("leadership", "fsm") else found


@pytest.mark.parametrize("is_applied", [False, True])
def test_first_commit_racing_with_read_never_yields_stale_index(is_applied):
    """A new leader's initial commit index may be behind writes that its predecessor acknowledged."""
    answers = []
    for moment in range(1, 30):
        new, reads = Leading(is_new=True), itertools.count(1)
        assert leads_by_lease(new.node)

        def turn(new=new, reads=reads, moment=moment):
            if next(reads) == moment:
                new.node.fsm.applied.index = new.last if is_applied else new.commit_index
                new.commit()

        answers.append(lease_read_index(Interleaved(new.node, turn)))
        assert next(reads) < 29, "the loop must cover every attribute read"

    assert set(answers) == ({None, new.last} if is_applied else {None})


def test_no_lease_read_while_fsm_lags_commit_index(leading):
    leading.apply(b"a")
    leading.commit()
    assert leading.index is None

    leading.node.fsm.applied.index = leading.last

    assert leading.index == leading.last


def stage_restore(leading):
    trial = StagedRestore(
        leading.node.runtime, BACKUP, SimpleNamespace(read_back=io.BytesIO), lambda error: None
    )
    leading.node.fsm.stage(trial)
    return trial


def finish_restore(leading, trial):
    trial.keep()
    leading.node.fsm.snapshots.run_staged_restore(trial)
    leading.node.fsm.applied.index = leading.last


def test_no_lease_read_during_staged_restore_or_rollback(leading):
    leading.leader._restore.start(
        RestoreRequested(lambda answer: None, BACKUP, RaftFuture(leading.node.runtime), None)
    )
    assert leading.index is None

    trial = stage_restore(leading)
    leading.leader._restore.finish()  # timed out, but the FSM still holds the staged state
    assert leading.index is None
    assert leads_by_lease(leading.node)

    finish_restore(leading, trial)
    assert leading.index is not None


def test_ending_one_staged_restore_does_not_end_the_next(leading):
    """The snapshot thread may submit the next restore before the FSM thread has finished the first."""
    first, second = stage_restore(leading), stage_restore(leading)

    finish_restore(leading, first)
    assert leading.index is None

    finish_restore(leading, second)
    assert leading.index is not None


def test_lease_resumes_after_membership_change_commits(leading):
    leading.change(Change.REMOVE_SERVER, "s3")
    assert leading.index is None

    leading.hold("s2")
    leading.node.fsm.applied.index = leading.last
    assert leading.index == leading.last  # s2 has granted a lease

    leading.promise("s2", seconds=-1)
    leading.node.runtime.at += 0.5
    assert leading.index is None


@pytest.mark.parametrize("kind", [Change.REMOVE_SERVER, Change.DEMOTE_VOTER])
def test_leader_that_removes_or_demotes_itself_has_no_lease(leading, kind):
    leading.change(kind, "s1")
    assert not leads_by_lease(leading.node)

    leading.commit()
    leading.promise()

    assert not has_lease(leading.node, leading.leader._leadership)


def test_paused_reader_rechecks_configuration(leading):
    """The membership may change, even twice, after the clock is read, so the grants may no longer be a
    quorum.
    """
    clock = leading.node.runtime.through_sleep

    def slow_clock():
        now = clock()
        leading.node.runtime.through_sleep = clock
        configurations = leading.node.state.configurations
        sessions = leading.leader._leadership.peers

        class Late(dict):
            def items(self):
                leading.node.state.configurations = in_force(S1_TO_S5)
                return sessions.items()

        leading.leader._leadership.lease = (None, -inf)
        leading.leader._leadership.peers = Late(sessions)
        assert configurations is not None
        return now

    leading.node.runtime.through_sleep = slow_clock

    assert leading.index is None


def test_leader_has_no_lease_after_stepping_down(leading):
    leadership = leading.leader._leadership
    leading.leader._stop()

    assert leading.index is None
    assert not has_lease(leading.node, leadership)


# -- transfers --


def test_lease_ends_permanently_before_timeout_now_is_sent(leading):
    told = []
    leading.node.spawn = lambda name, run: told.append((name, leads_by_lease(leading.node)))

    leading.transfer("s2")
    assert told == [("transfer-s2", False)]

    leading.node.runtime.at += 3.0  # the transfer timed out, but s2 may still receive TimeoutNow
    leading.leader._on_timer()
    leading.promise()
    assert not leads_by_lease(leading.node)


def test_leader_denies_transfer_vote_until_it_starts_a_transfer(leading):
    """Go servers accept TimeoutNow from any sender, so the transfer flag alone must not win a vote."""
    request = vote_request(9, last=(99, 9), candidate="s2", transfer=True)
    assert not on_request_vote(leading.node, request).granted
    assert leading.node.state.hard_state.term == 1

    leading.transfer("s2")

    assert on_request_vote(leading.node, request).granted


# -- heartbeats --


class Voter:
    """A fake transport to one peer. ``grant_ms`` is the grant in milliseconds, or an error to raise."""

    def __init__(self, runtime):
        self.runtime = runtime
        self.grant_ms = 1000
        self.asked = []

    def call(self, peer, request, timeout):
        self.asked.append(request.lease)
        self.runtime.at += 0.2
        if isinstance(self.grant_ms, Exception):
            raise self.grant_ms
        return AppendEntriesResponse(RpcHeader("s2", "s2"), 1, 1, True, promised_ms=self.grant_ms)


@pytest.fixture
def beating(leading):
    """Return the leader, the voter and a function that sends one heartbeat."""
    leading.promise(seconds=-1)
    leading.leader._leadership.lease = (None, -inf)
    voter = Voter(leading.node.runtime)
    heartbeat = Heartbeat(
        runtime=leading.node.runtime,
        header=leading.node.header,
        transport=voter,
        replication=leading.sessions["s2"],
        to_main=lambda event: None,
        on_reachable=lambda: None,
        observe=lambda observation: None,
    )
    return leading, voter, heartbeat._beat


def test_grant_is_measured_from_when_request_was_sent(beating):
    leading, voter, beat = beating
    asked_at = leading.node.runtime.now()

    beat()

    assert voter.asked == [ASKS_FOR_LEASE]
    assert leading.sessions["s2"].lease_granted_until == asked_at + CONFIG.leader_lease_timeout


def test_voter_with_shorter_timeout_gives_shorter_grant(beating):
    leading, voter, beat = beating
    asked_at, voter.grant_ms = leading.node.runtime.now(), 100

    beat()

    assert leading.sessions["s2"].lease_granted_until == pytest.approx(asked_at + 0.08)


@pytest.mark.parametrize(
    "grant_ms", [0, TransportError("gone")], ids=["an older version, or Go", "unreachable"]
)
def test_peer_without_grant_does_not_count(beating, grant_ms):
    leading, voter, beat = beating
    voter.grant_ms = grant_ms

    beat()

    assert not leads_by_lease(leading.node)


def test_lease_expires_while_machine_is_suspended(beating):
    leading, _, beat = beating
    beat()
    assert leads_by_lease(leading.node)
    runtime = leading.node.runtime

    runtime.through_sleep = lambda: runtime.at + 10.0  # the monotonic clock does not advance

    assert not leads_by_lease(leading.node)


def test_heartbeats_release_grants_after_transfer_starts(beating):
    leading, voter, beat = beating
    leading.transfer("s3")

    beat()

    assert voter.asked == [GIVES_LEASE_BACK]
    assert leading.sessions["s2"].is_released


def test_transfer_among_five_voters_waits_for_third_release():
    leading = Leading(S1_TO_S5)
    leading.transfer("s2")
    assert "transfer-s2" not in leading.spawned

    leading.sessions["s4"].is_released = True
    leading.leader._transfers.advance()

    assert "transfer-s2" in leading.spawned


# -- on a running server --


def test_lease_reads_complete_immediately_on_callers_thread():
    with scripted_cluster(lease_reads=True) as s:
        s.become_leader()
        for peer in s.peers.values():
            peer.promises = 5000
        s.raft.apply(b"a").result(WAIT_TIMEOUT)
        eventually(lambda: s.raft.read_index().done(), "a quorum has granted a lease")

        assert s.raft.read_index().result(0) == s.raft.commit_index
        assert s.raft.verify_leader().done()
        assert s.raft.read(lambda fsm: len(fsm.applied)).result(WAIT_TIMEOUT) == 1


def test_status_reports_peer_that_grants_no_lease():
    with scripted_cluster(lease_reads=True, heartbeat_timeout=0.05, leader_lease_timeout=0.05) as s:
        s.raft.wait_for_leader(WAIT_TIMEOUT)

        eventually(lambda: "s2 does not grant read leases" in str(s.raft.status().problems))
        s.s2.promises = 50
        eventually(lambda: "s2 does not grant read leases" not in str(s.raft.status().problems))
