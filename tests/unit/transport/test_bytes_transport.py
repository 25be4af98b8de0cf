"""Tests for ``BytesTransport`` over a channel that loses, repeats and damages bytes."""

import io
import itertools
import random
import threading
from contextlib import closing, suppress
from queue import Queue
from zlib import crc32

import pytest

from pyraft import NotDeliveredError, TransportError
from pyraft.messages import InstallSnapshotResponse, TimeoutNowRequest
from pyraft.runtime.threads import ThreadRuntime
from pyraft.transport import BytesTransport, decode_message, encode_message
from pyraft.transport._bytes import server
from pyraft.transport._bytes.frames import decode_frame, encode_frame
from tests.support.clusters import WAIT_TIMEOUT, assert_no_thread_leak
from tests.support.rpcs import GRANTED, HEADER, VOTE, Answering, append, peer_of, snapshot
from tests.unit.transport import fuzz

KIB, MIB = 1024, 1024 * 1024


class Loop(BytesTransport):
    """Delivers requests to its own handler, through ``link``."""

    def __init__(self):
        self.link = lambda data: self.handler(data)
        self.timeouts = []
        self.closes = 0

    @property
    def local_address(self):
        return "here"

    def listen(self, handler):
        self.handler = handler

    def request(self, address, data, timeout):
        self.timeouts.append(timeout)
        return self.link(data)

    def close(self):
        self.closes += 1


class Storing(Answering):
    """Queues the data of each snapshot, or the error that ended it."""

    def __init__(self):
        self.stored = Queue()
        self.may_read = threading.Event()
        self.may_read.set()

    def receive_snapshot(self, request, source):
        self.may_read.wait(WAIT_TIMEOUT)
        try:
            self.stored.put(b"".join(iter(lambda: source.read(MIB), b"")))
        except TransportError as error:
            self.stored.put(error)
            raise
        return InstallSnapshotResponse(HEADER, 7, True)

    def outcome(self):
        return self.stored.get(timeout=WAIT_TIMEOUT)


@pytest.fixture
def storing():
    return Storing()


@pytest.fixture
def loop(storing):
    with assert_no_thread_leak(), closing(Loop()) as loop:
        loop.serve(storing)
        yield loop


def call(loop, request=VOTE, timeout=WAIT_TIMEOUT):
    return loop.call(peer_of(loop), request, timeout)


def install(loop, data, timeout=WAIT_TIMEOUT):
    return loop.install_snapshot(peer_of(loop), snapshot(len(data)), io.BytesIO(data), timeout, lambda: False)


def chunk(loop, number, **fields):
    fields = {"Transfer": b"t", "Chunk": number, "Data": b"x", "TimeoutMs": 30_000, **fields}
    responses, _ = decode_frame(loop.handler(encode_frame([encode_message(snapshot(9))], **fields)))
    return [decode_message(response) for response in responses]


def test_missing_address_is_reported():
    members = {name: vars(Loop)[name] for name in ("listen", "request", "close")}
    with pytest.raises(AttributeError, match="Bare must define local_address"):
        peer_of(type("Bare", (BytesTransport,), members)())


def test_close_runs_once_and_nothing_is_delivered_afterward(loop):
    loop.close()
    loop.close()
    assert loop.closes == 1
    with pytest.raises(NotDeliveredError, match="the transport is closed"):
        call(loop)
    with pytest.raises(TransportError, match="the transport is closed"):
        loop.serve(Answering())
    with closing(Loop()) as other, pytest.raises(NotDeliveredError, match="shutting down"):
        other.link = loop.handler
        call(other)


@pytest.mark.parametrize(
    "kind",
    [NotDeliveredError, ConnectionRefusedError, ConnectionResetError, TimeoutError, KeyError, SystemExit],
)
def test_only_an_unsent_request_is_reported_as_not_delivered(loop, kind):
    def link(data):
        raise kind("boom")

    loop.link = link
    with pytest.raises(TransportError, match=r"b at here: .*boom") as raised:
        call(loop)
    assert (raised.type is NotDeliveredError) == (kind in (NotDeliveredError, ConnectionRefusedError))
    assert type(raised.value.__cause__) is kind
    assert len(loop.timeouts) == 1, "a call is never repeated"


def test_call_times_out_even_if_request_does_not(loop):
    released = threading.Event()
    loop.link = lambda data: released.wait(WAIT_TIMEOUT)
    with pytest.raises(TransportError, match="no response within") as raised:
        call(loop, timeout=0.01)
    released.set()
    assert raised.type is TransportError


