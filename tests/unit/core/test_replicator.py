"""When a stream of entries is given up, and when it is not; and where a peer is asked."""

import io
import threading
from dataclasses import replace
from math import inf

import pytest

from pyraft.config import Config
from pyraft.configuration import Configuration, Server
from pyraft.core.replication.replicator import Replicator
from pyraft.core.rules.election import LogPosition
from pyraft.core.state.events import PeerMatched
from pyraft.core.state.leadership import Leadership, Session
from pyraft.core.state.node_log import NodeLog
from pyraft.errors import TransportError
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore
from pyraft.messages import AppendEntriesResponse, InstallSnapshotResponse, RpcHeader
from pyraft.runtime.threads import ThreadRuntime
from pyraft.snapshots import SnapshotMeta
from tests.support.logs import entries, node_log
from tests.support.nodes import PATIENCE, ClockRuntime, eventually

LEADER, FOLLOWER = RpcHeader("n1", "n1.test:1"), RpcHeader("n2", "n2.test:1")


class Pipeline:
    def __init__(self, refuses, on_reply, on_error):
        self.refuses, self.on_reply, self.on_error = refuses, on_reply, on_error
        self.sent = []
        self.closed = False

    def send(self, request):
        if self.refuses:
            raise TransportError("too large")
        self.sent.append(request)

    def close(self):
        self.closed = True

    def answer(self):
        request = self.sent[-1]
        last = request.prev_log_entry + len(request.entries)
        self.on_reply(AppendEntriesResponse(FOLLOWER, 1, last, True))


class Peer:
    """Accepts every probe; streams are answered by the test, or refuse to carry anything."""

    def __init__(self, refuses=False):
        self.refuses = refuses
        self.pipelines = []
        self.probes = 0
        self.asked = []
        self.forgotten = []

    def forget(self, peer):
        self.forgotten.append(peer.id)

    def call(self, peer, request, timeout):
        self.probes += 1
        self.asked.append(request.prev_log_entry)
        return AppendEntriesResponse(FOLLOWER, 1, 0, request.prev_log_entry == 0, True)

    def pipeline(self, peer, on_reply, on_error):
        self.pipelines.append(Pipeline(self.refuses, on_reply, on_error))
        return self.pipelines[-1]


@pytest.fixture
def start():
    running = []

    def start(peer, first=4, log="111", snapshots=None):
        runtime = ThreadRuntime()
        session = Session(
            Server("n2", "n2.test:1"), Leadership(1, 0, Config(local_id="n1")), runtime.now(), first
        )
        facts = []
        replicator = Replicator(
            runtime=runtime,
            header=LEADER,
            log=node_log(log) if isinstance(log, str) else log,
            transport=peer,
            session=session,
            to_main=facts.append,
            snapshots=snapshots,
        )
        thread = threading.Thread(target=replicator.run)
        thread.start()
        running.append((session, replicator, thread))
        return replicator, facts

    yield start
    for session, replicator, thread in running:
        session.end()
        replicator.stop()
        thread.join(PATIENCE)


def test_a_heartbeat_that_returns_does_not_end_a_stream_that_owes_an_answer(start):
    peer = Peer()
    replicator, facts = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are on their way")
    stream = peer.pipelines[0]

    replicator.peer_is_reachable()
    stream.answer()  # stands behind it in the inbox, so both were looked at once this one was

    eventually(lambda: not replicator._window.in_flight, "the answer was looked at")
    assert (len(peer.pipelines), stream.closed) == (1, False)
    assert facts[-1].index == 3


def test_a_late_answer_on_a_stream_that_broke_is_none_to_what_the_next_one_carries(start):
    peer = Peer()
    replicator, _ = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are on their way")
    peer.pipelines[0].on_error(TransportError("broken"))
    eventually(lambda: len(peer.pipelines) == 2 and peer.pipelines[1].sent, "they are on their way again")

    peer.pipelines[0].answer()
    replicator.peer_is_reachable()  # ends a stream that owes no answer
    peer.pipelines[1].answer()

    eventually(lambda: not replicator._window.in_flight, "the answer was looked at")
    assert (len(peer.pipelines), peer.pipelines[1].closed) == (2, False)


