"""Tests for the replicator: pipeline failures, flow control, inline sends and probing."""

import io
import threading
from collections import deque
from dataclasses import replace
from math import inf
from types import SimpleNamespace

import pytest

from pyraft.config import Config
from pyraft.configuration import Configuration, Server
from pyraft.core.replication.append_entries import ResponseHandler
from pyraft.core.replication.progress import PeerProgress
from pyraft.core.rules.election import LogPosition
from pyraft.core.state.events import PeerMatched
from pyraft.core.state.leadership import Leadership, PeerReplication
from pyraft.core.state.node_log import NodeLog
from pyraft.errors import TransportError
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore
from pyraft.messages import AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotResponse, RpcHeader
from pyraft.runtime.threads import ThreadRuntime
from pyraft.snapshots import SnapshotMeta
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.logs import entries, node_log
from tests.support.nodes import ManualClockRuntime
from tests.support.replicators import make_replicator

LEADER, FOLLOWER = RpcHeader("n1", "n1.test:1"), RpcHeader("n2", "n2.test:1")


class Pipeline:
    def __init__(self, rejects, on_reply, on_error):
        self.rejects, self.on_reply, self.on_error = rejects, on_reply, on_error
        self.sent = []
        self.closed = False

    def send(self, request):
        if self.rejects:
            raise TransportError("too large")
        self.sent.append(request)

    def close(self):
        self.closed = True

    def answer(self):
        request = self.sent[-1]
        last = request.prev_log_entry + len(request.entries)
        self.on_reply(AppendEntriesResponse(FOLLOWER, 1, last, True))


class Peer:
    """A transport whose peer responds to every probe. The test drives its pipelines, which can reject sends."""

    def __init__(self, rejects=False):
        self.rejects = rejects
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
        self.pipelines.append(Pipeline(self.rejects, on_reply, on_error))
        return self.pipelines[-1]


@pytest.fixture
def start():
    running = []

    def start(peer, first=4, log="111", snapshots=None):
        runtime = ThreadRuntime()
        session = PeerReplication(
            Server("n2", "n2.test:1"), Leadership(1, 0, Config(local_id="n1")), runtime.now(), first
        )
        facts = []
        replicator = make_replicator(
            runtime=runtime,
            header=LEADER,
            log=node_log(log) if isinstance(log, str) else log,
            transport=peer,
            replication=session,
            to_main=facts.append,
            snapshots=snapshots,
        )
        thread = threading.Thread(target=replicator.run)
        thread.start()
        running.append((session, replicator, thread))
        return replicator, facts

    yield start
    for session, replicator, thread in running:
        session.invalidate()
        replicator.stop()
        thread.join(WAIT_TIMEOUT)


def test_recovered_heartbeat_does_not_close_pipeline_with_inflight_request(start):
    peer = Peer()
    replicator, facts = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are in flight")
    stream = peer.pipelines[0]

    replicator.peer_is_reachable()
    stream.answer()  # Queued after the notification, so once this response is handled, both have been.

    eventually(lambda: not replicator._window.in_flight, "the response is handled")
    assert (len(peer.pipelines), stream.closed) == (1, False)
    assert facts[-1].index == 3


def test_late_response_from_broken_pipeline_is_ignored(start):
    peer = Peer()
    replicator, _ = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are in flight")
    peer.pipelines[0].on_error(TransportError("broken"))
    eventually(lambda: len(peer.pipelines) == 2 and peer.pipelines[1].sent, "the entries are resent")

    peer.pipelines[0].answer()
    replicator.peer_is_reachable()  # closes a pipeline that has nothing in flight
    peer.pipelines[1].answer()

    eventually(lambda: not replicator._window.in_flight, "the response is handled")
    assert (len(peer.pipelines), peer.pipelines[1].closed) == (2, False)


def test_recovered_heartbeat_makes_idle_pipeline_probe_again(start):
    peer = Peer()
    replicator, _ = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are in flight")
    peer.pipelines[0].answer()
    eventually(lambda: not replicator._window.in_flight, "the response is handled")
    probes = peer.probes

    replicator.peer_is_reachable()

    eventually(lambda: peer.probes > probes, "the replicator probes")
    assert peer.pipelines[0].closed


