"""A running leader among scripted peers: what it sends, counts, commits, and leaves behind."""

from dataclasses import replace

import pytest

from pyraft import LeadershipLostError, LogType, NotLeaderError, RaftState, TransportError
from pyraft.core.leader.leader import Leader
from pyraft.core.roles.base import RoleName
from pyraft.core.state.events import StopRequested
from pyraft.messages import (
    AppendEntriesRequest,
    RequestVoteRequest,
    RpcHeader,
    TimeoutNowRequest,
)
from tests.support.compiled_core import replaces_a_part
from tests.support.leader_steps import Steps
from tests.support.logs import entries, indexes, stored
from tests.support.nodes import (
    PATIENCE,
    StallingStore,
    append_request,
    eventually,
    server,
    stage,
    vote_request,
)


def test_a_new_leader_begins_its_term_with_a_no_op_and_shows_it_to_no_fsm():
    with stage() as s:
        s.make_it_lead()

        eventually(lambda: s.raft.commit_index == 2)

        entry = s.store.get_log(2)
        assert (entry.type, entry.term) == (LogType.NOOP, s.raft.term)
        assert s.fsm.applied == []


def test_a_command_is_committed_with_one_of_two_followers():
    with stage() as s:
        s.make_it_lead()
        s.s3.holds_appends = True

        future = s.raft.apply(b"a")

        assert future.result(PATIENCE) == b"A"
        assert future.index == s.s2.matched == s.raft.commit_index


def test_a_command_without_a_majority_is_not_committed_until_there_is_one():
    with stage() as s:
        s.make_it_lead()
        s.raft.apply(b"a").result(PATIENCE)
        s.s2.holds_appends = s.s3.holds_appends = True
        before = s.raft.commit_index

        future = s.raft.apply(b"b")
        eventually(lambda: s.s2.held and s.s3.held, "both followers have been asked")
        assert s.raft.commit_index == before
        assert not future.done()

        s.s3.let_go()
        assert future.result(PATIENCE) == b"B"


def test_an_entry_of_an_older_term_is_committed_only_with_the_no_op():
    # Both followers take the old entry and leave the no-op unanswered.
    with stage() as s:
        s.s2.sends(append_request(2, prev=(1, 1), logs=entries("2", first=2)))
        s.s2.matched = s.s3.matched = 2
        s.s2.holds_appends = s.s3.holds_appends = True
        s.make_it_lead()
        eventually(lambda: s.s2.held and s.s3.held)
        assert s.raft.commit_index == 0

        s.s2.let_go()

        eventually(lambda: s.raft.commit_index == 3)
        eventually(lambda: indexes(s.fsm.applied) == [2])


@replaces_a_part
def test_of_commands_that_were_written_together_only_those_that_are_committed_are_applied(monkeypatch):
    steps = Steps()
    applied = []
    monkeypatch.setattr(
        steps.node.fsm, "committed", lambda logs, futures: applied.extend(zip(logs, futures, strict=True))
    )
    futures = steps.apply(b"a", b"b", b"c")

    steps.hold("s2", steps.last - 1)
    assert [(log.data, future) for log, future in applied] == list(zip([b"a", b"b"], futures, strict=False))

    steps.hold("s2")
    assert [future for _, future in applied] == futures


def test_commands_that_wait_together_are_written_together():
    store = StallingStore()
    with stage(store=store) as s:
        s.make_it_lead()
        s.raft.apply(b"x").result(PATIENCE)
        store.open.clear()
        first = s.raft.apply(b"first")
        assert store.stalled.wait(PATIENCE)
        written = s.raft.metrics()["appended_batches_total"]

        futures = [s.raft.apply(b"%d" % n) for n in range(50)]
        store.open.set()

        assert first.result(PATIENCE) == b"FIRST"
        assert [f.result(PATIENCE) for f in futures] == [b"%d" % n for n in range(50)]
        assert s.raft.metrics()["appended_batches_total"] - written == 2


def test_results_belong_to_their_commands_in_the_order_of_the_log():
    with stage() as s:
        s.make_it_lead()

        futures = [s.raft.apply(b"c%d" % n) for n in range(200)]

        assert [f.result(PATIENCE) for f in futures] == [b"C%d" % n for n in range(200)]
        assert [f.index for f in futures] == indexes(s.fsm.applied)


def test_a_follower_that_lacks_entries_is_found_by_its_hint_and_sent_them():
    with stage() as s:
        s.make_it_lead()
        for n in range(20):
            s.raft.apply(b"%d" % n).result(PATIENCE)

        # s3 says that it holds nothing: then everything from the first entry on is sent.
        eventually(lambda: s.s3.matched == s.raft.last_index)
        s.s3.is_strict, s.s3.matched = True, 0
        s.s3.requests.clear()
        s.raft.apply(b"more").result(PATIENCE)

        eventually(lambda: s.s3.matched == s.raft.last_index)
        assert indexes(s.s3.received_entries())[-s.raft.last_index :] == list(range(1, s.raft.last_index + 1))