def test_a_heartbeat_that_returns_makes_an_idle_stream_ask_again_what_the_peer_holds(start):
    peer = Peer()
    replicator, _ = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are on their way")
    peer.pipelines[0].answer()
    eventually(lambda: not replicator._window.in_flight, "the answer was looked at")
    probes = peer.probes

    replicator.peer_is_reachable()

    eventually(lambda: peer.probes > probes, "it probes")
    assert peer.pipelines[0].closed


STRANGER = RpcHeader("n3", "n2.test:1")


def test_the_word_of_another_server_at_the_peers_address_does_not_count(start, caplog):
    caplog.set_level("INFO", "pyraft")

    class Misled(Peer):
        def call(self, peer, request, timeout):
            return replace(super().call(peer, request, timeout), header=STRANGER)

    replicator, facts = start(Misled())

    eventually(lambda: replicator._failures.in_a_row >= 2, "its answers are failures")
    assert "expected n2 at n2.test:1, but n3 responded" in caplog.text
    assert not facts
    assert "n2" in replicator._transport.forgotten, "a new connection may lead to the right one"


def test_another_server_that_takes_over_a_stream_ends_it(start):
    peer = Peer()
    _, facts = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are on their way")
    known = len(facts)

    peer.pipelines[0].on_reply(AppendEntriesResponse(STRANGER, 1, 3, True))

    eventually(lambda: peer.pipelines[0].closed, "it ends")
    assert peer.forgotten == ["n2"], "a new connection may lead to the right one"
    assert facts[known:] == []


def test_an_accepted_probe_does_not_excuse_a_batch_that_never_gets_through(start):
    peer = Peer(refuses=True)
    replicator, _ = start(peer)

    eventually(lambda: replicator._failures.in_a_row >= 4, "the back-off grows")


class SlowToRead(InmemStore):
    """Each reading takes some seconds of the test's clock."""

    def __init__(self, runtime, seconds, entries):
        super().__init__()
        self._runtime, self._seconds = runtime, seconds
        self.store_logs(entries)

    def get_logs(self, first, last, max_bytes):
        self._runtime.at += self._seconds
        return super().get_logs(first, last, max_bytes)


def far_behind(seconds, entries):
    """A replicator that streams to a peer without any log; the test is its thread."""
    runtime, peer = ClockRuntime(), Peer()
    leadership = Leadership(1, 0, Config(local_id="n1"))
    session = Session(Server("n2", "n2.test:1"), leadership, runtime.now(), 1)
    replicator = Replicator(
        runtime=runtime,
        header=LEADER,
        log=NodeLog(SlowToRead(runtime, seconds, entries)),
        transport=peer,
        session=session,
        to_main=lambda event: None,
        snapshots=None,
    )
    assert replicator._open_stream()
    return runtime, replicator, peer.pipelines[0].sent


def test_a_peer_that_is_far_behind_leaves_the_interpreter_free_between_small_requests():
    runtime, replicator, sent = far_behind(0.001, entries("1" * 2000))

    for count in (1, 2, 3, 4):
        wake_at = replicator._send_what_is_due()
        assert [len(request.entries) for request in sent] == [512, 512, 512, 464][:count]
        if count < 4:
            assert wake_at == pytest.approx(runtime.at + 0.002)
            assert replicator._send_what_is_due() == wake_at  # news in between changes nothing
        runtime.at = wake_at


def test_a_slow_disk_does_not_make_a_peer_that_is_far_behind_wait_longer_still():
    runtime, replicator, sent = far_behind(3.0, entries("1" * 600))

    assert replicator._send_what_is_due() == pytest.approx(runtime.at + 0.02)
    assert len(sent) == 1


def test_a_request_from_the_store_is_bounded_in_bytes():
    large = [Log(index, 1, LogType.COMMAND, bytes(100_000)) for index in range(1, 20)]
    _, replicator, sent = far_behind(0.001, large)

    replicator._send_what_is_due()

    assert len(sent[0].entries) in (2, 3)


def test_beside_commands_a_peer_that_is_far_behind_gets_less_at_once_and_rarer():
    runtime, replicator, sent = far_behind(0.001, entries("1" * 2000))
    append(replicator, 10)

    wake_at = replicator._send_what_is_due()

    assert [len(request.entries) for request in sent] == [160]
    assert wake_at == pytest.approx(runtime.at + 0.008)
    runtime.at += 1.0  # no further command
    wake_at = replicator._send_what_is_due()
    assert [len(request.entries) for request in sent] == [160, 512]
    assert wake_at == pytest.approx(runtime.at + 0.002)