WRONG_SERVER = RpcHeader("n3", "n2.test:1")


def test_response_from_wrong_server_is_treated_as_failure(start, caplog):
    caplog.set_level("INFO", "pyraft")

    class Misled(Peer):
        def call(self, peer, request, timeout):
            return replace(super().call(peer, request, timeout), header=WRONG_SERVER)

    replicator, facts = start(Misled())

    eventually(lambda: replicator._backoff.consecutive_failures >= 2, "the responses count as failures")
    assert "expected n2 at n2.test:1, but n3 responded" in caplog.text
    assert not facts
    assert "n2" in replicator._transport.forgotten, "a new connection may reach the right server"


def test_no_later_response_from_the_wrong_server_counts_either():
    runtime, facts, events = ThreadRuntime(), [], []
    replication = PeerReplication(Server("n2", "n2.test:1"), Leadership(1, 0, Config(local_id="n1")), 0.0, 4)
    handler = ResponseHandler(
        runtime, replication, node_log("111"), facts.append, SimpleNamespace(put=events.append)
    )
    stream = SimpleNamespace(outstanding=deque(["first", "second"]))

    for _ in range(2):
        handler.on_response(stream, AppendEntriesResponse(WRONG_SERVER, 1, 3, True))

    assert ["but n3 responded" in str(event.error) for event in events] == [True, True]
    assert not facts


def test_response_from_wrong_server_closes_pipeline(start):
    peer = Peer()
    _, facts = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are in flight")
    known = len(facts)

    peer.pipelines[0].on_reply(AppendEntriesResponse(WRONG_SERVER, 1, 3, True))

    eventually(lambda: peer.pipelines[0].closed, "the pipeline is closed")
    assert peer.forgotten == ["n2"], "a new connection may reach the right server"
    assert facts[known:] == []


def test_successful_probe_does_not_reset_backoff_for_failing_batch(start):
    peer = Peer(rejects=True)
    replicator, _ = start(peer)

    eventually(lambda: replicator._backoff.consecutive_failures >= 4, "the backoff grows")


class SlowToRead(InmemStore):
    """A log store in which each read advances the test clock by ``seconds``."""

    def __init__(self, runtime, seconds, entries):
        super().__init__()
        self._runtime, self._seconds = runtime, seconds
        self.store_logs(entries)

    def get_logs(self, first, last, max_bytes):
        self._runtime.at += self._seconds
        return super().get_logs(first, last, max_bytes)


def far_behind(seconds, entries):
    """Create a replicator with an open pipeline to an empty peer. The test acts as its thread."""
    runtime, peer = ManualClockRuntime(), Peer()
    leadership = Leadership(1, 0, Config(local_id="n1"))
    session = PeerReplication(Server("n2", "n2.test:1"), leadership, runtime.now(), 1)
    replicator = make_replicator(
        runtime=runtime,
        header=LEADER,
        log=NodeLog(SlowToRead(runtime, seconds, entries)),
        transport=peer,
        replication=session,
        to_main=lambda event: None,
        snapshots=None,
    )
    assert replicator._open_stream()
    return runtime, replicator, peer.pipelines[0].sent


def test_catch_up_does_not_pause_while_no_commands_arrive():
    _, replicator, sent = far_behind(0.001, entries("1" * 5000))

    replicator._send_pending()

    assert [len(request.entries) for request in sent][:2] == [2048, 2048]


def test_slow_disk_does_not_lengthen_catch_up_pause_beyond_limit():
    runtime, replicator, sent = far_behind(0.2, entries("1" * 600))
    append(replicator, 10)

    assert replicator._send_pending() == pytest.approx(runtime.at + 0.02)
    assert len(sent) == 1


def test_request_read_from_store_is_limited_in_bytes():
    large = [Log(index, 1, LogType.COMMAND, bytes(100_000)) for index in range(1, 20)]
    _, replicator, sent = far_behind(0.001, large)

    replicator._send_pending()

    assert len(sent[0].entries) in (2, 3)