def test_no_request_says_that_more_is_committed_than_it_proves():
    with stage() as s:
        s.make_it_lead()
        for n in range(30):
            s.raft.apply(b"%d" % n).result(PATIENCE)
        eventually(lambda: s.s2.matched == s.s3.matched == s.raft.last_index)

        for peer in (s.s2, s.s3):
            for request in peer.received(AppendEntriesRequest):
                assert request.leader_commit_index <= request.prev_log_entry + len(request.entries)


def test_followers_learn_of_the_last_commit_though_nothing_else_is_sent():
    with stage(commit_timeout=0.01) as s:
        s.make_it_lead()
        s.raft.apply(b"a").result(PATIENCE)

        for peer in (s.s2, s.s3):
            eventually(
                lambda peer=peer: max(r.leader_commit_index for r in peer.received(AppendEntriesRequest)) == 3
            )


# -- losing leadership --


def test_what_was_in_flight_when_leadership_ended_has_an_unknown_outcome():
    with stage() as s:
        s.make_it_lead()
        s.raft.apply(b"a").result(PATIENCE)
        s.s2.holds_appends = s.s3.holds_appends = True
        futures = [s.raft.apply(b"%d" % n) for n in range(3)]
        eventually(lambda: s.s2.held)

        s.s3.sends(append_request(s.raft.term + 1, leader="s3"))

        assert all(isinstance(f.exception(PATIENCE), LeadershipLostError) for f in futures)
        assert s.raft.apply(b"b").exception(PATIENCE).leader_id == "s3"


def test_commands_that_never_got_into_the_log_are_refused_as_not_applied():
    # The log may not run further ahead of the FSM, so these wait in the queue; then leadership ends.
    # Nobody stands within the minute: what refuses them is the end of the leadership itself.
    patient = dict(heartbeat_timeout=60.0, election_timeout=60.0, leader_lease_timeout=60.0)
    with stage(max_uncommitted_entries=1, max_append_entries=1, **patient) as s:
        s.make_it_lead()
        s.raft.apply(b"a").result(PATIENCE)
        s.s2.holds_appends = s.s3.holds_appends = True
        in_log = s.raft.apply(b"in the log")
        eventually(lambda: s.s2.held)
        waiting = [s.raft.apply(b"%d" % n) for n in range(3)]

        s.s3.sends(append_request(s.raft.term + 1, leader="s3"))

        assert isinstance(in_log.exception(PATIENCE), LeadershipLostError)
        assert all(isinstance(f.exception(PATIENCE), NotLeaderError) for f in waiting)


def applied(steps, count):
    """The FSM gets on by ``count`` entries, and the leader hears of it."""
    steps.node.fsm.applied_index += count
    steps.leader._appending.append_waiting()


def test_the_log_runs_no_further_ahead_of_the_fsm_than_it_may():
    steps = Steps()
    applied(steps, steps.last)
    steps.node.config = replace(steps.node.config, max_uncommitted_entries=10)

    steps.apply(*[b"a"] * 4)
    steps.apply(*[b"b"] * 20)

    assert steps.last - steps.node.fsm.applied_index == 10
    applied(steps, 6)
    assert steps.last - steps.node.fsm.applied_index == 10


def test_room_for_a_few_of_many_commands_is_not_worth_a_write():
    steps = Steps()
    applied(steps, steps.last)
    steps.node.config = replace(steps.node.config, max_uncommitted_entries=10)
    steps.apply(*[b"a"] * 30)
    end = steps.last

    applied(steps, 4)
    assert steps.last == end
    applied(steps, 1)
    assert steps.last == end + 5


def test_the_log_runs_no_more_bytes_ahead_of_the_fsm_than_it_may_and_takes_any_command_when_that_is_done():
    steps = Steps()
    applied(steps, steps.last)
    steps.node.config = replace(steps.node.config, max_command_bytes=1000, max_uncommitted_bytes=1000)

    steps.apply(*[bytes(300)] * 5, bytes(1000))
    assert steps.last - steps.node.fsm.applied_index == 2

    applied(steps, 2)
    applied(steps, 2)
    assert steps.last - steps.node.fsm.applied_index == 1
    applied(steps, 1)
    assert len(steps.node.proposals) == 0


