"""Reads that ask nobody, and everything that ends a lease: each look of the caller's thread has a case here."""

from __future__ import annotations

import io
import itertools
from math import inf
from types import SimpleNamespace

import pytest

from pyraft import Config, Configuration, Suffrage
from pyraft.configuration import Server
from pyraft.core.apply.staged_restore import Trial
from pyraft.core.read_lease import has_lease, index_by_lease, leads_by_lease
from pyraft.core.replication.heartbeat import Heartbeat
from pyraft.core.rpc_handlers import on_request_vote
from pyraft.core.rules.membership import Change, Configurations
from pyraft.core.rules.read_lease import lease_ends, lease_seconds
from pyraft.core.state.events import RestoreAsked
from pyraft.core.state.lease_grant import Promise
from pyraft.errors import TransportError
from pyraft.futures import RaftFuture
from pyraft.messages import ASKS_FOR_LEASE, GIVES_LEASE_BACK, AppendEntriesResponse, RpcHeader
from pyraft.snapshots.base import SnapshotMeta
from tests.support.leader_steps import Steps
from tests.support.nodes import PATIENCE, S1_TO_S3, S1_TO_S5, eventually, stage, vote_request, voters

CONFIG = Config(local_id="s1", lease_reads=True)
BACKUP = SnapshotMeta("a backup", 1, 1, S1_TO_S3, 1, 0)


# -- the rule ----------------------------------------------------------------------------------------------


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
    ids=["one of two", "both", "none", "a majority of five", "too few", "alone", "it has no vote itself"],
)
def test_a_lease_lasts_as_long_as_the_promises_of_a_majority(members, promises, ends):
    assert lease_ends(in_force(members), "s1", promises) == ends


def test_servers_without_a_vote_promise_nothing_that_counts():
    nonvoters = [Server(id, id, Suffrage.NONVOTER) for id in ("s4", "s5")]
    members = Configuration((*S1_TO_S3.servers, *nonvoters))

    assert lease_ends(in_force(members), "s1", {"s4": 5.0, "s5": 5.0}) == -inf


def test_while_a_change_of_members_is_not_committed_there_is_no_lease():
    assert lease_ends(in_force(S1_TO_S3, index=9, committed=1), "s1", {"s2": 5.0, "s3": 5.0}) == -inf


def test_less_counts_than_was_promised_for_clocks_differ():
    steered = 0.9 / 1.1  # the leader's clock runs as slowly as it can, the voter's as fast
    assert lease_seconds(1.0, longest=inf) <= steered
    assert lease_seconds(1.0, longest=0.5) == 0.5


# -- the leader -------------------------------------------------------------------------------------------------