def test_catch_up_is_throttled_further_under_write_load():
    runtime, replicator, sent = far_behind(0.001, entries("1" * 2000))
    append(replicator, 10)

    wake_at = replicator._send_pending()

    assert [len(request.entries) for request in sent] == [160]
    assert wake_at == pytest.approx(runtime.at + 0.008)
    assert replicator._send_pending() == wake_at  # an early wakeup changes nothing
    replicator._transport.pipelines[0].answer()
    replicator._process_responses()
    runtime.at += 1.0  # no further command
    replicator._send_pending()
    assert [len(request.entries) for request in sent] == [160, 1840]


def test_catch_up_outpaces_log_growth():
    runtime, replicator, _sent = far_behind(0.001, entries("1" * 20_000))
    missing = [20_000]

    for _ in range(20):
        append(replicator, 100)  # during one request and the following pause
        runtime.at = replicator._send_pending()
        missing.append(replicator._entries.last.index - replicator._progress.next + 1)

    assert missing[-1] < missing[0] - 20 * 100


def test_catch_up_outpaces_log_growth_with_large_commands():
    large = [Log(index, 1, LogType.COMMAND, bytes(10_000)) for index in range(1, 601)]
    runtime, replicator, sent = far_behind(0.001, large)
    began = runtime.at

    for _ in range(8):
        log = replicator._entries
        log.stage([Log(log.last.index + 1 + n, 1, LogType.COMMAND, bytes(10_000)) for n in range(16)])
        log.write_staged()
        log._recent = ()  # evicted, as they would be by later entries
        runtime.at = replicator._send_pending()

    assert {len(request.entries) for request in sent} == {26}
    assert runtime.at - began < 8 * 0.004  # no long pauses


class SlowLink:
    """A slow link between a replicator and its peer. Heartbeats bypass it, and the test acts as the thread.

    Attributes:
        abandoned: Seconds after which each abandoned pipeline was closed.
        loses: Whether the link drops all requests until the next pipeline opens.
    """

    def __init__(self, logs, bytes_per_second, transport_timeout=inf):
        self.runtime, self.replicator, _ = far_behind(0.0, logs)
        self.pipelines = self.replicator._transport.pipelines
        self.session = self.replicator._replication
        self.bytes_per_second = bytes_per_second
        self.transport_timeout = transport_timeout
        self.abandoned = []
        self.loses = False

    @property
    def is_done(self):
        return self.session.acked_index == self.replicator._entries.last.index

    def carry(self, seconds):
        """Advance by ``seconds``, stopping early once the peer has caught up."""
        until = self.runtime.at + seconds
        while self.runtime.at < until and not self.is_done:
            self._step()

    def _step(self):
        replicator, runtime = self.replicator, self.runtime
        if replicator._stream is None:
            self.loses = False
            replicator._window.on_probe_accepted(self.session.acked_index)
            replicator._open_stream()
        wake_at = replicator._send_pending()
        if not replicator._window.in_flight:
            runtime.at = wake_at
            return
        began, sent = replicator._window.silent_since(), replicator._window.in_flight[0]
        arrives_at = inf if self.loses else began + sent.size / self.bytes_per_second
        breaks_at = began + self.transport_timeout
        runtime.at = (
            max(runtime.at, min(wake_at, arrives_at, breaks_at)) + 1e-6
        )  # otherwise rounding could stop the clock
        self.session.record_response(runtime.at)
        if runtime.at >= arrives_at:
            last = sent.request.prev_log_entry + len(sent.request.entries)
            self.pipelines[-1].on_reply(AppendEntriesResponse(FOLLOWER, 1, last, True))
            replicator._process_responses()
        elif runtime.at >= breaks_at:
            replicator._abandon_stream(TransportError("no answer"))
        else:
            replicator._check_progress()
        if replicator._stream is None:
            self.abandoned.append(runtime.at - began)


def commands(*sizes):
    return [Log(index, 1, LogType.COMMAND, bytes(size)) for index, size in enumerate(sizes, 1)]


def test_timeout_doubles_until_large_command_gets_through():
    link = SlowLink(commands(2_900_000, 1), bytes_per_second=300_000)

    link.carry(seconds=60)

    assert link.is_done
    assert link.abandoned == pytest.approx([2, 4, 8])


