"""The judge reports every promise that is broken on purpose: by a planted bug, or by a forged event."""

from __future__ import annotations

import errno
import logging

import pytest

from pyraft.configuration import Configuration
from pyraft.core.apply.fsm_runner import FsmRunner
from pyraft.core.leader import inflight
from pyraft.core.leader.check_quorum import Lease
from pyraft.core.node import Node
from pyraft.core.replication.heartbeat import Heartbeat
from pyraft.core.replication.replicator import Replicator
from pyraft.core.roles import candidate
from pyraft.core.roles.follower import Follower
from pyraft.core.rules.election import Ballot
from pyraft.core.state.events import NodeFailed
from pyraft.core.state.node_state import NodeState, RaftState
from pyraft.errors import ConfigError, NotLeaderError, StorageError
from pyraft.futures import IndexFuture, RaftFuture
from pyraft.log import Log, LogType
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    RequestVoteRequest,
    RequestVoteResponse,
    RpcHeader,
)
from pyraft.snapshots import SnapshotMeta
from pyraft.testing import SimCluster, Violation
from pyraft.testing.checkers.coverage import SITUATIONS, Coverage, never_reached
from pyraft.testing.checkers.fsm import RestoreWatch
from pyraft.testing.checkers.futures import Outcome
from pyraft.testing.checkers.state import DiskLog
from pyraft.testing.faults.restore import restore
from pyraft.testing.sim.disk import StoredSnapshot, Transaction
from pyraft.testing.sim_kv import encode_command
from tests.support.compiled_core import replaces_a_part

PUT = encode_command("x", ("put", "1"))


@pytest.fixture
def start():
    clusters = []

    def start_cluster(servers=3, seed=1, **kwargs):
        clusters.append(SimCluster(servers, seed, **kwargs))
        return clusters[-1]

    yield start_cluster
    for cluster in clusters:
        cluster.close()


@pytest.fixture
def busy(start):
    """A cluster with a leader and some entries that every server has applied."""
    cluster = start()
    for _ in range(3):
        cluster.apply(PUT)
    cluster.run(0.5)
    return cluster


def condemned(cluster, promise, text, seconds=0.001):
    with pytest.raises(Violation, match=f"^{promise}: .*{text}"):
        cluster.run(seconds)


# ── forged events ──


def others(cluster):
    first = cluster.leader()
    return first, [server for server in cluster.servers.values() if server is not first]


def sends(cluster, server, to, **fields):
    term = fields.pop("term", cluster.leader().raft.term)
    header = RpcHeader(server.id, server.address)
    cluster.judge.request_sent(server.address, to.address, AppendEntriesRequest(header, term, **fields))


def test_a_follower_that_sends_entries_as_a_leader(busy):
    _, (follower, other) = others(busy)

    sends(busy, follower, other)

    condemned(busy, "I1", "sent entries in term 2 but is not the leader")


@pytest.mark.parametrize(
    ("fields", "promise", "text"),
    [
        ({"prev_log_entry": 3, "prev_log_term": 1}, "I2", "which are not in its log for term 2"),
        (
            {"prev_log_entry": 1, "prev_log_term": 1, "entries": [Log(2, 2, data=b"other")]},
            "I3",
            "differs from another log up to entry 2",
        ),
        (
            {"prev_log_entry": 1, "prev_log_term": 1, "entries": [Log(3, 2)]},
            "I9",
            "sent entry 3 in place of entry 2",
        ),
        ({"prev_log_entry": 2, "prev_log_term": 2, "leader_commit_index": 3}, "I6", "with entries up to 2"),
        ({"prev_log_entry": 9, "prev_log_term": 2, "leader_commit_index": 9}, "I6", "own commit index is 5"),
    ],
)
def test_a_leader_that_sends_what_it_should_not(busy, fields, promise, text):
    first, (other, _) = others(busy)

    sends(busy, first, other, **fields)

    condemned(busy, promise, text)