class Leading(Steps):
    """A leader that uses leases; everybody has promised it a second just now."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.node.config = self.leader._leadership.config = CONFIG
        self.node.promise = Promise(self.node.runtime, self.node.state)
        self.node.fsm.applied_index = self.last
        self.promise()

    @property
    def sessions(self):
        return self.leader._leadership.sessions

    def promise(self, *ids, seconds=0.5):
        for id in ids or self.sessions:
            self.sessions[id].promised_until = self.node.runtime.now() + seconds

    @property
    def index(self):
        return index_by_lease(self.node)


@pytest.fixture
def leading():
    leading = Leading()
    assert leading.index == leading.commit_index
    assert leads_by_lease(leading.node)
    return leading


def test_the_lease_ends_with_the_promises(leading):
    leading.node.runtime.at += 0.49
    assert leading.index is not None
    leading.node.runtime.at += 0.01

    assert leading.index is None and not leads_by_lease(leading.node)
    leading.promise("s2")
    assert leading.index is not None


def test_where_the_setting_is_off_there_is_none(leading):
    leading.node.config = Config(local_id="s1")

    assert leading.index is None and not leads_by_lease(leading.node)


def test_a_new_leader_does_not_read_before_an_entry_of_its_term_is_committed():
    new = Leading(is_new=True)
    assert new.index is None

    new.commit()
    new.node.fsm.applied_index = new.last

    assert new.index == new.last


class Overtaken:
    """Stands for ``target``; before each look at it the main thread has its ``turn``."""

    def __init__(self, target, turn):
        self.__dict__.update(_target=target, _turn=turn)

    def __getattr__(self, name):
        self._turn()
        found = getattr(self._target, name)
        return Overtaken(found, self._turn) if name in ("leadership", "fsm") else found


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_first_commit_between_any_two_looks_gives_no_index_from_before_it(is_applied):
    """The index that a new leader begins with may lack what its predecessor has acknowledged."""
    answers = []
    for moment in range(1, 30):
        new, looks = Leading(is_new=True), itertools.count(1)
        assert leads_by_lease(new.node)

        def turn(new=new, looks=looks, moment=moment):
            if next(looks) == moment:
                new.node.fsm.applied_index = new.last if is_applied else new.commit_index
                new.commit()

        answers.append(index_by_lease(Overtaken(new.node, turn)))
        assert next(looks) < 29, "there are moments left to try"

    assert set(answers) == ({None, new.last} if is_applied else {None})


def test_a_state_machine_that_is_behind_is_waited_for(leading):
    leading.apply(b"a")
    leading.commit()
    assert leading.index is None

    leading.node.fsm.applied_index = leading.last

    assert leading.index == leading.last


def begin_trial(leading):
    trial = Trial(leading.node.runtime, BACKUP, SimpleNamespace(read_back=io.BytesIO), lambda error: None)
    leading.node.fsm.try_out(trial)
    return trial


def end_trial(leading, trial):
    trial.keep()
    leading.node.fsm._try_out(trial)
    leading.node.fsm.applied_index = leading.last


def test_nobody_reads_what_a_restore_tries_nor_before_the_old_state_is_back(leading):
    leading.leader._restore.ask(
        RestoreAsked(lambda answer: None, BACKUP, RaftFuture(leading.node.runtime), None)
    )
    assert leading.index is None

    trial = begin_trial(leading)
    leading.leader._restore.end()  # it took too long, and the state machine still has the other state
    assert leading.index is None
    assert leads_by_lease(leading.node)

    end_trial(leading, trial)
    assert leading.index is not None


def test_the_end_of_one_trial_is_not_that_of_the_next(leading):
    """The snap thread may hand over the next one before the state machine's thread has left the first."""
    first, second = begin_trial(leading), begin_trial(leading)

    end_trial(leading, first)
    assert leading.index is None

    end_trial(leading, second)
    assert leading.index is not None


def test_it_holds_again_once_a_change_of_members_is_committed(leading):
    leading.change(Change.REMOVE_SERVER, "s3")
    assert leading.index is None

    leading.hold("s2")
    leading.node.fsm.applied_index = leading.last
    assert leading.index == leading.last  # s2 has promised

    leading.promise("s2", seconds=-1)
    leading.node.runtime.at += 0.5
    assert leading.index is None


@pytest.mark.parametrize("kind", [Change.REMOVE_SERVER, Change.DEMOTE_VOTER])
def test_a_leader_that_gives_its_own_vote_back_has_no_lease_any_more(leading, kind):
    leading.change(kind, "s1")
    assert not leads_by_lease(leading.node)

    leading.commit()
    leading.promise()

    assert not has_lease(leading.node, leading.leader._leadership)


def test_a_thread_that_stood_still_looks_again_at_who_votes(leading):
    """It read the clock, and then the members changed, twice perhaps: the promises may be of too few."""
    clock = leading.node.runtime.through_sleep

    def slow_clock():
        now = clock()
        leading.node.runtime.through_sleep = clock
        configurations = leading.node.state.configurations
        sessions = leading.leader._leadership.sessions

        class Late(dict):
            def items(self):
                leading.node.state.configurations = in_force(S1_TO_S5)
                return sessions.items()

        leading.leader._leadership.lease = (None, -inf)
        leading.leader._leadership.sessions = Late(sessions)
        assert configurations is not None
        return now

    leading.node.runtime.through_sleep = slow_clock

    assert leading.index is None


def test_a_leader_that_was_deposed_has_none(leading):
    leadership = leading.leader._leadership
    leading.leader._end()

    assert leading.index is None
    assert not has_lease(leading.node, leadership)


# -- transfers ----------------------------------------------------------------------------------------------------


def test_the_lease_ends_before_anybody_is_told_to_stand_and_for_good(leading):
    told = []
    leading.node.spawn = lambda name, run: told.append((name, leads_by_lease(leading.node)))

    leading.transfer("s2")
    assert told == [("transfer-s2", False)]

    leading.node.runtime.at += 3.0  # it was given up, but s2 may hear of it still
    leading.leader._on_timer()
    leading.promise()
    assert not leads_by_lease(leading.node)


