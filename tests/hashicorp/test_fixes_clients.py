"""Edge cases in futures, reads, leadership transfer and shutdown.

Each test name contains the label of its row in README.md.
"""

import pytest

from pyraft import (
    AbortedByRestoreError,
    CommandTooLargeError,
    Configuration,
    EnqueueTimeoutError,
    LeadershipTransferInProgressError,
    NotAppliedError,
    NotLeaderError,
    NotVoterError,
    OutcomeUnknownError,
    RaftShutdownError,
    RaftState,
    Server,
    Suffrage,
    TransferFailedError,
)
from pyraft.core.leader.leader import Leader
from pyraft.core.reads.reader import ReadIndexThread
from pyraft.core.reads.rounds import ReadIndexRounds
from pyraft.core.state.events import PeerMatched, TransferRequested
from pyraft.core.state.leadership import Leadership
from pyraft.futures import RaftFuture
from pyraft.log import Log, LogType
from pyraft.messages import (
    AppendEntriesRequest,
    ReadIndexRequest,
    ReadIndexResponse,
    RpcHeader,
    TimeoutNowRequest,
)
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.nodes import (
    NO_SNAPSHOTS,
    GatedFSM,
    StallingStore,
    append_request,
    scripted_cluster,
    server,
    vote_request,
)

# F: futures


def test_fix_F1_command_aborted_by_restore_has_unknown_outcome():
    """The command may be on a quorum, and survive if the leader fails before the restore commits."""
    assert issubclass(AbortedByRestoreError, OutcomeUnknownError)
    assert not issubclass(AbortedByRestoreError, NotAppliedError)


API_CALLS = {
    "apply": lambda raft: raft.apply(b"x"),
    "barrier": lambda raft: raft.barrier(),
    "verify_leader": lambda raft: raft.verify_leader(),
    "read_index": lambda raft: raft.read_index(),
    "add_nonvoter": lambda raft: raft.add_nonvoter("n8", "n8:1"),
    "add_voter": lambda raft: raft.add_voter("n9", "n9:1"),
    "remove_server": lambda raft: raft.remove_server("s3"),
    "leadership_transfer": lambda raft: raft.leadership_transfer("s2"),
    "campaign": lambda raft: raft.campaign(),
    "snapshot": lambda raft: raft.snapshot(),
    "get_configuration": lambda raft: raft.get_configuration(),
}


@pytest.mark.parametrize("last", ["apply", "leadership_transfer"])
def test_fix_F3_every_future_is_resolved_when_a_leader_shuts_down(last):
    """In hashicorp/raft 1.7.3, ``Shutdown`` does not resolve the futures left in a buffered ``applyCh``."""
    with scripted_cluster() as s:
        s.become_leader()
        s.raft.apply(b"first").result(WAIT_TIMEOUT)
        s.s2.mute = s.s3.mute = True
        names = [name for name in API_CALLS if name != last] + [last]

        futures = [API_CALLS[name](s.raft) for name in names for _ in range(3)]
        s.raft.shutdown().result(WAIT_TIMEOUT)

        assert all(future.done() for future in futures)


def test_fix_F3_shutdown_resolves_requests_still_queued_for_the_main_thread():
    store = StallingStore()
    with scripted_cluster(store=store, max_uncommitted_entries=1) as s:
        s.become_leader()
        s.raft.apply(b"first").result(WAIT_TIMEOUT)
        s.s2.holds_appends = s.s3.holds_appends = True  # fills the in-flight limit, so commands queue up
        store.open.clear()
        s.raft.apply(b"keeps the main thread in its write")
        assert store.stalled.wait(WAIT_TIMEOUT)

        futures = [call(s.raft) for call in API_CALLS.values() for _ in range(20)]
        shutdown = s.raft.shutdown()
        futures += [call(s.raft) for call in API_CALLS.values()]  # queued after the shutdown
        store.open.set()

        shutdown.result(WAIT_TIMEOUT)
        assert [future for future in futures if not future.done()] == []


def test_fix_F3_shutdown_resolves_transfer_that_waits_for_the_next_leader():
    with scripted_cluster() as s:
        s.become_leader()
        s.raft.apply(b"first").result(WAIT_TIMEOUT)
        future = s.raft.leadership_transfer("s2")
        eventually(lambda: s.s2.received(TimeoutNowRequest), "s2 receives TimeoutNow")
        s.s2.sends(vote_request(s.raft.term + 1, last=(99, 99), transfer=True))
        eventually(lambda: s.raft.state is RaftState.FOLLOWER, "s1 has stepped down")
        assert not future.done()

        s.raft.shutdown().result(WAIT_TIMEOUT)

        assert future.done()