def test_the_end_of_the_log_does_not_run_away_from_a_peer_that_is_far_behind():
    runtime, replicator, _sent = far_behind(0.001, entries("1" * 20_000))
    missing = [20_000]

    for _ in range(20):
        append(replicator, 100)  # in the time of one piece and its rest
        runtime.at = replicator._send_what_is_due()
        missing.append(replicator._entries.last.index - replicator._progress.next + 1)

    assert missing[-1] < missing[0] - 20 * 100


def test_nor_does_it_where_commands_are_large_and_few_of_them_fit_into_a_request():
    large = [Log(index, 1, LogType.COMMAND, bytes(10_000)) for index in range(1, 601)]
    runtime, replicator, sent = far_behind(0.001, large)
    began = runtime.at

    for _ in range(8):
        log = replicator._entries
        log.stage([Log(log.last.index + 1 + n, 1, LogType.COMMAND, bytes(10_000)) for n in range(16)])
        log.write_staged()
        log._recent = ()  # as they are once more have come
        runtime.at = replicator._send_what_is_due()

    assert {len(request.entries) for request in sent} == {26}
    assert runtime.at - began < 8 * 0.004  # without the long rests


class SlowLink:
    """Between a replicator and its peer.  Heartbeats pass beside it; the test is the replicator's thread.

    Attributes:
        given_up: streams, and after how long.
        loses: it swallows what is sent, until the next stream.
    """

    def __init__(self, logs, bytes_per_second, transport_patience=inf):
        self.runtime, self.replicator, _ = far_behind(0.0, logs)
        self.pipelines = self.replicator._transport.pipelines
        self.session = self.replicator._session
        self.bytes_per_second = bytes_per_second
        self.transport_patience = transport_patience
        self.given_up = []
        self.loses = False

    @property
    def is_done(self):
        return self.session.holds == self.replicator._entries.last.index

    def carry(self, seconds):
        """Let that much time pass, or less if the peer has everything before."""
        until = self.runtime.at + seconds
        while self.runtime.at < until and not self.is_done:
            self._step()

    def _step(self):
        replicator, runtime = self.replicator, self.runtime
        if replicator._stream is None:
            self.loses = False
            replicator._open_stream()
        wake_at = replicator._send_what_is_due()
        if not replicator._window.in_flight:
            runtime.at = wake_at
            return
        began, sent = replicator._window.silent_since(), replicator._window.in_flight[0]
        arrives_at = inf if self.loses else began + sent.size / self.bytes_per_second
        breaks_at = began + self.transport_patience
        runtime.at = (
            max(runtime.at, min(wake_at, arrives_at, breaks_at)) + 1e-6
        )  # or rounding would stop the clock
        self.session.heard(runtime.at)
        if runtime.at >= arrives_at:
            last = sent.request.prev_log_entry + len(sent.request.entries)
            self.pipelines[-1].on_reply(AppendEntriesResponse(FOLLOWER, 1, last, True))
            replicator._take_answers()
        elif runtime.at >= breaks_at:
            replicator._give_up_stream(TransportError("no answer"))
        else:
            replicator._check_progress()
        if replicator._stream is None:
            self.given_up.append(runtime.at - began)


def commands(*sizes):
    return [Log(index, 1, LogType.COMMAND, bytes(size)) for index, size in enumerate(sizes, 1)]


def test_a_command_that_takes_longer_than_the_usual_patience_gets_through():
    link = SlowLink(commands(2_900_000, 1), bytes_per_second=300_000)

    link.carry(seconds=60)

    assert link.is_done
    assert link.given_up == pytest.approx([2, 4, 8])


def test_a_link_that_was_slow_gets_the_same_patience_for_the_next_large_command():
    link = SlowLink(commands(*[900_000, *[10] * 100] * 9), bytes_per_second=300_000)

    link.carry(seconds=60)

    assert link.is_done
    assert link.given_up == pytest.approx([2])