def test_a_leader_keeps_the_promise_too_until_it_hands_over(leading):
    """A server that somebody else told to stand, as Go servers believe anybody, gets no vote."""
    request = vote_request(9, last=(99, 9), candidate="s2", transfer=True)
    assert not on_request_vote(leading.node, request).granted
    assert leading.node.state.ballot.term == 1

    leading.transfer("s2")

    assert on_request_vote(leading.node, request).granted


# -- what heartbeats say ---------------------------------------------------------------------------------------------


class Voter:
    """A peer at the end of a transport.  ``says``: milliseconds that it promises, or an error."""

    def __init__(self, runtime):
        self.runtime = runtime
        self.says = 1000
        self.asked = []

    def call(self, peer, request, timeout):
        self.asked.append(request.lease)
        self.runtime.at += 0.2
        if isinstance(self.says, Exception):
            raise self.says
        return AppendEntriesResponse(RpcHeader("s2", "s2"), 1, 1, True, promised_ms=self.says)


@pytest.fixture
def beating(leading):
    """(leader, voter, what sends one heartbeat)"""
    leading.promise(seconds=-1)
    leading.leader._leadership.lease = (None, -inf)
    voter = Voter(leading.node.runtime)
    heartbeat = Heartbeat(
        runtime=leading.node.runtime,
        header=leading.node.header,
        transport=voter,
        session=leading.sessions["s2"],
        to_main=lambda event: None,
        on_reachable=lambda: None,
        observe=lambda observation: None,
    )
    return leading, voter, heartbeat._beat


def test_a_promise_counts_from_when_it_was_asked_for(beating):
    leading, voter, beat = beating
    asked_at = leading.node.runtime.now()

    beat()

    assert voter.asked == [ASKS_FOR_LEASE]
    assert leading.sessions["s2"].promised_until == asked_at + CONFIG.leader_lease_timeout


def test_a_voter_with_a_shorter_timeout_promises_less(beating):
    leading, voter, beat = beating
    asked_at, voter.says = leading.node.runtime.now(), 100

    beat()

    assert leading.sessions["s2"].promised_until == pytest.approx(asked_at + 0.08)


@pytest.mark.parametrize("says", [0, TransportError("gone")], ids=["an older version, or Go", "unreachable"])
def test_who_promises_nothing_does_not_count(beating, says):
    leading, voter, beat = beating
    voter.says = says

    beat()

    assert not leads_by_lease(leading.node)


def test_time_in_which_the_machine_slept_counts(beating):
    leading, _, beat = beating
    beat()
    assert leads_by_lease(leading.node)
    runtime = leading.node.runtime

    runtime.through_sleep = lambda: runtime.at + 10.0  # and the other clock stood still

    assert not leads_by_lease(leading.node)


def test_after_a_transfer_began_promises_are_given_back(beating):
    leading, voter, beat = beating
    leading.transfer("s3")

    beat()

    assert voter.asked == [GIVES_LEASE_BACK]
    assert leading.sessions["s2"].is_released


def test_of_five_a_third_one_has_to_be_free_before_the_target_is_told():
    leading = Leading(S1_TO_S5)
    leading.transfer("s2")
    assert "transfer-s2" not in leading.spawned

    leading.sessions["s4"].is_released = True
    leading.leader._transfers.go_on()

    assert "transfer-s2" in leading.spawned


# -- with everything running ------------------------------------------------------------------------------------------


def test_reads_are_answered_at_once_on_the_callers_thread():
    with stage(lease_reads=True) as s:
        s.make_it_lead()
        for peer in s.peers.values():
            peer.promises = 5000
        s.raft.apply(b"a").result(PATIENCE)
        eventually(lambda: s.raft.read_index().done(), "a majority has promised")

        assert s.raft.read_index().result(0) == s.raft.commit_index
        assert s.raft.verify_leader().done()
        assert s.raft.read(lambda fsm: len(fsm.applied)).result(PATIENCE) == 1


def test_a_peer_that_promises_nothing_is_named():
    with stage(lease_reads=True, heartbeat_timeout=0.05, leader_lease_timeout=0.05) as s:
        s.make_it_lead()

        eventually(lambda: "s2 does not grant read leases" in str(s.raft.status().problems))
        s.s2.promises = 50
        eventually(lambda: "s2 does not grant read leases" not in str(s.raft.status().problems))