def test_fix_F3_shutdown_fails_unapplied_commands_with_unknown_outcome():
    fsm = GatedFSM()
    with scripted_cluster(fsm=fsm) as s:
        s.become_leader()
        futures = [s.raft.apply(b"%d" % n) for n in range(50)]
        assert fsm.inside.wait(WAIT_TIMEOUT)
        eventually(lambda: s.raft.commit_index >= 52, "all are committed")

        shutdown = s.raft.shutdown()
        fsm.gate.set()

        shutdown.result(WAIT_TIMEOUT)
        errors = [future.exception(0) for future in futures]
        failed = [error for error in errors if error is not None]
        assert all(isinstance(error, RaftShutdownError) and error.outcome_unknown for error in failed)


def test_fix_F4_result_timeout_does_not_cancel_the_command():
    with scripted_cluster() as s:
        s.become_leader()
        s.raft.apply(b"a").result(WAIT_TIMEOUT)
        s.s2.holds_appends = s.s3.holds_appends = True
        future = s.raft.apply(b"b")

        with pytest.raises(TimeoutError):
            future.result(timeout=0.01)
        assert not future.done()

        s.s2.let_go()
        assert future.result(WAIT_TIMEOUT) == b"B"


def test_fix_F4_apply_timeout_covers_only_enqueueing_and_means_not_applied():
    store = StallingStore()
    with scripted_cluster(store=store, max_proposals=1) as s:
        s.become_leader()
        s.raft.apply(b"a").result(WAIT_TIMEOUT)
        store.open.clear()
        s.raft.apply(b"in the write")
        assert store.stalled.wait(WAIT_TIMEOUT)
        s.raft.apply(b"fills the queue")

        error = s.raft.apply(b"no room", timeout=0.01).exception(WAIT_TIMEOUT)
        store.open.set()

        assert isinstance(error, EnqueueTimeoutError)
        assert isinstance(error, NotAppliedError)
        s.raft.barrier().result(WAIT_TIMEOUT)
        assert b"no room" not in [log.data for log in s.fsm.applied]


# G: leadership verification and reads


class Rounds:
    """A harness for ``ReadIndexRounds`` in which the test sets the peers' contact times."""

    def __init__(self, *contacts):
        self.node = server("1")
        self.contacts = list(contacts)
        self.beats = 0
        self.answers = []
        self.leadership = Leadership(1, 0, self.node.config)
        self.rounds = ReadIndexRounds(self.node, self.leadership, lambda: self.contacts, self.beat)

    def beat(self):
        self.beats += 1

    def verify(self, at):
        self.node.runtime.at = at
        self.rounds.verify(self.answers.append)

    def hear(self, *contacts):
        self.contacts = list(contacts)
        self.rounds.poll()


INF = float("inf")


def test_fix_G3_responses_to_earlier_heartbeats_do_not_verify_leadership():
    r = Rounds(INF, 0.0, 0.0)

    r.verify(at=10.0)
    assert r.beats == 1  # a heartbeat is sent immediately
    r.hear(INF, 9.9, 9.9)
    r.hear(INF, 10.0, 10.0)  # sent at the same instant, so possibly before the request
    assert r.answers == []

    r.hear(INF, 10.1, 0.0)
    assert len(r.answers) == 1


def test_fix_G3_each_verification_needs_heartbeats_sent_after_it():
    r = Rounds(INF, 0.0, 0.0)
    r.verify(at=10.0)
    r.verify(at=20.0)

    r.hear(INF, 15.0, 0.0)
    assert len(r.answers) == 1
    assert r.leadership.read_requested_at == 20.0

    r.hear(INF, 15.0, 20.5)
    assert len(r.answers) == 2
    assert r.leadership.read_requested_at == INF