def test_a_slow_link_gets_smaller_requests_so_that_no_transport_loses_its_patience():
    link = SlowLink(commands(*[1000] * 200), bytes_per_second=5_000, transport_patience=10)

    link.carry(seconds=200)

    assert link.is_done


def test_a_dead_connection_to_a_live_peer_is_noticed_as_fast_each_time():
    link = SlowLink(commands(*[10_000] * 1000), bytes_per_second=10_000_000)

    for _ in range(3):
        link.loses = True
        link.carry(seconds=2.1)

    assert link.given_up == pytest.approx([2, 2, 2])


def test_a_link_that_is_no_longer_slow_gives_the_patience_back():
    link = SlowLink(commands(900_000), bytes_per_second=300_000)
    link.carry(seconds=60)
    assert link.replicator._window.patience == 4

    link.runtime.at += 20
    append(link.replicator, 1)
    link.carry(seconds=60)

    assert link.replicator._window.patience == 4
    link.runtime.at += 20
    append(link.replicator, 1)
    link.carry(seconds=60)
    assert link.replicator._window.patience == 2


def append(replicator, count):
    log = replicator._entries
    log.stage(entries("1" * count, first=log.last.index + 1))
    log.write_staged()


def test_what_is_in_memory_is_sent_without_a_pause():
    _, replicator, sent = far_behind(0.001, entries("1"))
    replicator._progress.next = 2
    for first in (2, 2002):
        replicator._entries.stage(entries("1" * 2000, first=first))
        replicator._entries.write_staged()
        replicator._send_what_is_due()

    assert [len(request.entries) for request in sent] == [2000, 2000]


# ── entries that the main thread sends itself ──