@pytest.mark.parametrize(
    ("response", "text"),
    [
        ({"term": 9}, "responded in term 9"),
        ({"term": 1, "success": True}, "accepted a request from term 2 in term 1"),
        ({"term": 2, "success": True}, "acknowledged entry 8 of term 2, but its durable log ends at 5"),
    ],
)
def test_an_answer_that_the_disk_does_not_back(busy, response, text):
    first, (follower, _) = others(busy)
    header = RpcHeader(first.id, first.address)
    request = AppendEntriesRequest(header, 2, prev_log_entry=8, prev_log_term=2)

    busy.judge.response_sent(
        follower.address, first.address, request, AppendEntriesResponse(header, **response)
    )

    condemned(busy, "I8", text)


def test_a_vote_that_is_not_on_disk(busy):
    first, (follower, _) = others(busy)
    header = RpcHeader(first.id, first.address)

    busy.judge.response_sent(
        follower.address,
        first.address,
        RequestVoteRequest(header, 7, 9, 9),
        RequestVoteResponse(header, 7, granted=True),
    )

    condemned(busy, "I8", "granted n\\d a vote in term 7")


@pytest.mark.parametrize(
    ("transaction", "promise", "text"),
    [
        (Transaction(logs=[Log(9, 2)]), "I9", "a gap"),
        (Transaction(logs=[Log(6, 1)]), "I3", "after an entry of term 2"),
        (Transaction(logs=[Log(6, 7)]), "I8", "stored entry 6 of term 7"),
        (Transaction(delete=(5, 5)), "I4", "truncated committed entry 5"),
        (
            Transaction(logs=[Log(6, 2, LogType.CONFIGURATION), Log(7, 2, LogType.CONFIGURATION)]),
            "I10",
            "before configuration 6 was committed",
        ),
    ],
)
def test_a_disk_that_takes_what_it_should_not(busy, transaction, promise, text):
    _, (follower, _) = others(busy)

    busy.judge.disk_changed(follower.id, transaction)

    condemned(busy, promise, text)


def test_an_acknowledged_entry_that_is_dropped_in_the_same_term(busy):
    first, (follower, other) = others(busy)
    busy.partition([first, follower], [other])
    busy.freeze(other)
    busy.judge.committed.pop()  # as if the last entry were not committed yet

    busy.judge.disk_changed(follower.id, Transaction(delete=(5, 5)))

    condemned(busy, "I7", "acknowledging entry 5 in the same term 2")


def test_a_state_machine_that_gets_an_entry_twice(busy):
    _, (follower, _) = others(busy)

    busy.judge.applied(follower, busy.judge.committed[5], None)

    condemned(busy, "I5", "applied entry 5 after entry 5")


def test_a_state_machine_that_skips_an_entry(busy):
    _, (follower, _) = others(busy)
    busy.judge.seen(follower.id).applied = 3

    busy.judge.applied(follower, busy.judge.committed[5], None)

    condemned(busy, "I5", "but skipped entry 4")


def test_a_state_machine_that_gets_another_instant_than_the_others(busy):
    _, (follower, _) = others(busy)
    busy.judge.seen(follower.id).applied = 4
    log = busy.judge.committed[5]

    busy.judge.applied(
        follower, Log(5, log.term, log.type, log.data, appended_at=1, encoded=log.encoded), None
    )

    condemned(busy, "I5", "with an appended_at that differs from the replicated value")


def test_an_applied_index_that_is_ahead_of_a_restore(busy):
    _, (follower, _) = others(busy)

    busy.judge.restoring(follower, SnapshotMeta("2-5-1", 5, 2, busy.judge.members, 1, 0))

    condemned(busy, "I9", "reported entry 5 as applied before restoring")


def test_a_leader_that_stores_an_entry_after_it_has_voted_in_a_later_term(busy):
    first, _ = others(busy)
    busy.judge.seen(first.id).ballot = Ballot(3, "n9")

    busy.judge.disk_changed(first.id, Transaction(logs=(Log(6, 2),)))

    condemned(busy, "I7", "still acting as the leader of term 2 after persisting a later term")


def test_a_change_of_members_that_is_not_committed(busy):
    future = IndexFuture(busy.servers["n1"].raft._runtime)
    future._index = 6
    future.try_set_result(None)

    busy.judge.check_change("n1", future)

    condemned(busy, "I11", "configuration 6 is in effect, but it is not committed")