@pytest.mark.parametrize(
    ("sizes", "bytes_per_second", "abandoned"),
    [([100_000] * 3, 1100, [2, 4, 8, 16, 32, 64]), ([1000] * 1000, 10_000, [2, 4, 8])],
    ids=["large commands", "backlog"],
)
def test_limit_for_lost_requests_costs_a_narrow_link_no_further_attempt(sizes, bytes_per_second, abandoned):
    link = SlowLink(commands(*sizes), bytes_per_second)

    link.carry(seconds=500)

    assert link.is_done
    assert link.abandoned == pytest.approx(abandoned)


def test_slow_link_keeps_longer_timeout_for_next_large_command():
    link = SlowLink(commands(*[900_000, *[10] * 100] * 9), bytes_per_second=300_000)

    link.carry(seconds=60)

    assert link.is_done
    assert link.abandoned == pytest.approx([2])


def test_slow_link_gets_smaller_requests_to_avoid_transport_timeout():
    link = SlowLink(commands(*[1000] * 200), bytes_per_second=5_000, transport_timeout=10)

    link.carry(seconds=200)

    assert link.is_done


def test_dead_connection_to_live_peer_does_not_increase_timeout():
    link = SlowLink(commands(*[10_000] * 1000), bytes_per_second=10_000_000)

    for _ in range(3):
        link.loses = True
        link.carry(seconds=2.1)

    assert link.abandoned == pytest.approx([2, 2, 2])


def test_timeout_shrinks_when_link_is_fast_again():
    link = SlowLink(commands(900_000), bytes_per_second=300_000)
    link.carry(seconds=60)
    assert link.replicator._window.timeout == 4

    link.runtime.at += 20
    append(link.replicator, 1)
    link.carry(seconds=60)

    assert link.replicator._window.timeout == 4
    link.runtime.at += 20
    append(link.replicator, 1)
    link.carry(seconds=60)
    assert link.replicator._window.timeout == 2


def append(replicator, count):
    log = replicator._entries
    log.stage(entries("1" * count, first=log.last.index + 1))
    log.write_staged()


def test_cached_entries_are_sent_without_throttling():
    _, replicator, sent = far_behind(0.001, entries("1"))
    replicator._progress.next = 2
    for first in (2, 2002):
        replicator._entries.stage(entries("1" * 2000, first=first))
        replicator._entries.write_staged()
        replicator._send_pending()

    assert [len(request.entries) for request in sent] == [2000, 2000]


# ── inline sends from the main thread ──