class Watched(Pipeline):
    """Knows which thread sent, and can be told to keep it there."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.senders = []
        self.inside, self.gate = threading.Event(), threading.Event()
        self.gate.set()

    def send(self, request):
        super().send(request)
        self.senders.append(threading.get_ident())
        self.inside.set()
        assert self.gate.wait(PATIENCE)


class WatchedPeer(Peer):
    def pipeline(self, peer, on_reply, on_error):
        self.pipelines.append(Watched(self.refuses, on_reply, on_error))
        return self.pipelines[-1]


def stage(replicator, *data):
    """What the leader does with new commands, up to its own write."""
    log = replicator._entries
    before = log.last
    logs = [Log(before.index + 1 + number, 1, data=each) for number, each in enumerate(data)]
    size = log.stage(logs)
    later = replicator.offer(logs, size, before, replicator._runtime.now())
    log.write_staged()
    return later


@pytest.fixture
def parked(start):
    """A replicator whose peer has everything, and its stream."""
    peer = WatchedPeer()
    replicator, facts = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are on their way")
    stream = peer.pipelines[0]
    stream.answer()
    eventually(lambda: not replicator._window.in_flight and replicator._turn._free, "the thread waits again")
    return replicator, stream, facts


def indexes(stream):
    return [[log.index for log in request.entries] for request in stream.sent]


def test_a_command_on_its_own_is_sent_by_the_thread_that_brings_it(parked):
    replicator, stream, _ = parked

    stage(replicator, b"x")

    assert indexes(stream)[-1] == [4]
    assert (stream.sent[-1].prev_log_entry, stream.sent[-1].prev_log_term) == (3, 1)
    assert stream.senders[-1] == threading.get_ident()


def test_a_command_behind_one_that_is_on_its_way_is_left_to_the_replicator(parked):
    replicator, stream, _ = parked
    stage(replicator, b"x")
    sent = len(stream.sent)

    stage(replicator, b"y", b"z")

    eventually(lambda: len(stream.sent) > sent, "the next ones are sent")
    assert indexes(stream)[-1] == [5, 6]
    assert stream.senders[-1] != threading.get_ident()


@pytest.mark.parametrize("data", [[b"x"] * 64, [b"x" * 40_000]], ids=["many", "large"])
def test_much_at_once_is_left_to_the_replicator(parked, data):
    replicator, stream, _ = parked
    sent = len(stream.sent)

    stage(replicator, *data)

    eventually(lambda: len(stream.sent) > sent, "they are sent")
    assert stream.senders[-1] != threading.get_ident()


def test_what_is_offered_while_the_replicator_works_is_sent_by_it_afterwards(parked):
    replicator, stream, _ = parked
    stream.gate.clear()
    stream.inside.clear()
    stage(replicator, *[b"x"] * 64)
    assert stream.inside.wait(PATIENCE)
    sent = len(stream.sent)

    stage(replicator, b"y")  # would wait at the gate for ever if it were sent here
    assert len(stream.sent) == sent
    stream.gate.set()
    stream.answer()

    eventually(lambda: indexes(stream)[-1] == [68], "it is sent after them")


def test_a_replicator_that_wakes_while_the_main_thread_sends_waits_for_its_turn(parked):
    replicator, stream, _ = parked
    stream.gate.clear()
    stream.inside.clear()
    main = threading.Thread(target=stage, args=(replicator, b"x"))
    main.start()
    assert stream.inside.wait(PATIENCE)
    sent = len(stream.sent)

    replicator._entries.stage([Log(5, 1, data=b"y")])
    replicator.poke()
    stream.answer()
    eventually(lambda: replicator._turn._is_wanted, "it is awake")
    assert len(stream.sent) == sent
    stream.gate.set()

    eventually(lambda: indexes(stream)[-1] == [5], "it goes on once it has its turn")
    main.join(PATIENCE)
    assert indexes(stream)[-2] == [4]


def test_an_answer_that_leaves_nothing_to_do_waits_for_whoever_looks_next(parked):
    replicator, stream, facts = parked
    for index in range(4, 40):
        stage(replicator, b"x")
        stream.answer()
        assert facts[-1].index == index  # the leader knows at once
    eventually(lambda: not replicator._window.in_flight, "the thread has looked")

    senders = stream.senders[-36:]
    assert senders.count(threading.get_ident()) > 30  # the thread may have been awake now and then


def test_the_peer_hears_of_a_commit_although_nothing_woke_the_replicator(parked):
    replicator, stream, _ = parked
    stage(replicator, b"x")
    stream.answer()
    replicator._session.leadership.commit_index = 4

    eventually(lambda: stream.sent[-1].leader_commit_index == 4, "the news of the commit")
    assert not stream.sent[-1].entries


def test_after_a_long_silence_the_replicator_is_to_be_poked_when_the_write_is_done(parked):
    """Or else nobody would look for the answer before its long wait is over."""
    replicator, stream, _ = parked
    replicator._session.leadership.commit_index = 3
    eventually(lambda: stream.sent[-1].leader_commit_index == 3, "the news of the commit")
    stream.answer()
    eventually(
        lambda: replicator._turn._free and replicator._wakes_at > replicator._runtime.now() + 0.5,
        "it waits for long",
    )

    assert stage(replicator, b"x")


def test_a_refused_command_is_looked_at_at_once(parked):
    replicator, stream, _ = parked
    stage(replicator, b"x")

    stream.on_reply(AppendEntriesResponse(FOLLOWER, 1, 0, False, True))

    eventually(lambda: stream.closed, "it goes back to probing")


def test_a_stream_that_breaks_under_the_main_threads_hands_is_given_up_by_the_replicator(parked):
    replicator, stream, _ = parked
    stream.refuses = True

    stage(replicator, b"x")

    eventually(lambda: stream.closed, "the stream is given up")
    eventually(lambda: replicator._failures.in_a_row or replicator._transport.probes > 1, "it probes")


def test_a_tick_that_finds_the_stream_broken_does_not_end_the_thread(parked):
    replicator, stream, _ = parked
    stream.refuses = True
    replicator._session.leadership.commit_index = 3

    eventually(lambda: stream.closed, "the tick finds it broken")
    eventually(lambda: len(replicator._transport.pipelines) > 1, "a new stream is opened")


def test_an_answer_that_came_before_the_stream_broke_counts(parked):
    replicator, stream, facts = parked
    stage(replicator, b"x")
    stream.answer()
    stream.on_error(TransportError("the peer has gone"))

    eventually(lambda: replicator._transport.asked, "it probes")
    assert [fact.index for fact in facts if isinstance(fact, PeerMatched)][-1] == 4


class HoldsMore(Peer):
    """Has taken entries of which the leader does not know that they are committed; lost its disk, once."""

    last = 3

    def call(self, peer, request, timeout):
        super().call(peer, request, timeout)
        return AppendEntriesResponse(FOLLOWER, 1, self.last, request.prev_log_entry <= self.last, True)


def test_what_a_peer_holds_is_asked_for_and_not_sent_again(start):
    peer = HoldsMore()
    replicator, _ = start(peer, first=2)

    eventually(lambda: peer.pipelines, "a stream is opened")

    assert peer.asked == [1, 3]
    assert replicator._progress.next == 4


def test_whoever_may_have_lost_its_disk_is_asked_first_for_what_is_committed(start):
    """An empty server takes notice when it refuses, and of no more than that (rules/membership.py)."""
    peer = HoldsMore()
    start(peer, first=2)
    eventually(lambda: peer.pipelines, "a stream is opened")
    del peer.asked[:]
    peer.last = 0

    peer.pipelines[0].on_error(TransportError("the peer has gone"))

    eventually(lambda: len(peer.pipelines) > 1, "a new stream is opened")
    assert peer.asked == [1, 0]


class BreaksStreams(HoldsMore):
    """Lags, says so, and cannot be sent what it lacks."""

    last = 1

    def __init__(self, how):
        super().__init__()
        self.how = how

    def pipeline(self, peer, on_reply, on_error):
        if self.how == "cannot be opened":
            self.pipelines.append(None)
            raise TransportError("nobody serves there")
        pipeline = super().pipeline(peer, on_reply, on_error)
        pipeline.refuses = self.how == "refuses a batch"
        if self.how == "breaks later":
            pipeline.send = lambda request: on_error(TransportError("too large"))
        return pipeline


@pytest.mark.parametrize("how", ["cannot be opened", "refuses a batch", "breaks later"])
def test_after_every_kind_of_failure_the_peer_is_asked_for_what_is_committed_and_left_alone_longer(
    start, how
):
    peer = BreaksStreams(how)
    replicator, _ = start(peer, first=3)

    eventually(lambda: replicator._failures.in_a_row >= 5, "the back-off grows")

    assert peer.asked[:6] == [2, 1] * 3
    assert len(peer.pipelines) <= 6  # one failure more may have come meanwhile


class GoServer(Peer):
    """Has entries of these terms from ``first`` on, behind a snapshot, and says no more than where they end."""

    def __init__(self, first, terms):
        super().__init__()
        self.terms = dict(enumerate(map(int, terms), first))

    def call(self, peer, request, timeout):
        super().call(peer, request, timeout)
        has_it = request.prev_log_entry in (0, *self.terms) and (
            self.terms.get(request.prev_log_entry, 0) == request.prev_log_term
        )
        return AppendEntriesResponse(FOLLOWER, 1, max(self.terms), has_it, True)


@pytest.mark.parametrize(
    ("first", "terms", "asked"),
    [
        (4, "1", [3, 4]),
        (4, "1111111", [3, 10]),
        (4, "1110000", [3, 10, 9, 8, 7, 6]),  # one by one: a larger step might lead behind its first entry
        (1, "1111000000", [3, 10, 9, 8, 7, 6, 5, 4]),
        (1, "1100000000", [3, 10, 9, 8, 7, 6, 5, 4, 3, 2]),
        (1, "110", [3, 2]),
    ],
)
def test_a_go_server_is_asked_at_its_end_before_it_is_sent_an_older_snapshot(start, first, terms, asked):
    """It would take that, and its state would go back; with entries behind it, it would refuse what follows."""
    peer = GoServer(first, terms)
    start(peer, first=4, log="1" * 12)

    eventually(lambda: peer.pipelines, "a stream is opened")

    assert peer.asked == asked


@pytest.mark.parametrize("first", [4, 81])
def test_a_go_server_with_many_leftovers_is_brought_up_to_date_although_its_connection_breaks(start, first):
    peer = GoServer(1, "1" * 5 + "0" * 60)
    answer = peer.call

    def call(peer_asked, request, timeout):
        if peer.probes % 10 == 9:
            peer.probes += 1
            raise TransportError("the connection broke")
        return answer(peer_asked, request, timeout)

    peer.call = call
    start(peer, first=first, log="1" * 90)

    eventually(lambda: peer.pipelines, "a stream is opened")

    assert peer.asked[-1] == 5
    assert len(peer.asked) < 100


class FullDisk(GoServer):
    """Accepts probes, and cannot store entries."""

    def pipeline(self, peer, on_reply, on_error):
        pipeline = super().pipeline(peer, on_reply, on_error)
        pipeline.send = lambda request: on_reply(AppendEntriesResponse(FOLLOWER, 1, max(self.terms), False))
        return pipeline


def test_a_go_server_that_cannot_store_entries_is_left_alone_longer_and_longer(start):
    peer = FullDisk(1, "111")
    replicator, _ = start(peer, log="1" * 12)

    eventually(lambda: replicator._failures.in_a_row >= 5, "the back-off grows")

    assert len(peer.pipelines) <= 6  # one failure more may have come meanwhile
    assert set(peer.asked) == {3}  # not further and further back


def behind_a_snapshot(index, count):
    """A leader's log that begins with ``count`` entries behind the snapshot of entry ``index``."""
    store = InmemStore()
    store.store_logs(entries("1" * count, index + 1))
    return NodeLog(store, LogPosition(1, index))


