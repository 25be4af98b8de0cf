"""Dissertation §6.4: linearizable reads with a read index, on the leader and on followers."""

import pytest

from pyraft import Configuration, NotLeaderError, ReadTimeoutError, Suffrage
from pyraft.configuration import Server
from pyraft.core.replication.heartbeat import Heartbeat
from pyraft.core.state.events import ReadIndexRequested
from pyraft.core.state.leadership import Leadership, PeerReplication
from pyraft.log import Log, LogType
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RpcHeader,
)
from pyraft.transport.base import IncomingRpc
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.leader_steps import SteppedLeader
from tests.support.nodes import S1_TO_S3, S1_TO_S5, GatedFSM, append_request, scripted_cluster, server


class Reads(SteppedLeader):
    """A leader that serves read index requests and records the results, in order, in ``answers``."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.answers = []

    def read(self, times=1):
        """Request a read index ``times`` times, then advance the clock slightly."""
        for _ in range(times):
            self.leader._reads.read(self.answers.append, self.leader._may_read())
        self.node.runtime.at += 0.001

    def hear(self, *ids, sent_at=None):
        """Record heartbeat responses from ``ids`` for a heartbeat sent at ``sent_at`` (default: now)."""
        for id in ids:
            self.leader._peers.replication(id).record_response(
                self.node.runtime.now() if sent_at is None else sent_at
            )
        self.leader._reads.poll()


# Step 1: the leader commits an entry of its own term


def test_new_leader_serves_no_read_before_committing_an_entry_of_its_term():
    """Until then, its commit index may lag behind writes that the previous leader acknowledged."""
    reads = Reads(is_new=True)
    reads.read()
    reads.hear("s2", "s3")
    assert reads.answers == []

    reads.hold("s2")
    no_op = reads.commit_index
    reads.node.runtime.at += 0.001
    reads.hear("s2")

    assert reads.answers == [no_op]


def test_heartbeats_from_before_the_first_commit_do_not_confirm_a_read():
    reads = Reads(is_new=True)
    reads.read()
    reads.hear("s2", "s3")

    reads.hold("s2")
    reads.leader._reads.poll()

    assert reads.answers == []


# Step 2: the leader records its commit index


def test_read_index_is_the_commit_index_at_request_time():
    reads = Reads()
    reads.read()
    asked_at = reads.commit_index

    reads.apply(b"later")
    reads.commit()
    reads.hear("s2")

    assert reads.answers == [asked_at] and asked_at < reads.commit_index


# Step 3: a quorum confirms the leadership


def test_heartbeats_from_before_the_request_do_not_confirm_a_read():
    reads = Reads()
    reads.hear("s2", "s3")
    reads.read()
    reads.leader._reads.poll()
    assert reads.answers == []

    reads.hear("s3")
    assert len(reads.answers) == 1


def test_read_in_cluster_of_five_needs_two_followers():
    reads = Reads(S1_TO_S5)
    reads.read()

    reads.hear("s4")
    assert reads.answers == []
    reads.hear("s5")

    assert len(reads.answers) == 1


def test_nonvoters_do_not_confirm_a_read():
    nonvoters = [Server(id, id, Suffrage.NONVOTER) for id in ("s4", "s5")]
    reads = Reads(Configuration((*S1_TO_S3.servers, *nonvoters)))
    reads.read()

    reads.hear("s4", "s5")
    assert reads.answers == []
    reads.hear("s2")

    assert len(reads.answers) == 1


def test_single_voter_confirms_a_read_immediately():
    reads = Reads(Configuration((Server("s1", "s1"),)))

    reads.read()

    assert reads.answers == [reads.commit_index]


def test_pending_reads_share_a_round_and_later_reads_share_the_next():
    reads = Reads()
    reads.read(times=1000)
    between = reads.node.runtime.now()
    reads.node.runtime.at += 0.001
    reads.read(times=10)

    reads.hear("s2", sent_at=between)
    assert len(reads.answers) == 1000
    reads.hear("s3")

    assert len(reads.answers) == 1010


def test_thousand_reads_during_a_round_need_only_one_more_round():
    never = 10 * WAIT_TIMEOUT
    with scripted_cluster(heartbeat_timeout=never, election_timeout=never, leader_lease_timeout=never) as s:
        s.become_leader()
        s.raft.apply(b"a").result(WAIT_TIMEOUT)
        gates = [Gate(s.s2), Gate(s.s3)]
        first = s.raft.read_index(WAIT_TIMEOUT)
        eventually(lambda: all(gate.held for gate in gates), "both peers receive a heartbeat")

        futures = [s.raft.read_index(WAIT_TIMEOUT) for _ in range(1000)]
        before = len(s.s2.received(AppendEntriesRequest))
        for gate in gates:
            gate.open()

        assert {future.result(WAIT_TIMEOUT) for future in [first, *futures]} == {s.raft.commit_index}
        assert len(s.s2.received(AppendEntriesRequest)) - before < 5


class Gate:
    """A gate that holds a peer's incoming RPCs in ``held`` until it is opened."""

    def __init__(self, peer):
        self.held = []
        self._answer, self._peer = peer.answer, peer
        peer.answer = self.held.append

    def open(self):
        self._peer.answer = self._answer
        for rpc in self.held:
            self._answer(rpc)