class Watched(Pipeline):
    """A pipeline that records the sending thread and blocks it while ``gate`` is clear."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.senders = []
        self.inside, self.gate = threading.Event(), threading.Event()
        self.gate.set()

    def send(self, request):
        super().send(request)
        self.senders.append(threading.get_ident())
        self.inside.set()
        assert self.gate.wait(WAIT_TIMEOUT)


class WatchedPeer(Peer):
    def pipeline(self, peer, on_reply, on_error):
        self.pipelines.append(Watched(self.rejects, on_reply, on_error))
        return self.pipelines[-1]


def stage(replicator, *data):
    """Stage, offer and write new commands as the leader does."""
    log = replicator._entries
    before = log.last
    logs = [Log(before.index + 1 + number, 1, data=each) for number, each in enumerate(data)]
    size = log.stage(logs)
    when = replicator.try_send_inline(logs, size, before, replicator._runtime.now())
    if when == "now":
        replicator.notify()
    log.write_staged()
    return when == "later"


@pytest.fixture
def parked(start):
    """Return an idle replicator whose peer is caught up, with its pipeline and its events."""
    peer = WatchedPeer()
    replicator, facts = start(peer)
    eventually(lambda: peer.pipelines and peer.pipelines[0].sent, "the entries are in flight")
    stream = peer.pipelines[0]
    stream.answer()
    eventually(lambda: not replicator._window.in_flight and replicator._token._free, "the thread waits again")
    return replicator, stream, facts


def indexes(stream):
    return [[log.index for log in request.entries] for request in stream.sent]


def test_single_command_is_sent_inline(parked):
    replicator, stream, _ = parked

    stage(replicator, b"x")

    assert indexes(stream)[-1] == [4]
    assert (stream.sent[-1].prev_log_entry, stream.sent[-1].prev_log_term) == (3, 1)
    assert stream.senders[-1] == threading.get_ident()


def test_many_small_commands_are_sent_inline(parked):
    replicator, stream, _ = parked

    stage(replicator, *[b"x"] * 200)

    assert indexes(stream)[-1] == list(range(4, 204))
    assert stream.senders[-1] == threading.get_ident()


def test_command_behind_inflight_request_is_sent_by_replicator_thread(parked):
    replicator, stream, _ = parked
    stage(replicator, b"x")
    sent = len(stream.sent)

    stage(replicator, b"y", b"z")

    eventually(lambda: len(stream.sent) > sent, "the next ones are sent")
    assert indexes(stream)[-1] == [5, 6]
    assert stream.senders[-1] != threading.get_ident()


@pytest.mark.parametrize("data", [[b"x" * 600] * 64, [b"x" * 40_000]], ids=["many", "large"])
def test_large_batch_is_sent_by_replicator_thread(parked, data):
    replicator, stream, _ = parked
    sent = len(stream.sent)

    stage(replicator, *data)

    eventually(lambda: len(stream.sent) > sent, "they are sent")
    assert stream.senders[-1] != threading.get_ident()


def test_command_offered_to_busy_replicator_is_sent_afterward(parked):
    replicator, stream, _ = parked
    stream.gate.clear()
    stream.inside.clear()
    stage(replicator, *[b"x" * 600] * 64)
    assert stream.inside.wait(WAIT_TIMEOUT)
    sent = len(stream.sent)

    stage(replicator, b"y")  # an inline send would block at the gate forever
    assert len(stream.sent) == sent
    stream.gate.set()
    stream.answer()

    eventually(lambda: indexes(stream)[-1] == [68], "the last command is sent")


def test_replicator_waits_for_send_token_during_inline_send(parked):
    replicator, stream, _ = parked
    stream.gate.clear()
    stream.inside.clear()
    main = threading.Thread(target=stage, args=(replicator, b"x"))
    main.start()
    assert stream.inside.wait(WAIT_TIMEOUT)
    sent = len(stream.sent)

    replicator._entries.stage([Log(5, 1, data=b"y")])
    replicator.notify()
    stream.answer()
    eventually(lambda: replicator._token._is_wanted, "the replicator wants the send token")
    assert len(stream.sent) == sent
    stream.gate.set()

    eventually(lambda: indexes(stream)[-1] == [5], "the replicator sends the next entry")
    main.join(WAIT_TIMEOUT)
    assert indexes(stream)[-2] == [4]


def test_response_needing_no_action_does_not_wake_replicator(parked):
    replicator, stream, facts = parked
    for index in range(4, 40):
        stage(replicator, b"x")
        stream.answer()
        assert facts[-1].index == index  # the leader is notified immediately
    eventually(lambda: not replicator._window.in_flight, "the responses are handled")

    senders = stream.senders[-36:]
    assert senders.count(threading.get_ident()) > 30  # the thread may wake occasionally


def test_commit_index_reaches_peer_without_waking_replicator(parked):
    replicator, stream, _ = parked
    stage(replicator, b"x")
    stream.answer()
    replicator._replication.leadership.commit_index = 4

    eventually(lambda: stream.sent[-1].leader_commit_index == 4, "the commit index is sent")
    assert not stream.sent[-1].entries


def test_inline_send_to_long_idle_replicator_requests_wakeup(parked):
    """Otherwise the response would not be checked until the replicator's long wait ends."""
    replicator, stream, _ = parked
    replicator._replication.leadership.commit_index = 3
    eventually(lambda: stream.sent[-1].leader_commit_index == 3, "the commit index is sent")
    stream.answer()
    eventually(
        lambda: replicator._token._free and replicator._follows_up_from > replicator._runtime.now() + 0.5,
        "the replicator is idle",
    )

    assert stage(replicator, b"x")