@pytest.mark.parametrize("data", [None, "text", b"", bytes(4), b"<html>", encode_frame(5)])
def test_malformed_bytes_are_rejected_in_both_directions(loop, data):
    loop.link = lambda _: data
    with pytest.raises(TransportError):
        call(loop)
    with pytest.raises(TransportError):
        loop.handler(data)


def test_oversized_bytes_are_neither_sent_nor_parsed(loop):
    with pytest.raises(TransportError, match="16777216 bytes"):
        call(loop, append(1, loop.MAX_BYTES))
    assert not loop.timeouts
    with pytest.raises(TransportError, match="16777216 bytes"):
        loop.handler(bytes(loop.MAX_BYTES + 1))


def test_fuzzed_frames_raise_only_transport_errors(loop):
    rng = random.Random(1)

    def damage(data):
        body = fuzz.mutate(rng, data[4:], [data])
        return crc32(body).to_bytes(4) + body

    loop.link = lambda data: damage(loop.handler(data))
    for _ in range(1000):
        with suppress(TransportError):
            call(loop, append(1))
        with suppress(TransportError):
            loop.handler(damage(encode_frame([encode_message(append(1))], ID=b"1", TimeoutMs=1)))


def test_changed_command_is_detected(loop):
    loop.link = lambda data: loop.handler(data.replace(b"xxxx", b"xyxx"))
    with pytest.raises(TransportError, match="corrupt"):
        call(loop, append(1, 4))


def test_response_to_an_earlier_request_is_rejected(loop):
    responses = []
    loop.link = lambda data: responses.append(loop.handler(data)) or responses[0]
    assert call(loop) == GRANTED
    with pytest.raises(TransportError, match="not the response to this request"):
        call(loop)


@pytest.mark.parametrize("messages", [[], [encode_message(GRANTED)]])
def test_missing_or_mismatched_response_is_rejected(loop, messages):
    loop.link = lambda data: encode_frame(messages, ReplyTo=decode_frame(data)[1][b"ID"], Later=1)
    with pytest.raises(TransportError, match="unexpected response"):
        call(loop, TimeoutNowRequest(HEADER))


def test_response_is_not_delivered_as_a_request(loop):
    with pytest.raises(TransportError, match="expected a request"):
        call(loop, GRANTED)


@pytest.mark.parametrize(("size", "batches"), [(1, [64, 6]), (600 * KIB, [2, 1])])
def test_pipeline_batches_what_was_queued_during_a_round_trip(loop, size, batches):
    sent, replies, released = Queue(), Queue(), threading.Event()

    def link(data):
        sent.put(len(decode_frame(data)[0]))
        released.wait(WAIT_TIMEOUT)
        return loop.handler(data)

    loop.link = link
    pipeline = loop.pipeline(peer_of(loop), replies.put, replies.put)
    pipeline.send(append(0))
    assert sent.get(timeout=WAIT_TIMEOUT) == 1
    numbers = list(range(1 + sum(batches)))
    for number in numbers[1:]:
        pipeline.send(append(number, size))
    released.set()
    assert [replies.get(timeout=WAIT_TIMEOUT).last_log for _ in numbers] == numbers
    assert [sent.get_nowait() for _ in batches] == batches


@pytest.mark.parametrize("size", [0, 3 * MIB])
def test_snapshot_survives_the_loss_of_each_chunk_and_of_each_response(loop, storing, size):
    faults = itertools.cycle(["request", "response", None])

    def link(data):
        fault = next(faults)
        response = None if fault == "request" else loop.handler(data)
        if fault:
            raise ConnectionResetError
        return response

    loop.link = link
    data = random.Random(1).randbytes(size)
    assert install(loop, data).success
    assert storing.outcome() == data
    assert storing.stored.empty()


@pytest.mark.parametrize(
    ("number", "lost"), [(0, "response"), (1, "request"), (3, "request"), (3, "response")]
)
def test_snapshot_survives_a_loss_that_only_a_timeout_reveals(loop, storing, number, lost):
    def link(data):
        if decode_frame(data)[1].get(b"Chunk") != number or has_lost.is_set():
            return loop.handler(data)
        has_lost.set()
        if lost == "response":
            loop.handler(data)
        return ended.wait(WAIT_TIMEOUT)

    loop.link, has_lost, ended = link, threading.Event(), threading.Event()
    data = random.Random(1).randbytes(256 * KIB + 1)  # Three chunks, and the empty one that marks the end.
    try:
        assert install(loop, data, timeout=1.0).success
    finally:
        ended.set()
    assert has_lost.is_set()
    assert storing.outcome() == data