def test_fix_G3_only_voters_count_toward_verification():
    """In hashicorp/raft 1.7.3, ``verifyLeader`` also counts the responses of non-voters."""
    nonvoters = tuple(Server(id, id, Suffrage.NONVOTER) for id in ("n4", "n5"))
    five = Configuration((Server("s1", "s1"), Server("s2", "s2"), Server("s3", "s3"), *nonvoters))
    node = server("1", term=2, configuration=five)
    node.spawn = lambda name, run: None
    node.snapshots = NO_SNAPSHOTS
    leader = Leader(node, ReadIndexThread(node))
    leader._start()
    answers = []
    leader._reads.verify(answers.append)
    node.runtime.at += 1

    for id in ("n4", "n5"):
        leader._peers.replication(id).record_response(node.runtime.at)
    leader._reads.poll()
    assert answers == []

    leader._peers.replication("s2").record_response(node.runtime.at)
    leader._reads.poll()
    assert len(answers) == 1


def test_fix_G4_read_index_waits_for_the_leaders_first_commit():
    """Until then, the commit index may lag behind writes that an earlier leader acknowledged."""
    with scripted_cluster() as s:
        s.s2.holds_appends = s.s3.holds_appends = True
        s.become_leader()
        eventually(lambda: s.s2.held and s.s3.held, "the no-op is in flight")

        future = s.raft.read_index()
        s.raft.verify_leader().result(WAIT_TIMEOUT)  # a quorum responds, which is not sufficient
        assert not future.done()
        s.s2.let_go()

        assert future.result(WAIT_TIMEOUT) >= s.store.last_index()


def test_fix_G4_read_index_resolves_once_applied_locally():
    fsm = GatedFSM()
    with scripted_cluster(fsm=fsm) as s:
        s.become_leader()
        written = s.raft.apply(b"a")
        assert fsm.inside.wait(WAIT_TIMEOUT)

        future = s.raft.read_index()
        s.raft.verify_leader().result(WAIT_TIMEOUT)
        assert not future.done()
        fsm.gate.set()

        assert future.result(WAIT_TIMEOUT) >= written.index
        assert s.raft.applied_index >= written.index


def test_fix_G4_lagging_follower_applies_up_to_the_read_index_first():
    with scripted_cluster() as s:
        commands = [Log(index, 2, LogType.COMMAND, b"%d" % index) for index in range(2, 6)]
        s.s2.sends(append_request(2, prev=(1, 1), logs=commands[:-1], commit=3))
        eventually(lambda: s.raft.applied_index == 3, "a part is applied")

        def confirms(rpc):
            if isinstance(rpc.request, ReadIndexRequest):
                rpc.respond(ReadIndexResponse(RpcHeader("s2", "s2"), 2, 5))

        s.s2.answer = confirms
        future = s.raft.read_index()
        runner = s.raft._node.context.fsm
        eventually(lambda: runner.reads.pending or future.done(), "the leader has responded")
        assert not future.done()

        s.s2.sends(append_request(2, prev=(4, 2), logs=commands[-1:], commit=5))

        assert future.result(WAIT_TIMEOUT) == 5
        assert s.raft.applied_index == 5


# I: leadership transfer


def test_fix_I6_transfer_to_nonvoter_is_rejected_without_disruption():
    """In hashicorp/raft 1.7.3, ``timeoutNow`` makes even a non-voter a candidate."""
    with scripted_cluster() as s:
        s.become_leader()
        s.raft.add_nonvoter("n4", s.join("n4")).result(WAIT_TIMEOUT)
        term = s.raft.term

        with pytest.raises(NotVoterError, match="not a voter"):
            s.raft.leadership_transfer("n4").result(WAIT_TIMEOUT)

        assert (s.raft.state, s.raft.term) == (RaftState.LEADER, term)
        assert s.raft.apply(b"a").result(WAIT_TIMEOUT) == b"A"


@pytest.mark.parametrize(("winner", "succeeds"), [("s2", True), ("s3", False)])
def test_fix_I6_transfer_succeeds_only_if_its_target_becomes_leader(winner, succeeds):
    node = server("1", term=2)
    future = RaftFuture(node.runtime)
    node.pending_transfer.track(future, "s2", term=2, deadline=node.runtime.at + 60)

    node.record_leader_contact(append_request(2, leader="s1"))  # not a new leader
    node.record_leader_contact(append_request(4, leader=winner))
    node.notifier.stop()
    node.notifier.run()

    if succeeds:
        assert future.result(0) is None
    else:
        with pytest.raises(TransferFailedError, match="s3 became leader instead"):
            future.result(0)