def test_a_change_of_members_upon_another_configuration_than_it_names(busy):
    busy.judge.member_watch.before[6] = 1

    busy.judge.check_follows(6, 1)
    busy.judge.check_follows(6, 4)

    condemned(busy, "I10", "required configuration 4, but configuration 1 was in effect")


def test_a_snapshot_that_is_older_than_the_question_for_it(busy):
    busy.judge.check_snapshot(busy.leader().raft, 5, 4)

    condemned(busy, "I5", "applied entry 5 .*, but the snapshot ends at 4")


def test_a_command_that_was_refused_and_is_committed(busy):
    busy.judge.not_applied(PUT)

    condemned(busy, "I11", "was rejected but is committed")


def test_a_caller_that_is_not_woken(busy):
    outcome = Outcome(PUT)
    outcome.answered_at = busy.now - 1.0

    busy.judge.woken(busy.leader(), outcome, 0.0)

    condemned(busy, "I11", "was not woken")


def test_a_future_that_changes_its_mind(busy):
    first = busy.leader()
    future = first.raft.apply(PUT)
    busy.judge.asked(first, first.group, PUT, future)
    busy.run(0.2)
    assert future.done()

    future._result = "something else"
    busy.judge.futures.check_all()

    condemned(busy, "I11", "to 'something else'")


# ── planted bugs ──


def test_a_candidate_that_wins_with_its_own_vote(start, monkeypatch):
    monkeypatch.setattr(candidate, "is_elected", lambda configuration, votes: True)

    condemned(start(), "I1", "without a quorum", 5)


