"""Dissertation §6.4: reads without a log entry, by five steps, on the leader and on followers."""

from __future__ import annotations

import pytest

from pyraft import Configuration, NotLeaderError, ReadTimeoutError, Suffrage
from pyraft.configuration import Server
from pyraft.core.replication.heartbeat import Heartbeat
from pyraft.core.state.events import ReadIndexAsked
from pyraft.core.state.leadership import Leadership, Session
from pyraft.log import Log, LogType
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RpcHeader,
)
from pyraft.transport.base import IncomingRpc
from tests.support.leader_steps import Steps
from tests.support.nodes import (
    PATIENCE,
    S1_TO_S3,
    S1_TO_S5,
    GatedFSM,
    append_request,
    eventually,
    server,
    stage,
)


class Reads(Steps):
    """A leader that is asked for its read index.  ``answers``: what it said, in order."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.answers = []

    def read(self, times=1):
        """Ask, and let a little time pass."""
        for _ in range(times):
            self.leader._reads.read(self.answers.append, self.leader._may_read())
        self.node.runtime.at += 0.001

    def hear(self, *ids, sent_at=None):
        """These answer a heartbeat, which was sent just now if not said otherwise."""
        for id in ids:
            self.leader._peers.session_of(id).heard(self.node.runtime.now() if sent_at is None else sent_at)
        self.leader._reads.look()


# -- step 1: an entry of its own term ------------------------------------------------------------------


def test_a_new_leader_answers_nobody_before_it_has_committed_an_entry_of_its_term():
    """Until then its commit index may be behind what the leader before it has acknowledged."""
    reads = Reads(is_new=True)
    reads.read()
    reads.hear("s2", "s3")
    assert reads.answers == []

    reads.hold("s2")
    no_op = reads.commit_index
    reads.node.runtime.at += 0.001
    reads.hear("s2")

    assert reads.answers == [no_op]


def test_what_confirmed_it_before_that_commit_proves_nothing_about_the_time_after_it():
    reads = Reads(is_new=True)
    reads.read()
    reads.hear("s2", "s3")

    reads.hold("s2")
    reads.leader._reads.look()

    assert reads.answers == []


# -- step 2: the read index is the commit index when it is asked --------------------------------------


def test_the_read_index_is_the_commit_index_of_the_moment_it_was_asked_for():
    reads = Reads()
    reads.read()
    asked_at = reads.commit_index

    reads.apply(b"later")
    reads.commit()
    reads.hear("s2")

    assert reads.answers == [asked_at] and asked_at < reads.commit_index


# -- step 3: a majority confirms that it still leads ---------------------------------------------------


def test_a_majority_that_was_heard_before_the_question_does_not_count():
    reads = Reads()
    reads.hear("s2", "s3")
    reads.read()
    reads.leader._reads.look()
    assert reads.answers == []

    reads.hear("s3")
    assert len(reads.answers) == 1


def test_of_five_two_others_must_confirm():
    reads = Reads(S1_TO_S5)
    reads.read()

    reads.hear("s4")
    assert reads.answers == []
    reads.hear("s5")

    assert len(reads.answers) == 1


def test_servers_without_a_vote_confirm_nothing():
    nonvoters = [Server(id, id, Suffrage.NONVOTER) for id in ("s4", "s5")]
    reads = Reads(Configuration((*S1_TO_S3.servers, *nonvoters)))
    reads.read()

    reads.hear("s4", "s5")
    assert reads.answers == []
    reads.hear("s2")

    assert len(reads.answers) == 1


def test_a_leader_alone_needs_nobody():
    reads = Reads(Configuration((Server("s1", "s1"),)))

    reads.read()

    assert reads.answers == [reads.commit_index]


def test_all_who_wait_share_one_round_and_who_comes_later_shares_the_next():
    reads = Reads()
    reads.read(times=1000)
    between = reads.node.runtime.now()
    reads.node.runtime.at += 0.001
    reads.read(times=10)

    reads.hear("s2", sent_at=between)
    assert len(reads.answers) == 1000
    reads.hear("s3")

    assert len(reads.answers) == 1010


def test_a_thousand_reads_that_come_while_one_is_being_confirmed_cost_one_round():
    never = 10 * PATIENCE
    with stage(heartbeat_timeout=never, election_timeout=never, leader_lease_timeout=never) as s:
        s.make_it_lead()
        s.raft.apply(b"a").result(PATIENCE)
        gates = [Gate(s.s2), Gate(s.s3)]
        first = s.raft.read_index(PATIENCE)
        eventually(lambda: all(gate.held for gate in gates), "both are asked")

        futures = [s.raft.read_index(PATIENCE) for _ in range(1000)]
        before = len(s.s2.received(AppendEntriesRequest))
        for gate in gates:
            gate.open()

        assert {future.result(PATIENCE) for future in [first, *futures]} == {s.raft.commit_index}
        assert len(s.s2.received(AppendEntriesRequest)) - before < 5


class Gate:
    """Keeps what a peer would answer, in ``held``, until it is opened."""

    def __init__(self, peer):
        self.held = []
        self._answer, self._peer = peer.answer, peer
        peer.answer = self.held.append

    def open(self):
        self._peer.answer = self._answer
        for rpc in self.held:
            self._answer(rpc)


def test_an_answer_counts_from_when_its_question_was_sent():
    """A leader that is deposed meanwhile must not take the answer for one of later."""
    node = server("1", term=2)
    session = Session(Server("s2", "s2"), Leadership(2, 0, node.config), node.runtime.now(), 2)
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
        session=session,
        to_main=lambda event: None,
        on_reachable=lambda: None,
        observe=lambda observation: None,
    )
    heartbeat._beat()

    assert session.contact == asked_at


def test_whoever_waits_when_the_leader_is_deposed_gets_no_answer_from_it():
    """A leader that was frozen wakes up with a question from before, and another leads by now."""
    reads = Reads()
    reads.read()

    reads.leader._end()

    assert [type(answer) for answer in reads.answers] == [NotLeaderError]
    reads.hear("s2", "s3")
    assert len(reads.answers) == 1


# -- step 4: the state machine gets there ----------------------------------------------------------------


def test_a_read_that_is_confirmed_waits_for_the_state_machine():
    fsm = GatedFSM()
    with stage(fsm=fsm) as s:
        s.make_it_lead()
        s.raft.apply(b"a")
        assert fsm.inside.wait(PATIENCE)
        committed = s.raft.commit_index

        reading = s.raft.read_index()
        rounds = lambda: s.raft.metrics()["read_round_seconds_count"]  # noqa: E731
        eventually(lambda: rounds() == 1)
        s.raft.read_index()
        eventually(lambda: rounds() == 2, "so what the first one gave has been looked at")
        assert not reading.done()
        fsm.gate.set()

        assert reading.result(PATIENCE) >= committed
        assert [log.data for log in fsm.applied] == [b"a"]


# -- on a follower -----------------------------------------------------------------------------------------


def follows_s2(s, index, commit):
    """s1 has commands up to ``index`` from s2, which leads."""
    commands = [Log(n, 2, LogType.COMMAND, b"%d" % n) for n in range(2, index + 1)]
    s.s2.sends(append_request(2, prev=(1, 1), logs=commands, commit=commit))


def answer_reads(peer, index):
    """Let ``peer`` say that this is the read index."""
    before = peer.answer

    def answering(rpc):
        if isinstance(rpc.request, ReadIndexRequest):
            rpc.respond(ReadIndexResponse(RpcHeader(peer.id, peer.id), 2, index))
        else:
            before(rpc)

    peer.answer = answering


def test_a_follower_asks_the_leader_and_waits_for_its_own_state_machine():
    with stage() as s:
        follows_s2(s, index=6, commit=3)
        answer_reads(s.s2, 6)

        reading = s.raft.read_index()
        eventually(lambda: s.s2.received(ReadIndexRequest), "the leader is asked")
        assert not s.s3.received(ReadIndexRequest)
        assert not reading.done()
        s.s2.sends(append_request(2, prev=(6, 2), commit=6))

        assert reading.result(PATIENCE) == 6
        assert [log.data for log in s.fsm.applied] == [b"2", b"3", b"4", b"5", b"6"]


def test_a_follower_never_answers_by_its_own_commit_index():
    with stage() as s:
        follows_s2(s, index=3, commit=3)
        eventually(lambda: s.raft.applied_index == 3)

        with pytest.raises(ReadTimeoutError):  # s2 does not answer such questions
            s.raft.read_index(0.05).result(PATIENCE)


def test_a_server_that_leads_no_more_tells_nobody_a_read_index():
    answers = []
    with stage() as s:
        s.make_it_lead()
        s.s2.sends(append_request(s.raft.term + 1, leader="s2"))

        s.raft._node.context.inbox.put(ReadIndexAsked(answers.append))

        eventually(lambda: answers, "it has said something")
    assert isinstance(answers[0], NotLeaderError)


# -- the leader's side of that -------------------------------------------------------------------------------


class Question(IncomingRpc):
    """A follower's.  ``answers``: what it was told."""

    def __init__(self, follower):
        self.answers = []
        super().__init__(ReadIndexRequest(RpcHeader(follower, follower)), self.answers.append)


def test_a_followers_read_needs_the_same_confirmation_as_the_leaders_own():
    reads, question = Reads(), Question("s3")
    reads.leader._on_rpc(question)
    asked_at = reads.commit_index
    reads.node.runtime.at += 0.001
    assert question.answers == []

    reads.apply(b"later")
    reads.commit()
    reads.hear("s2")

    assert [answer.index for answer in question.answers] == [asked_at]


def test_a_followers_read_waits_for_an_entry_of_the_leaders_term_too():
    reads, question = Reads(is_new=True), Question("s3")
    reads.leader._on_rpc(question)
    reads.node.runtime.at += 0.001
    reads.hear("s2", "s3")
    assert question.answers == []

    reads.hold("s2")
    reads.node.runtime.at += 0.001
    reads.hear("s2")

    assert [answer.index for answer in question.answers] == [reads.commit_index]