def test_fix_I6_transfer_fails_if_its_target_never_becomes_leader():
    node = server("1", term=2)
    spawned = []
    node.spawn = lambda name, run: spawned.append(name)
    node.snapshots = NO_SNAPSHOTS
    leader = Leader(node, ReadIndexThread(node))
    leader._start()
    leader._on_matched(PeerMatched(leader._peers.replication("s2"), 2))
    future = RaftFuture(node.runtime)

    leader._transfers.start(TransferRequested(future, "s2", None))
    assert "transfer-s2" in spawned  # the target receives TimeoutNow but does nothing
    node.runtime.at += 60
    leader._transfers.expire()
    node.notifier.stop()
    node.notifier.run()

    with pytest.raises(TransferFailedError, match="s2 was sent TimeoutNow but did not become leader in time"):
        future.result(0)
    assert not leader._transfers.is_active  # the leader accepts commands again


def test_fix_I6_command_during_transfer_fails_as_not_applied():
    with scripted_cluster() as s:
        s.become_leader()
        s.raft.apply(b"a").result(WAIT_TIMEOUT)
        s.s2.holds_appends = True
        s.raft.apply(b"b").result(WAIT_TIMEOUT)  # s2 lacks this entry, so the transfer waits
        s.raft.leadership_transfer("s2")

        error = s.raft.apply(b"c").exception(WAIT_TIMEOUT)

        assert isinstance(error, LeadershipTransferInProgressError)
        assert isinstance(error, NotAppliedError)
        assert b"c" not in [log.data for log in s.s3.received_entries()]


# J: shutdown and limits


def test_fix_J9_shutdown_does_not_wait_for_unresponsive_peers():
    """In hashicorp/raft 1.7.3, ``shutdownFuture.Error`` waits for replication calls to return."""
    long_timeouts = dict(heartbeat_timeout=600.0, election_timeout=600.0, leader_lease_timeout=600.0)
    with scripted_cluster(**long_timeouts) as s:
        s.become_leader()
        s.raft.apply(b"a").result(WAIT_TIMEOUT)

        # Count heartbeats, because a commit index update may arrive after the last one.
        def heartbeats(peer):
            return sum(request.is_heartbeat for request in peer.received(AppendEntriesRequest))

        before = {peer: heartbeats(peer) for peer in (s.s2, s.s3)}
        s.s2.mute = s.s3.mute = True
        s.raft.verify_leader()  # sends a heartbeat immediately, which gets no response
        eventually(
            lambda: all(heartbeats(peer) > before[peer] for peer in before), "a heartbeat is in flight"
        )

        s.raft.shutdown().result(WAIT_TIMEOUT)


def test_fix_J9_second_shutdown_also_waits_for_completion():
    fsm = GatedFSM()
    with scripted_cluster(fsm=fsm) as s:
        s.become_leader()
        s.raft.apply(b"a")
        assert fsm.inside.wait(WAIT_TIMEOUT)

        first, second = s.raft.shutdown(), s.raft.shutdown()
        assert not first.done()
        assert not second.done()
        fsm.gate.set()

        first.result(WAIT_TIMEOUT)
        second.result(WAIT_TIMEOUT)


def test_fix_J12_oversized_command_is_rejected_before_it_is_appended():
    with scripted_cluster(max_command_bytes=100) as s:
        s.become_leader()
        s.raft.apply(b"x" * 100).result(WAIT_TIMEOUT)
        before = s.raft.last_index

        with pytest.raises(CommandTooLargeError, match=r"exceeds max_command_bytes \(100\)"):
            s.raft.apply(b"x" * 101)

        assert s.raft.last_index == before


def test_top_finding_10_configuration_reports_its_log_index():
    """In hashicorp/raft 1.7.3, ``GetConfiguration`` always reports index 0."""
    with scripted_cluster() as s:
        s.become_leader()
        assert s.raft.get_configuration().index == 1

        future = s.raft.add_nonvoter("n8", s.join("n8"), prev_index=1)
        future.result(WAIT_TIMEOUT)

        assert s.raft.get_configuration().index == future.index
        assert s.raft.stats()["latest_configuration_index"] == str(future.index)


def test_keep_F1_apply_on_follower_fails_as_not_applied():
    with scripted_cluster() as s:
        error = s.raft.apply(b"a").exception(WAIT_TIMEOUT)

        assert isinstance(error, NotLeaderError)
        assert isinstance(error, NotAppliedError)