class NewestSnapshot:
    """Of everything up to ``index``."""

    def __init__(self, index):
        self.meta = SnapshotMeta("1", index, 1, Configuration(), 1, 1)

    def open_newest(self):
        return self.meta, io.BytesIO(b"x")


class TakesSnapshots(GoServer):
    """Has entries behind each one which differ from the leader's, so it refuses what follows; or has no room."""

    def __init__(self, has_room):
        super().__init__(1, "0" * 50)
        self.has_room, self.sent = has_room, 0

    def install_snapshot(self, peer, request, source, *_):
        self.sent += 1
        if not self.has_room:
            raise TransportError("its disk is full")
        return InstallSnapshotResponse(FOLLOWER, 1, True)


@pytest.mark.parametrize("has_room", [True, False])
def test_a_snapshot_that_does_not_help_is_sent_again_only_after_a_growing_pause(start, caplog, has_room):
    caplog.set_level("INFO", "pyraft")
    peer = TakesSnapshots(has_room)
    log = behind_a_snapshot(20, 60)
    replicator, _ = start(peer, first=71, log=log, snapshots=NewestSnapshot(20))

    eventually(lambda: replicator._failures.in_a_row >= 5, "the back-off grows")

    assert peer.sent <= 6  # one failure more may have come meanwhile
    assert sum("failed to reach" in message for message in caplog.messages) == (not has_room)