def test_a_leader_that_is_one_no_more_has_heard_from_a_leader_until_then():
    steps = Steps()
    steps.pass_time(5)

    steps.leader._end()

    assert steps.node.state.last_contact == steps.node.runtime.at
    assert steps.node.current_leader() is None


def test_acknowledgements_of_a_former_leadership_count_for_nothing():
    with stage() as s:
        s.make_it_lead()
        s.raft.apply(b"a").result(PATIENCE)
        s.s2.holds_appends = s.s3.holds_appends = True
        s.raft.apply(b"lost")
        eventually(lambda: s.s2.held)
        late, s.s2.held = s.s2.held, []
        s.s3.sends(append_request(s.raft.term + 1, leader="s3"))
        before = s.raft.commit_index
        s.make_it_lead()
        eventually(lambda: s.s2.held and s.s3.held, "the new term's entries are held as well")

        for rpc in late:
            s.s2.answer(rpc)

        assert s.raft.commit_index == before
        s.s3.let_go()
        eventually(lambda: s.raft.commit_index > before)


def test_a_leader_that_no_quorum_answers_steps_down():
    with stage(heartbeat_timeout=0.1, election_timeout=0.1, leader_lease_timeout=0.1) as s:
        s.make_it_lead()

        s.s2.mute = s.s3.mute = True

        eventually(lambda: s.raft.state is not RaftState.LEADER)
        assert s.raft.leader_id is None


def test_one_of_two_followers_is_quorum_enough_to_go_on_leading():
    with stage(heartbeat_timeout=1.0, election_timeout=1.0, leader_lease_timeout=1.0) as s:
        s.make_it_lead()
        term = s.raft.term
        s.s3.mute = True
        s.s2.requests.clear()

        eventually(lambda: len(s.s2.received(AppendEntriesRequest)) >= 15)  # more than one lease

        assert (s.raft.state, s.raft.term) == (RaftState.LEADER, term)


def test_a_removed_leader_of_an_older_term_is_told_so():
    with stage() as s:
        s.make_it_lead()

        answer = s.s2.sends(append_request(1, leader="s2"))

        assert (answer.success, answer.term) == (False, s.raft.term)
        assert s.raft.state is RaftState.LEADER


def test_a_leader_gives_way_to_a_candidate_that_it_chose_itself():
    with stage() as s:
        s.make_it_lead()
        s.raft.apply(b"a").result(PATIENCE)
        term = s.raft.term

        answer = s.s2.sends(
            vote_request(term + 1, last=(s.raft.last_index, term), candidate="s2", transfer=True)
        )

        assert answer.granted
        eventually(lambda: s.raft.state is RaftState.FOLLOWER)
        assert s.raft.term == term + 1


def test_a_leader_whose_very_first_write_stalls_steps_down_when_it_returns():
    store = stored("1")
    node = server(term=2, store=store)
    node.spawn = lambda name, run: None
    node.snapshots = None
    really = store.store_logs

    def stall(logs):
        node.runtime.at += 60
        really(logs)

    store.store_logs = stall
    node.inbox.put(StopRequested())  # what it would find if it went on leading

    assert Leader(node).run().role is RoleName.FOLLOWER


def test_a_leader_whose_disk_stalls_at_the_checksum_of_its_log_keeps_nobody_from_electing_another():
    steps = Steps()
    node, sessions = steps.node, steps.leader._leadership.sessions.values()
    state, patience = node.state, node.config.election_timeout
    state.remembers_at = state.commit_index + 1  # in a real log every 65,536 entries
    may_send = []
    store = state._stable.set

    def stall(key, value):
        node.runtime.at += patience
        may_send.extend(session.may_send(node.runtime.now(), patience) for session in sessions)
        store(key, value)

    state._stable.set = stall
    steps.apply(b"a")
    steps.commit()

    assert may_send == [False, False]
    assert all(session.may_send(node.runtime.now(), patience) for session in sessions)


# -- standing because the leader says so --


def test_timeout_now_makes_a_follower_stand_without_a_pre_vote():
    with stage() as s:
        s.make_it_lead()

        assert [r.leadership_transfer for r in s.s3.received(RequestVoteRequest)] == [True]


@pytest.mark.parametrize("who", ["s3", "s9"], ids=["another member", "a stranger"])
def test_timeout_now_of_somebody_who_does_not_lead_is_refused(who):
    with stage() as s:
        s.s2.sends(append_request(2, leader="s2"))

        with pytest.raises(TransportError, match="s1 rejected TimeoutNow"):
            s.s2.sends(TimeoutNowRequest(RpcHeader(who, who)))
        s.s2.sends(append_request(2, leader="s2"))  # answered after it

        assert s.raft.state is RaftState.FOLLOWER
        assert not s.s3.received(RequestVoteRequest)