@replaces_a_part
def test_a_leader_that_commits_entries_of_older_terms_by_counting(start, monkeypatch):
    monkeypatch.setattr(
        inflight,
        "leader_commit_index",
        lambda now, matched, first: max(now, sorted(matched)[(len(matched) - 1) // 2]),
    )

    condemned(start(), "I6", "of term 1 by counting", 5)


@replaces_a_part
def test_a_leader_that_commits_what_is_on_too_few_disks(start, monkeypatch):
    monkeypatch.setattr(inflight, "leader_commit_index", lambda now, matched, first: max(matched))

    condemned(start(servers=5), "I6", "durable on only", 5)


def test_a_vote_that_is_kept_in_memory(start, monkeypatch):
    monkeypatch.setattr(NodeState, "save_ballot", lambda self, ballot: setattr(self, "ballot", ballot))

    condemned(start(), "I8", "is acting on", 5)


def test_a_leader_that_ignores_its_lease(busy, monkeypatch):
    monkeypatch.setattr(Lease, "has_ended", lambda self: False)

    busy.partition([busy.leader()])

    condemned(busy, "lease", "without a response from a quorum", 5)


def test_a_leader_that_ignores_its_lease_is_found_though_it_is_held_now_and_then(busy, monkeypatch):
    """Only the time in which it was held is excused, not all the time between two looks."""
    monkeypatch.setattr(Lease, "has_ended", lambda self: False)
    old = busy.leader()
    busy.partition([old])

    with pytest.raises(Violation, match="^lease: .*without a response from a quorum"):
        for _ in range(10):
            busy.freeze(old)
            busy.run(0.001)
            busy.thaw(old)
            busy.run(0.199)


def test_a_follower_that_never_stands_for_election(busy, monkeypatch):
    monkeypatch.setattr(Follower, "_election_at", lambda self: self._node.runtime.now() + 1.0)

    busy.crash(busy.leader())

    with pytest.raises(Violation, match="campaign: n\\d did not start an election"):
        for _ in range(100):
            busy.run(0.05)
            busy.judge.timekeeper.tick()


def test_a_snapshot_that_was_lost_on_its_way_is_no_reason_not_to_stand(busy, monkeypatch):
    monkeypatch.setattr(Follower, "_election_at", lambda self: self._node.runtime.now() + 1.0)
    leader = busy.leader()
    header, members = RpcHeader(leader.id, leader.address), busy.judge.seen(leader.id).disk.members
    lost = InstallSnapshotRequest(header, leader.raft.term, 3, leader.raft.term, members, 1, 10)
    for server in busy.servers.values():
        if server is not leader:
            busy.judge.request_sent(leader.address, server.address, lost)

    busy.crash(leader)

    with pytest.raises(Violation, match="campaign: n\\d did not start an election"):
        for _ in range(100):
            busy.run(0.05)
            busy.judge.timekeeper.tick()


def test_a_wiped_server_has_its_time_to_stand_once_it_may(start):
    """Until others have told it who they are, it hears from nobody and must not stand."""
    cluster = start()
    everybody_alone = [[server] for server in cluster.servers.values()]
    wiped = cluster.servers["n1"]
    cluster.partition(*everybody_alone)  # before anything is committed
    cluster.wipe(wiped)
    cluster.restart(wiped)
    for _ in range(200):
        cluster.run(0.05)
        cluster.judge.timekeeper.tick()
    members = cluster.judge.seen(wiped.id).disk.members
    assert not members.is_voter(wiped.id)

    cluster.heal()
    assert cluster.scheduler.wait_until(lambda: wiped.disk.last_index == 1, cluster.now + 20.0)
    cluster.partition(*everybody_alone)
    cluster.run(0.05)
    cluster.judge.timekeeper.tick()

    cluster.run_until(lambda: wiped.raft.state is RaftState.CANDIDATE)


def test_a_follower_whose_disk_is_long_in_returning_is_excused(busy):
    follower = next(server for server in busy.servers.values() if server is not busy.leader())
    follower.disk.conditions.late_return = 20.0
    busy.apply(PUT)
    busy.run_until(lambda: busy.held_for() > 5.0)
    follower.disk.conditions.late_return = 0.0
    busy.partition([follower])
    while busy.held_for() > 0:
        busy.run(0.05)
        busy.judge.timekeeper.tick()

    busy.heal()
    busy.check()


def test_a_leader_that_was_frozen_between_two_looks_is_excused(busy):
    """Nobody need have looked meanwhile: nobody looks while nothing is sent."""
    leader, timekeeper = busy.leader(), busy.judge.timekeeper
    busy.scheduler.hold("the others", lambda task: task.group is not leader.group)
    busy.run(0.1)
    timekeeper.tick()
    silence = timekeeper.silence(leader.id)
    busy.freeze(leader)
    busy.run(busy.config.heartbeat_timeout / 2 - 0.1)
    busy.thaw(leader)

    timekeeper.tick()

    assert timekeeper.silence(leader.id) == pytest.approx(silence, abs=0.001)


def test_a_leader_whose_disk_is_long_in_keeping_a_snapshot_from_outside_is_excused(busy):
    leader = busy.leader()
    busy.slow_disk(leader, 5.0)

    reply = restore(busy, leader, b'{"x": "outside"}')

    assert reply.error is not None  # the others did not wait for it
    busy.slow_disk(leader, 0.0)
    busy.check()


def hold_next(cluster, server, is_meant, seconds):
    """Hold the next thread that ``is_meant`` after it has read the server's clock."""

    def draw():
        if not is_meant(cluster.scheduler.current):
            return 0.0
        server.clock.held_after_read = None
        return seconds

    server.clock.held_after_read = draw
    cluster.run_until(lambda: server.clock.held_after_read is None)


def test_a_shutdown_may_complain_of_a_thread_that_a_fault_holds(busy):
    leader = busy.leader()
    hold_next(busy, leader, lambda task: "-beat-" in task.name, 20.0)
    (held,) = [task for task in busy.scheduler.tasks(leader.group) if task.is_held and "-beat-" in task.name]

    leader.raft.shutdown(0)
    busy.run(15.0)

    assert held.is_held and not any(task.name.endswith("-main") for task in busy.scheduler.tasks(held.group))


def test_a_shutdown_may_not_complain_of_a_thread_that_hangs_by_itself(busy):
    leader = busy.leader()
    hold_next(busy, leader, lambda task: "-beat-" in task.name, 20.0)

    with pytest.raises(Violation, match="does not end"):
        name = f"pyraft-{leader.id}-read"
        busy.judge.logged_error(f"thread {name} does not end:\n", stuck_thread=name)
        busy.run(0.1)


@pytest.mark.parametrize("by", ["its clock", "its disk"])
def test_nothing_is_promised_to_commands_while_a_thread_is_still_held(busy, by):
    leader, _ = others(busy)
    if by == "its clock":
        hold_next(busy, leader, lambda task: task.name.endswith("-main"), 30.0)
    else:
        busy.slow_disk(leader, 30.0)
        leader.raft.apply(PUT)
        busy.run_until(lambda: busy.held_for() > 0)
        busy.slow_disk(leader, 0.0)
    busy.partition([leader])
    busy.run(5.0)  # so that another one leads, too
    for _ in range(3):
        busy.client(rate=5.0)

    busy.check()


def test_a_thread_that_is_held_may_outlast_the_shutdown(busy):
    _, (follower, _) = others(busy)
    hold_next(busy, follower, lambda task: task.name.startswith("net-"), 1.0)
    group = follower.group

    follower.raft.shutdown().result(60.0)

    busy.judge.ends.check_stopped(follower, group)


def test_a_thread_that_goes_on_is_not_excused_because_another_one_was_held(busy):
    _, (follower, _) = others(busy)
    hold_next(busy, follower, lambda task: task.name.endswith("-main"), 30.0)
    busy.restart(follower)
    group = follower.group
    busy.scheduler.spawn("left-over", lambda: busy.scheduler.sleep(5.0), group, is_ours=True)

    follower.raft.shutdown().result(60.0)

    with pytest.raises(Violation, match="I12: the shutdown of .* left threads"):
        busy.judge.ends.check_stopped(follower, group)


def test_a_wait_counts_from_when_threads_were_let_go(busy):
    """Nobody need have looked while they were held: time jumps where nothing can run."""
    scheduler, began = busy.scheduler, busy.now
    scheduler.hold("callers", lambda task: task.name.startswith("user-"))
    busy.run(1.0)
    scheduler.unhold("callers")

    assert busy.now - began > 0.99
    assert busy.judge.timekeeper.could_act_for("n1", began) == 0.0
    busy.run(0.5)
    assert 0.4 < busy.judge.timekeeper.could_act_for("n1", began) < 0.6


@replaces_a_part
def test_a_replicator_that_is_not_poked(busy, monkeypatch):
    monkeypatch.setattr(Replicator, "poke", lambda self: None)
    monkeypatch.setattr(Replicator, "offer", lambda self, *of_entries: False)

    with pytest.raises(Violation, match="latency: .* on a healthy cluster|I14: .* form a healthy quorum"):
        busy.check()


@replaces_a_part
def test_answers_that_go_to_the_wrong_callers(start, monkeypatch):
    committed = FsmRunner.committed
    monkeypatch.setattr(
        FsmRunner,
        "committed",
        lambda self, logs, futures=None: committed(self, logs, futures and futures[::-1]),
    )
    cluster = start()
    cluster.client(rate=50, burst=20)

    condemned(cluster, "I11", "succeeded", 5)


def test_a_future_that_two_can_finish(start, monkeypatch):
    def finish(self, value, error, run_callbacks=True):
        self._unclaimed = True
        return own(self, value, error, run_callbacks)

    own = RaftFuture._finish
    monkeypatch.setattr(RaftFuture, "_finish", finish)
    cluster = start()
    first = cluster.leader()
    future = first.raft.apply(PUT)
    cluster.judge.asked(first, first.group, PUT, future)
    cluster.run(0.2)

    future.try_set_exception(NotLeaderError("n1"))
    with pytest.raises(Violation, match="I11: the future of .* changed its outcome"):
        cluster.check()


def test_a_server_that_stops_by_itself_and_leaves_a_thread(busy, monkeypatch):
    finish = Node._finish

    def leave_a_thread(self, stuck):
        self._runtime.spawn("left-over", self._runtime.inbox("left").take)
        finish(self, stuck)

    monkeypatch.setattr(Node, "_finish", leave_a_thread)
    _, (follower, _) = others(busy)
    follower.fsm_error = OSError(errno.ENOSPC, "no room")

    busy.apply(PUT)

    condemned(busy, "I12", "stopped itself and left threads", 8)


def test_an_error_that_is_logged(busy, monkeypatch):
    beat = Heartbeat._beat

    def complain(self):
        logging.getLogger("pyraft.core.replication.heartbeat").error("this should not %s", "be")
        beat(self)

    monkeypatch.setattr(Heartbeat, "_beat", complain)

    condemned(busy, "log", "this should not be", 1)


def test_what_a_crashed_server_logs_on_its_way_out_is_no_error(busy):
    busy.crash(busy.leader())

    busy.check()


def test_a_thread_that_is_held_again_and_again_is_not_excused_for_ever(busy):
    _, (follower, _) = others(busy)
    group, scheduler = follower.group, busy.scheduler

    def go_on():
        while busy.now < 1000:
            scheduler.hold_up(0.001)
            scheduler.sleep(0.03)

    scheduler.spawn("left-over", go_on, group, is_ours=True)
    for server in busy.servers.values():  # so that nothing else tells of it
        server.raft.shutdown().result(60.0)

    with pytest.raises(Violation, match="I12: .* left threads"):
        busy.judge.ends.check_stopped(follower, group)


def test_a_server_whose_main_thread_waits_for_a_lock_of_a_held_thread_is_excused(busy):
    """A caller was stopped where it stood, inside the queue."""
    _, (follower, _) = others(busy)
    scheduler, queue = busy.scheduler, follower.raft._node.context.proposals

    def stand_in_the_queue():
        with queue._lock:
            scheduler.sleep(0.01)

    scheduler.spawn("user-caller", stand_in_the_queue, follower.group)
    busy.run(0.001)
    scheduler.hold("callers", lambda task: task.name == "user-caller")
    queue.channel.poke()
    busy.partition([follower])
    for _ in range(100):
        busy.run(0.05)
        busy.judge.timekeeper.tick()

    scheduler.unhold("callers")
    busy.heal()
    busy.check()


@pytest.mark.parametrize("kind", ["-fsm", "-notify", "-snap"])
def test_a_server_that_gives_up_may_keep_a_thread_for_as_long_as_that_is_held(busy, kind):
    _, (follower, _) = others(busy)
    group = follower.group
    busy.scheduler.hold("a thread", lambda task: task.group is group and task.name.endswith(kind))
    follower.raft._node.context.inbox.put(NodeFailed(StorageError("planted")))
    busy.run(8)

    busy.scheduler.unhold("a thread")
    busy.run(8)


@pytest.mark.parametrize("restores", [True, False])
def test_a_restored_state_is_the_same_in_the_form_that_a_state_machine_gives_it(restores):
    def written_anew(state):
        if not restores:
            raise ValueError("a state machine of a user's own")
        return state.lower()

    told = []
    watch = RestoreWatch(lambda promise, text: told.append(promise), written_anew)
    meta = SnapshotMeta("1-5-1", 5, 1, Configuration(), 0, 3)
    watch.begins(DiskLog(), StoredSnapshot(meta, b"ABC"))

    watch.kept("n2", StoredSnapshot(meta, b"ABC"))
    assert told == []
    watch.kept("n2", StoredSnapshot(meta, b"abc"))
    assert told == ([] if restores else ["I5"])
    watch.kept("n2", StoredSnapshot(meta, b"abd"))
    assert told[-1:] == ["I5"]


# ── situations ──


def test_unknown_situations_are_refused():
    coverage = Coverage()

    with pytest.raises(ConfigError, match="unknown situation 'nonsense'"):
        coverage.reached("nonsense")


def test_what_was_never_reached_is_listed(busy):
    busy.crash(busy.leader())
    busy.check()

    never = never_reached(busy.judge.coverage)

    assert "leader crashed" not in never
    assert "disk wiped" in never
    assert len(SITUATIONS) >= 40