@pytest.fixture
def idle():
    """Like ``parked``, but with no thread, and with entries whose commit the peer has not been told of."""
    runtime, peer, facts = ThreadRuntime(), Peer(), []
    leadership = Leadership(1, 3, Config(local_id="n1"))
    replication = PeerReplication(Server("n2", "n2.test:1"), leadership, runtime.now(), 4)
    replication.match_index = 3
    replicator = make_replicator(
        runtime=runtime,
        header=LEADER,
        log=node_log("111"),
        transport=peer,
        replication=replication,
        to_main=facts.append,
        snapshots=None,
    )
    replicator._open_stream()
    replicator._token.release()
    return replicator, peer.pipelines[0], facts


@pytest.mark.parametrize("wakes_at", [0.0, inf])
def test_awaited_commit_is_sent_inline_once_and_wakes_only_a_long_idle_replicator(idle, wakes_at):
    replicator, stream, _ = idle
    replicator._follows_up_from = wakes_at
    replicator.expedite_commit(3)
    replicator.expedite_commit(3)
    stage(replicator, b"x")

    assert indexes(stream) == [[], [4]] and stream.sent[0].leader_commit_index == 3
    assert replicator._wakeup.is_marked == (wakes_at == inf)


@pytest.mark.parametrize("obstacle", ["token", "later entry", "lag", "stall", "transport thread"])
def test_awaited_commit_is_otherwise_left_to_the_replicator(idle, obstacle):
    replicator, stream, _ = idle
    if obstacle == "token":
        replicator._token.try_acquire()
    elif obstacle == "lag":
        replicator._progress.next = 3
    elif obstacle == "stall":
        replicator._replication.leadership.silenced_turn = 0
    replicator.expedite_commit(2 if obstacle == "later entry" else 3, inline=obstacle != "transport thread")

    assert not stream.sent and replicator._wakeup.is_marked


@pytest.mark.parametrize("news", [None, "match", "watch", "read"])
def test_response_to_a_commit_index_wakes_the_main_thread_only_with_news(idle, news):
    replicator, stream, facts = idle
    replicator._replication.match_index = 2 if news == "match" else 3
    replicator._replication.leadership.read_requested_at = -inf if news == "read" else inf
    replicator.expedite_commit(3)
    stream.on_reply(AppendEntriesResponse(FOLLOWER, 1, 3, True, awaits_commit=news == "watch"))

    assert len(facts) == (news is not None)


def test_rejected_inline_send_is_handled_immediately(parked):
    replicator, stream, _ = parked
    stage(replicator, b"x")

    stream.on_reply(AppendEntriesResponse(FOLLOWER, 1, 0, False, True))

    eventually(lambda: stream.closed, "the pipeline is closed")


def test_replicator_closes_pipeline_that_fails_during_inline_send(parked):
    replicator, stream, _ = parked
    stream.rejects = True

    stage(replicator, b"x")

    eventually(lambda: stream.closed, "the pipeline is closed")
    eventually(
        lambda: replicator._backoff.consecutive_failures or replicator._transport.probes > 1,
        "the replicator probes",
    )


def test_replicator_survives_pipeline_failure_during_tick(parked):
    replicator, stream, _ = parked
    stream.rejects = True
    replicator._replication.leadership.commit_index = 3

    eventually(lambda: stream.closed, "the tick finds it broken")
    eventually(lambda: len(replicator._transport.pipelines) > 1, "a new pipeline is opened")


def test_response_received_before_pipeline_failure_counts(parked):
    replicator, stream, facts = parked
    stage(replicator, b"x")
    stream.answer()
    stream.on_error(TransportError("the peer has gone"))

    eventually(lambda: replicator._transport.asked, "the replicator probes")
    assert [fact.index for fact in facts if isinstance(fact, PeerMatched)][-1] == 4


class HoldsMore(Peer):
    """A peer that has entries beyond the leader's commit index. Set ``last`` to 0 to simulate a wipe."""

    last = 3

    def call(self, peer, request, timeout):
        super().call(peer, request, timeout)
        return AppendEntriesResponse(FOLLOWER, 1, self.last, request.prev_log_entry <= self.last, True)


def test_entries_already_on_peer_are_probed_and_not_resent(start):
    peer = HoldsMore()
    replicator, _ = start(peer, first=2)

    eventually(lambda: peer.pipelines, "a pipeline is opened")

    assert peer.asked == [1, 3]
    assert replicator._progress.next == 4