def test_heartbeat_response_is_timestamped_with_the_request_send_time():
    """A delayed response must not confirm the leadership for a time at which it may have ended."""
    node = server("1", term=2)
    session = PeerReplication(Server("s2", "s2"), Leadership(2, 0, node.config), node.runtime.now(), 2)
    asked_at = node.runtime.now() + 1.0
    node.runtime.at = asked_at

    class Slow:
        def call(self, peer, request, timeout):
            node.runtime.at += 5.0
            return AppendEntriesResponse(RpcHeader("s2", "s2"), 2, 1, True)

    heartbeat = Heartbeat(
        runtime=node.runtime,
        header=node.header,
        transport=Slow(),
        replication=session,
        to_main=lambda event: None,
        on_reachable=lambda: None,
        observe=lambda observation: None,
    )
    heartbeat._beat()

    assert session.contact == asked_at


def test_pending_read_fails_when_leader_steps_down():
    """A paused leader can resume with a pending read after another server has been elected."""
    reads = Reads()
    reads.read()

    reads.leader._stop()

    assert [type(answer) for answer in reads.answers] == [NotLeaderError]
    reads.hear("s2", "s3")
    assert len(reads.answers) == 1


# Step 4: the state machine reaches the read index


def test_confirmed_read_waits_for_the_state_machine():
    fsm = GatedFSM()
    with scripted_cluster(fsm=fsm) as s:
        s.become_leader()
        s.raft.apply(b"a")
        assert fsm.inside.wait(WAIT_TIMEOUT)
        committed = s.raft.commit_index

        reading = s.raft.read_index()
        rounds = lambda: s.raft.metrics()["read_round_seconds_count"]  # noqa: E731
        eventually(lambda: rounds() == 1)
        s.raft.read_index()
        eventually(lambda: rounds() == 2, "the second round is confirmed")
        assert not reading.done()
        fsm.gate.set()

        assert reading.result(WAIT_TIMEOUT) >= committed
        assert [log.data for log in fsm.applied] == [b"a"]


# Follower reads: the follower's side


def follows_s2(s, index, commit):
    """Replicate commands up to ``index`` from the leader s2 to s1."""
    commands = [Log(n, 2, LogType.COMMAND, b"%d" % n) for n in range(2, index + 1)]
    s.s2.sends(append_request(2, prev=(1, 1), logs=commands, commit=commit))


def serve_read_index(peer, index):
    """Make ``peer`` respond to ReadIndex requests with ``index``."""
    before = peer.answer

    def answering(rpc):
        if isinstance(rpc.request, ReadIndexRequest):
            rpc.respond(ReadIndexResponse(RpcHeader(peer.id, peer.id), 2, index))
        else:
            before(rpc)

    peer.answer = answering


def test_follower_gets_read_index_from_leader_and_waits_for_its_own_fsm():
    with scripted_cluster() as s:
        follows_s2(s, index=5, commit=3)
        serve_read_index(s.s2, 6)

        reading = s.raft.read_index()
        eventually(lambda: s.s2.received(ReadIndexRequest), "the leader receives ReadIndex")
        assert not s.s3.received(ReadIndexRequest)
        assert not reading.done()
        s.s2.sends(append_request(2, prev=(5, 2), logs=[Log(6, 2, data=b"6")], commit=6))

        assert reading.result(WAIT_TIMEOUT) == 6
        assert [log.data for log in s.fsm.applied] == [b"2", b"3", b"4", b"5", b"6"]


def test_follower_never_uses_its_own_commit_index_as_read_index():
    with scripted_cluster() as s:
        follows_s2(s, index=3, commit=3)
        eventually(lambda: s.raft.applied_index == 3)

        with pytest.raises(ReadTimeoutError):  # s2 ignores ReadIndex requests
            s.raft.read_index(0.05).result(WAIT_TIMEOUT)


def test_former_leader_rejects_read_index_request():
    answers = []
    with scripted_cluster() as s:
        s.become_leader()
        s.s2.sends(append_request(s.raft.term + 1, leader="s2"))

        s.raft._node.context.inbox.put(ReadIndexRequested(answers.append))

        eventually(lambda: answers, "the request is resolved")
    assert isinstance(answers[0], NotLeaderError)


# Follower reads: the leader's side


class ReadIndexRpc(IncomingRpc):
    """A ReadIndex RPC from a follower that records its responses in ``answers``."""

    def __init__(self, follower):
        self.answers = []
        super().__init__(ReadIndexRequest(RpcHeader(follower, follower)), self.answers.append)


def test_follower_read_needs_quorum_confirmation():
    reads, read_rpc = Reads(), ReadIndexRpc("s3")
    reads.leader._on_rpc(read_rpc)
    asked_at = reads.commit_index
    reads.node.runtime.at += 0.001
    assert read_rpc.answers == []

    reads.apply(b"later")
    reads.commit()
    reads.hear("s2")

    assert [answer.index for answer in read_rpc.answers] == [asked_at]


def test_follower_read_waits_for_an_entry_of_the_leaders_term():
    reads, read_rpc = Reads(is_new=True), ReadIndexRpc("s3")
    reads.leader._on_rpc(read_rpc)
    reads.node.runtime.at += 0.001
    reads.hear("s2", "s3")
    assert read_rpc.answers == []

    reads.hold("s2")
    reads.node.runtime.at += 0.001
    reads.hear("s2")

    assert [answer.index for answer in read_rpc.answers] == [reads.commit_index]