def test_chunk_is_repeated_if_the_slow_peer_notices_the_timeout_first(loop, storing):
    def link(data):
        if storing.may_read.is_set():
            return loop.handler(data)
        messages, fields = decode_frame(data)
        fields = {name.decode(): value for name, value in fields.items() if name != b"Messages"}
        response = loop.handler(encode_frame(messages, **{**fields, "TimeoutMs": 1}))
        storing.may_read.set()
        return response

    loop.link = link
    storing.may_read.clear()
    assert install(loop, b"state").success
    assert storing.outcome() == b"state"


def test_chunk_that_is_always_refused_is_sent_five_times(loop):
    def link(data):
        raise ConnectionRefusedError

    loop.link = link
    with pytest.raises(TransportError, match="ConnectionRefusedError"):
        install(loop, b"state")
    assert loop.timeouts.count(WAIT_TIMEOUT) == 5


def test_peer_has_ten_timeouts_to_respond_after_the_last_byte(loop):
    def link(data):
        if not decode_frame(data)[1].get(b"Data") and sum(loop.timeouts[1:]) < 10 * WAIT_TIMEOUT:
            raise TimeoutError
        return loop.handler(data)

    loop.link = link
    assert install(loop, b"state").success
    assert max(loop.timeouts) == WAIT_TIMEOUT, "the receiver would give up on a lost end of the stream"


@pytest.mark.parametrize(("timeout", "text"), [(0.05, "accepted no data for 0.1 s"), (3600, "canceled")])
def test_transfer_to_a_silent_peer_ends_after_two_timeouts_or_at_a_stop(loop, timeout, text):
    def is_over():
        return timeout > WAIT_TIMEOUT and bool(loop.timeouts)

    ended = threading.Event()
    loop.link = lambda data: ended.wait(WAIT_TIMEOUT)
    with pytest.raises(TransportError, match=text):
        loop.install_snapshot(peer_of(loop), snapshot(MIB), io.BytesIO(bytes(MIB)), timeout, is_over)
    ended.set()


@pytest.mark.parametrize(("seconds", "largest"), [(0, MIB), (500, 128 * KIB)])
def test_chunks_grow_only_on_a_fast_link(loop, monkeypatch, seconds, largest):
    sizes, now = [], ThreadRuntime.now
    monkeypatch.setattr(ThreadRuntime, "now", lambda self: now(self) + seconds * len(sizes))
    loop.link = lambda data: sizes.append(len(decode_frame(data)[1][b"Data"])) or loop.handler(data)
    assert install(loop, bytes(2 * MIB), timeout=1500).success
    assert max(sizes) == largest
    assert set(loop.timeouts) == {1500}


def test_chunk_after_a_gap_is_rejected(loop):
    with pytest.raises(TransportError, match="unknown snapshot transfer"):
        chunk(loop, 1)
    assert chunk(loop, 0) == []
    with pytest.raises(TransportError, match="out of order"):
        chunk(loop, 2)


def test_receiver_buffers_only_one_unread_chunk(loop, storing):
    storing.may_read.clear()
    for number, text in enumerate(["no response", "out of order"]):
        with pytest.raises(TransportError, match=text):
            chunk(loop, number, TimeoutMs=1)
    storing.may_read.set()


def test_abort_may_overtake_the_first_chunk(loop):
    chunk(loop, 0, Abort=True)
    with pytest.raises(TransportError, match="canceled"):
        chunk(loop, 0)


def test_abandoned_transfer_times_out(loop, storing, monkeypatch):
    monkeypatch.setattr(server, "RECEIVE_TIMEOUT_SECONDS", 0.01)
    with suppress(TransportError):
        chunk(loop, 0, TimeoutMs=10)
    assert "no data received for 0.03 s" in str(storing.outcome())


def test_oldest_transfer_makes_room_for_a_new_one(loop, storing):
    for number in range(5):
        chunk(loop, 0, Transfer=b"%d" % number)
    assert "replaced" in str(storing.outcome())
    assert chunk(loop, 1, Transfer=b"1") == []