def test_possibly_wiped_peer_is_first_probed_at_commit_index(start):
    """An empty server derives its catch-up target from the request that it rejects."""
    peer = HoldsMore()
    start(peer, first=2)
    eventually(lambda: peer.pipelines, "a pipeline is opened")
    del peer.asked[:]
    peer.last = 0

    peer.pipelines[0].on_error(TransportError("the peer has gone"))

    eventually(lambda: len(peer.pipelines) > 1, "a new pipeline is opened")
    assert peer.asked == [1, 0]


class BreaksStreams(HoldsMore):
    """A lagging peer that responds to probes but whose pipelines always fail."""

    last = 1

    def __init__(self, how):
        super().__init__()
        self.how = how

    def pipeline(self, peer, on_reply, on_error):
        if self.how == "cannot be opened":
            self.pipelines.append(None)
            raise TransportError("connection refused")
        pipeline = super().pipeline(peer, on_reply, on_error)
        pipeline.rejects = self.how == "rejects a batch"
        if self.how == "breaks later":
            pipeline.send = lambda request: on_error(TransportError("too large"))
        return pipeline


@pytest.mark.parametrize("how", ["cannot be opened", "rejects a batch", "breaks later"])
def test_every_pipeline_failure_backs_off_and_probes_at_commit_index(start, how):
    peer = BreaksStreams(how)
    replicator, _ = start(peer, first=3)

    eventually(lambda: replicator._backoff.consecutive_failures >= 5, "the backoff grows")

    assert peer.asked[:6] == [2, 1] * 3
    assert len(peer.pipelines) <= 6  # one more failure may have occurred since


class GoServer(Peer):
    """A Go peer with entries of the given terms from ``first`` on. It reports only its last index, no hints."""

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
        (4, "1110000", [3, 10, 9, 8, 7, 6]),  # one at a time: a larger step could skip past its first entry
        (1, "1111000000", [3, 10, 9, 8, 7, 6, 5, 4]),
        (1, "1100000000", [3, 10, 9, 8, 7, 6, 5, 4, 3, 2]),
        (1, "110", [3, 2]),
    ],
)
def test_go_server_is_probed_at_its_last_index_before_older_snapshot_is_sent(start, first, terms, asked):
    """A Go server would install the snapshot and regress, then reject appends if it has later entries."""
    peer = GoServer(first, terms)
    start(peer, first=4, log="1" * 12)

    eventually(lambda: peer.pipelines, "a pipeline is opened")

    assert peer.asked == asked


@pytest.mark.parametrize("first", [4, 81])
def test_go_server_with_long_conflict_catches_up_despite_connection_failures(start, first):
    peer = GoServer(1, "1" * 5 + "0" * 60)
    answer = peer.call

    def call(peer_asked, request, timeout):
        if peer.probes % 10 == 9:
            peer.probes += 1
            raise TransportError("the connection broke")
        return answer(peer_asked, request, timeout)

    peer.call = call
    start(peer, first=first, log="1" * 90)

    eventually(lambda: peer.pipelines, "a pipeline is opened")

    assert peer.asked[-1] == 5
    assert len(peer.asked) < 100


class FullDisk(GoServer):
    """A Go peer that accepts probes but cannot store entries."""

    def pipeline(self, peer, on_reply, on_error):
        pipeline = super().pipeline(peer, on_reply, on_error)
        pipeline.send = lambda request: on_reply(AppendEntriesResponse(FOLLOWER, 1, max(self.terms), False))
        return pipeline


def test_replicator_backs_off_when_go_server_cannot_store_entries(start):
    peer = FullDisk(1, "111")
    replicator, _ = start(peer, log="1" * 12)

    eventually(lambda: replicator._backoff.consecutive_failures >= 5, "the backoff grows")

    assert len(peer.pipelines) <= 6  # one more failure may have occurred since
    assert set(peer.asked) == {3}  # the probe index does not move back


