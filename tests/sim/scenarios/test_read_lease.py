"""Stories in which a thread is held at the worst place while a leader reads by its lease.

Each is told twice: the library gets through it, and with the bug that it is about a read goes wrong.
"""

from __future__ import annotations

import io
import traceback

import pytest

from pyraft import Config, EnqueueTimeoutError
from pyraft.configuration import Configuration
from pyraft.core import rpc_handlers
from pyraft.core.apply.fsm_runner import FsmRunner
from pyraft.core.apply.staged_restore import Trial
from pyraft.core.state.lease_grant import Promise
from pyraft.snapshots import SnapshotMeta
from pyraft.testing import SimCluster, Violation
from pyraft.testing.faults.election import _ask_all, _has_begun
from pyraft.testing.faults.lease import _let_stand
from pyraft.testing.faults.targeted import _others, leads
from tests.support.compiled_core import replaces_a_part

pytestmark = replaces_a_part

QUICK = Config(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3, lease_reads=True)


@pytest.fixture
def cluster():
    with SimCluster(3, 1, config=QUICK) as cluster:
        cluster.leader()
        cluster.run(0.5)
        yield cluster


def hold_after_clock_read(cluster, server, function, seconds):
    """Hold the next thread that reads the clock in ``function``; the list gets when it goes on."""
    until = []

    def draw():
        if until or function not in [frame.name for frame in traceback.extract_stack()]:
            return 0.0
        until.append(cluster.now + seconds)
        return seconds

    server.clock.held_after_read = draw
    return until


def hold(cluster, server, thread):
    cluster.scheduler.hold(thread, lambda task: task.group is server.group and thread in task.name)


def stand_and_ask(cluster, voter, leader):
    """``voter`` stands; the leader, who is cut off, is asked as soon as the other has committed."""
    term, deadline = leader.raft.term, cluster.now + 0.1
    _let_stand(cluster, voter, "story")
    cluster.run_until(lambda: _has_begun(voter, term) or cluster.now >= deadline)
    assert leads(leader)
    _ask_all(cluster, leader, "story", 1)
    cluster.run(0.05)
    cluster.check()


def a_former_leader_gives_its_lease_back_late(cluster, monkeypatch):
    former = cluster.leader()
    term, (leader, voter) = former.raft.term, _others(cluster, former)
    until = hold_after_clock_read(cluster, voter, "answer_heartbeat", 0.6)
    former.raft.leadership_transfer(leader.id)
    cluster.run_until(lambda: _has_begun(leader, term))
    cluster.block(leader, former)  # so that its lease stands on the voter's promise alone
    cluster.run(until[0] - cluster.now - 0.005)
    cluster.partition([leader])
    cluster.run(0.01)

    stand_and_ask(cluster, voter, leader)


def give_back_whatever_the_term(cluster, monkeypatch):
    give_back = Promise.give_back
    monkeypatch.setattr(Promise, "give_back", lambda self, term: give_back(self, self._state.ballot.term))


def an_old_contact_is_noted_while_a_heartbeat_is_answered(cluster, monkeypatch):
    leader = cluster.leader()
    other, voter = _others(cluster, leader)
    cluster.block(leader, other)
    cluster.run(0.3)
    until = hold_after_clock_read(cluster, voter, "heard_leader", 0.2)
    leader.raft.barrier()
    cluster.scheduler.wait_until(lambda: until)
    hold(cluster, leader, "-beat-")
    cluster.run(0.19)
    reply = rpc_handlers._heartbeat_reply

    def held_between_two_lines(node, request):
        noted = node.state.last_contact
        cluster.scheduler.wait_until(lambda: node.state.last_contact < noted, until[0] + 0.01)
        return reply(node, request)

    with monkeypatch.context() as patch:
        patch.setattr(rpc_handlers, "_heartbeat_reply", held_between_two_lines)
        cluster.scheduler.unhold("-beat-")
        cluster.run(0.02)
    cluster.partition([leader])
    cluster.run(0.1)

    stand_and_ask(cluster, voter, leader)


def count_from_the_latest_contact(cluster, monkeypatch):
    give = Promise.give

    def from_the_contact(self, leader, term, now, patience):
        return give(self, leader, term, self._state.last_contact, patience)

    monkeypatch.setattr(Promise, "give", from_the_contact)


def restore(server, state, timeout):
    meta = SnapshotMeta("outside", 0, 1, Configuration(), 0, len(state))
    return server.raft.restore(meta, io.BytesIO(state), timeout)


def hold_after_going_back(cluster, monkeypatch, seconds):
    """The state machine's thread has said that the old state is back, and gets no further."""
    go_back = Trial.go_back

    def held(trial, fsm):
        go_back(trial, fsm)
        answer = trial.answer
        trial.answer = lambda error: (answer(error), cluster.scheduler.hold_up(seconds))

    monkeypatch.setattr(Trial, "go_back", held)


def a_trial_begins_before_the_one_before_is_left(cluster, monkeypatch):
    leader = cluster.leader()
    hold_after_going_back(cluster, monkeypatch, 0.2)
    cluster.run_until(restore(leader, b"unreadable", 5.0).done)
    refused = restore(leader, b'{"k": "refused"}', 0.3)
    cluster.run(0.1)
    hold(cluster, leader, "-snap")
    cluster.run(0.3)
    assert isinstance(refused.exception(0), EnqueueTimeoutError)

    read = leader.raft.read_index()
    cluster.scheduler.unhold("-snap")
    read.result(1.0)

    if b"refused" in leader.fsm.snapshot():
        raise Violation("I13", "a read has seen a backup that was refused")


def one_flag_for_all_trials(cluster, monkeypatch):
    leave = FsmRunner._try_out

    def clear(self, trial):
        leave(self, trial)
        self._trials_ended = self._trials_begun

    monkeypatch.setattr(FsmRunner, "_try_out", clear)


STORIES = {
    a_former_leader_gives_its_lease_back_late: give_back_whatever_the_term,
    an_old_contact_is_noted_while_a_heartbeat_is_answered: count_from_the_latest_contact,
    a_trial_begins_before_the_one_before_is_left: one_flag_for_all_trials,
}


@pytest.mark.parametrize("story", STORIES)
def test_the_story_ends_well(story, cluster, monkeypatch):
    story(cluster, monkeypatch)


@pytest.mark.parametrize(("story", "bug"), STORIES.items())
def test_a_read_goes_wrong_with_its_bug(story, bug, cluster, monkeypatch):
    bug(cluster, monkeypatch)

    with pytest.raises(Violation, match="I13"):
        story(cluster, monkeypatch)