class GivesHints(GoServer):
    """A Python server: all entries of a later term than the leader's differ, and it says where they begin."""

    def call(self, peer, request, timeout):
        response = super().call(peer, request, timeout)
        agrees = max(index for index, term in self.terms.items() if term <= request.prev_log_term)
        return response if response.success else replace(response, hint_index=agrees, hint_term=1)


def test_a_hint_from_before_the_leaders_log_is_followed_in_one_step(start):
    peer = GivesHints(1, "1" * 20 + "2" * 40)
    start(peer, first=71, log=behind_a_snapshot(20, 60))

    eventually(lambda: peer.pipelines, "a stream is opened")

    assert peer.asked[:2] == [70, 20]


def test_a_command_does_not_overtake_the_news_that_the_peer_is_back(parked):
    """On the old stream it might wait for ever; the news has been put, and the thread has not taken it."""
    replicator, stream, _ = parked
    replicator._inbox.put = lambda event: None
    sent = len(stream.sent)
    replicator.peer_is_reachable()

    stage(replicator, b"x")

    assert len(stream.sent) == sent
    del replicator._inbox.put
    replicator.peer_is_reachable()
    eventually(lambda: len(replicator._transport.pipelines) > 1, "a new stream is opened")


@pytest.mark.parametrize(("batches", "sent_by_main"), [("111", 2), ("12", 1), ("21", 1)])
def test_the_main_thread_sends_one_command_behind_another_and_leaves_the_rest_to_wait(batches, sent_by_main):
    runtime, replicator, sent = far_behind(0.0, entries("1"))
    replicator._send_what_is_due()
    replicator._transport.pipelines[0].answer()
    replicator._turn.give_back()  # as the thread does when it parks
    log = replicator._entries

    for count in map(int, batches):
        before = log.last
        logs = entries("1" * count, first=before.index + 1)
        replicator.offer(logs, log.stage(logs), before, runtime.now())

    assert len(sent) - 1 == sent_by_main