def behind_a_snapshot(index, count):
    """Return a log with a snapshot at ``index`` followed by ``count`` entries."""
    store = InmemStore()
    store.store_logs(entries("1" * count, index + 1))
    return NodeLog(store, LogPosition(1, index))


class NewestSnapshot:
    """A snapshot source whose newest snapshot is at ``index``."""

    def __init__(self, index):
        self.meta = SnapshotMeta("1", index, 1, Configuration(), 1, 1)

    def open_newest(self):
        return self.meta, io.BytesIO(b"x")

    def data_crc(self, meta, source):
        return 0


class TakesSnapshots(GoServer):
    """A peer that rejects appends after each snapshot because its log conflicts, or whose disk is full."""

    def __init__(self, has_space):
        super().__init__(1, "0" * 50)
        self.has_space, self.sent = has_space, 0

    def install_snapshot(self, peer, request, source, *_):
        self.sent += 1
        if not self.has_space:
            raise TransportError("its disk is full")
        return InstallSnapshotResponse(FOLLOWER, 1, True)


@pytest.mark.parametrize("has_space", [True, False])
def test_ineffective_snapshot_is_resent_with_backoff(start, caplog, has_space):
    caplog.set_level("INFO", "pyraft")
    peer = TakesSnapshots(has_space)
    log = behind_a_snapshot(20, 60)
    replicator, _ = start(peer, first=71, log=log, snapshots=NewestSnapshot(20))

    eventually(lambda: replicator._backoff.consecutive_failures >= 5, "the backoff grows")

    assert peer.sent <= 6  # one more failure may have occurred since
    assert sum("failed to reach" in message for message in caplog.messages) == (not has_space)


class GivesHints(GoServer):
    """A pyraft peer that returns a conflict hint, skipping entries whose term is above the probed one."""

    def call(self, peer, request, timeout):
        response = super().call(peer, request, timeout)
        agrees = max(index for index, term in self.terms.items() if term <= request.prev_log_term)
        return response if response.success else replace(response, hint_index=agrees, hint_term=1)


def test_hint_before_leaders_first_entry_is_followed_in_one_step(start):
    peer = GivesHints(1, "1" * 20 + "2" * 40)
    start(peer, first=71, log=behind_a_snapshot(20, 60))

    eventually(lambda: peer.pipelines, "a pipeline is opened")

    assert peer.asked[:2] == [70, 20]


def test_end_of_the_log_is_probed_if_the_peer_has_a_later_snapshot_of_an_earlier_term():
    """Only an entry of a later term proves to the peer that its restore was never committed."""
    replication = PeerReplication(Server("n2", "n2.test:1"), Leadership(2, 0, Config(local_id="n1")), 0.0, 4)
    progress = PeerProgress(replication, node_log("11122"))

    progress.on_rejected(
        AppendEntriesRequest(LEADER, 2, prev_log_entry=3, prev_log_term=1),
        AppendEntriesResponse(FOLLOWER, 2, 50, False, True, hint_index=50, hint_term=1),
    )

    assert progress.next == 6


def test_no_inline_send_while_reachable_notification_is_pending(parked):
    """The notification is queued but not handled yet. A command sent on the old pipeline could hang forever."""
    replicator, stream, _ = parked
    replicator._inbox.put = lambda event: None
    sent = len(stream.sent)
    replicator.peer_is_reachable()

    stage(replicator, b"x")

    assert len(stream.sent) == sent
    del replicator._inbox.put
    replicator.peer_is_reachable()
    eventually(lambda: len(replicator._transport.pipelines) > 1, "a new pipeline is opened")


@pytest.mark.parametrize(("batches", "sent_by_main"), [("111", 2), ("12", 1), ("21", 1)])
def test_main_thread_sends_consecutive_batches_inline_only_if_single_commands(batches, sent_by_main):
    runtime, replicator, sent = far_behind(0.0, entries("1"))
    replicator._send_pending()
    replicator._transport.pipelines[0].answer()
    replicator._token.release()  # as the thread does when it goes idle
    log = replicator._entries

    for count in map(int, batches):
        before = log.last
        logs = entries("1" * count, first=before.index + 1)
        replicator.try_send_inline(logs, log.stage(logs), before, runtime.now())

    assert len(sent) - 1 == sent_by_main
