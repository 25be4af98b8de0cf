"""Tests for a ``BytesTransport`` whose channel carries less than the default ``MAX_BYTES``."""

import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

from pyraft import ConfigError, NotDeliveredError, TransportError
from pyraft.messages import AskRequest, AskResponse
from pyraft.testing import check_transport
from pyraft.transport import BytesTransport
from pyraft.transport._bytes import parts
from pyraft.transport._bytes.frames import decode_frame, encode_frame
from tests.support.clusters import WAIT_TIMEOUT, assert_no_thread_leak
from tests.support.rpcs import HEADER, peer_of

LIMIT, MIB = 4096, 1024 * 1024
LARGE = random.Random(0).randbytes(3 * LIMIT)  # Four parts in each direction.


class Broker(BytesTransport):
    """Sends through ``link``, and rejects what exceeds the limit."""

    local_address = "here"

    def __init__(self, limit=None):
        if limit is not None:
            self.MAX_BYTES = limit
        self.sent = []
        self.link = self.deliver
        self.peer = self
        self.handler = None

    def listen(self, handler):
        self.handler = handler

    def request(self, address, data, timeout):
        self.sent.append(data)
        return self.carry(self.link(self.carry(data)))

    def deliver(self, data):
        if self.peer.handler is None:
            raise NotDeliveredError("no subscriber")
        return self.peer.handler(data)

    def carry(self, data):
        if len(data) > self.MAX_BYTES:
            raise ValueError("too large for the broker")
        return data

    def close(self):
        self.handler = None


class Echo:
    """Records each question, and responds with its data."""

    def __init__(self):
        self.ran = []

    def receive(self, rpc):
        self.ran.append(rpc.request.data)
        rpc.respond(AskResponse(HEADER, rpc.request.data))


@pytest.fixture
def echo():
    return Echo()


@pytest.fixture
def start(echo):
    def start(limit=LIMIT):
        transport = stack.enter_context(closing(Broker(limit)))
        transport.serve(echo)
        return transport

    with assert_no_thread_leak(), ExitStack() as stack:
        yield start


def ask(transport, data=LARGE):
    return transport.call(peer_of(transport), AskRequest(HEADER, "b", data), WAIT_TIMEOUT).data


def store_of(transport):
    return transport._BytesTransport__endpoint.parts


def part(transport, **fields):
    return decode_frame(transport.handler(encode_frame([], **{"Offset": 0, "Part": b"x", **fields})))[1]


@pytest.mark.nightly
@pytest.mark.parametrize("limit", [256_000, MIB])
def test_transport_contracts_hold(limit):
    def pair():
        a, b = Broker(limit), Broker(limit)
        a.peer, b.peer, a.local_address = b, a, "there"
        return a, b

    check_transport(pair)


@pytest.mark.parametrize("limit", [None, 16 * MIB, 64 * MIB, 32e6, float("inf")])
def test_bytes_of_earlier_releases_are_sent_unless_the_limit_is_lowered(start, monkeypatch, limit):
    transport = start(limit)
    monkeypatch.setattr(os, "urandom", bytes)
    transport.call(peer_of(transport), AskRequest(HEADER, "b", b"hi"), 30)
    # Recorded with the last release that had no parts.
    assert transport.sent[0].hex() == (
        "dfca410683a84d6573736167657391da00387285a441646472ad31302e302e302e313a37303030a444617461a26869a2"
        "4944a161af50726f746f636f6c56657273696f6e03a2546fa162a24944a80000000000000000a954696d656f75744d73"
        "cd7530"
    )
    assert transport.handler(transport.sent[0]).hex() == (
        "7cdfb71c82a84d6573736167657391da003cf285a441646472ad31302e302e302e313a37303030a444617461a26869a2"
        "4944a161af50726f746f636f6c56657273696f6e03a75265667573616cc0a75265706c79546fa80000000000000000"
    )
    assert ask(transport, bytes(3 * MIB)) == bytes(3 * MIB)
    assert len(transport.sent) == 2


@pytest.mark.parametrize("limit", [LIMIT - 1, 0, -1, True, "1048576", float("nan")])
def test_invalid_limit_is_refused(start, limit):
    with pytest.raises(ConfigError, match=r"Broker\.MAX_BYTES must be a number of at least 4096, got"):
        start(limit)


@pytest.mark.parametrize(("value", "limit"), [(1e6, 1_000_000), (float("inf"), 16 << 20), (None, 16 << 20)])
def test_limit_that_an_earlier_release_ignored_is_accepted(value, limit):
    assert repr(parts.checked_limit("Broker", value)) == repr(limit)


def test_listen_may_learn_the_limit(echo):
    class Learning(Broker):
        def listen(self, handler):
            self.handler, self.MAX_BYTES = handler, LIMIT

    with closing(Learning(0)) as transport:
        transport.serve(echo)
        assert ask(transport) == LARGE


def test_sizes_around_each_boundary_arrive(start):
    transport = start()
    for size in [*range(LIMIT - 200, LIMIT), *range(2 * LIMIT - 450, 2 * LIMIT - 250)]:
        assert ask(transport, LARGE[:size]) == LARGE[:size]
    assert not store_of(transport)._held


@pytest.mark.parametrize("other", [None, 2 * LIMIT])
def test_response_fits_the_limit_of_the_sender(start, other):
    transport = start()
    transport.peer = start(other)
    assert ask(transport) == LARGE


def test_replay_of_all_parts_runs_nothing(start, echo):
    transport = start()
    ask(transport)
    for receiver in (transport, start()):
        for data in transport.sent:
            receiver.handler(data)
    assert echo.ran == [LARGE]


def test_concurrent_copies_of_each_part_run_the_request_once(start, echo):
    transport, barrier = start(), threading.Barrier(4)

    def deliver(data):
        barrier.wait(WAIT_TIMEOUT)
        return transport.deliver(data)

    with ThreadPoolExecutor(4) as pool:
        transport.link = lambda data: list(pool.map(deliver, [data] * 4)).pop()
        for _ in range(20):
            with suppress(TransportError):
                ask(transport)
    assert echo.ran == [LARGE] * 20


@pytest.mark.parametrize("fault", ["refuse", "restart", "close"])
@pytest.mark.parametrize("step", range(1, 7))
def test_delivery_is_denied_only_if_the_request_did_not_run(start, echo, step, fault):
    transport, receiver = start(), start()
    handler = receiver.handler

    def link(data):
        if len(transport.sent) <= step:
            return handler(data)
        if fault == "refuse":
            raise ConnectionRefusedError
        if step == 3:  # The sender gets the response to a second copy of the last part.
            handler(data)
        receiver.close()
        return handler(data) if fault == "close" else start().handler(data)

    transport.link = link
    with pytest.raises(TransportError) as raised:
        ask(transport)
    assert (raised.type is NotDeliveredError) == (not echo.ran)


@pytest.mark.parametrize("failure", [NotDeliveredError, ConnectionRefusedError, "closed", "restarted"])
@pytest.mark.parametrize("step", [4, 5, 6])
def test_request_that_ran_is_not_denied_if_a_later_part_of_its_response_is(start, echo, step, failure):
    transport, receiver = start(), start()
    handler = receiver.handler

    def link(data):
        if len(transport.sent) <= step:
            return handler(data)
        if failure == "closed":
            return encode_frame([], ReplyTo=decode_frame(data)[1][b"ID"], Closed=True)
        if failure == "restarted":
            return start().handler(data)
        raise failure("nobody listens")

    transport.link = link
    with pytest.raises(TransportError) as raised:
        ask(transport)
    assert echo.ran == [LARGE]
    assert not isinstance(raised.value, NotDeliveredError), "the caller would send the command again"


@pytest.mark.parametrize("seed", range(10))
def test_lost_repeated_and_reordered_parts_never_run_a_request_twice(start, echo, seed):
    rng, transport, history = random.Random(seed), start(), []
    transport.peer = start()

    def link(data):
        history.append(data)
        if rng.random() < 0.02:
            transport.peer = start()
        if rng.random() < 0.03:
            raise TimeoutError("the part is lost or late")
        if rng.random() < 0.2:
            replayed = history[-rng.randint(1, 12) :]
            for old in replayed if rng.random() < 0.5 else rng.sample(replayed, len(replayed)):
                transport.deliver(old)
        response = transport.deliver(data)
        if rng.random() < 0.03:
            raise TimeoutError("the response is lost")
        return response

    transport.link = link
    succeeded, denied = set(), set()
    for _ in range(60):
        data = rng.randbytes(rng.randint(LIMIT, 4 * LIMIT))
        try:
            assert ask(transport, data) == data
            succeeded.add(data)
        except NotDeliveredError:
            denied.add(data)
        except TransportError:
            pass
    for data in history:
        transport.deliver(data)
    assert len(echo.ran) == len(set(echo.ran))
    assert succeeded and succeeded <= set(echo.ran)
    assert denied.isdisjoint(echo.ran)


def test_no_part_follows_the_timeout(start, echo, monkeypatch):
    transport = start()
    runtime = transport._BytesTransport__endpoint.runtime
    monkeypatch.setattr(runtime, "now", lambda: len(transport.sent) * WAIT_TIMEOUT * 0.6)
    with pytest.raises(TransportError, match="timed out"):
        ask(transport)
    assert (len(transport.sent), echo.ran) == (2, [])


@pytest.mark.parametrize("bound", ["_MAX_HELD_BYTES", "_MAX_HELD_FRAMES"])
def test_least_recently_used_frame_is_discarded(start, monkeypatch, bound):
    monkeypatch.setattr(parts, bound, 2)
    transport = start()
    first, second = (part(transport, Size=9)[b"Ticket"] for _ in range(2))
    part(transport, Ticket=first)
    third = part(transport, Size=9)[b"Ticket"]
    assert list(store_of(transport)._held) == [first, third]
    assert part(transport, Ticket=second, Offset=1)[b"Lost"]


@pytest.mark.parametrize("event", ["send", "receive", "close"])
def test_abandoned_frames_are_freed(start, monkeypatch, event):
    transport, other = start(), start()
    transport.peer, other.peer = other, transport
    part(transport, Size=9)
    store = store_of(transport)
    store.fit(LARGE, b"id", LIMIT)
    assert len(store._held) == 2
    if event == "close":
        transport.close()
    else:
        later = store._now() + parts._IDLE_SECONDS + 1
        monkeypatch.setattr(store, "_now", lambda: later)
        ask(transport if event == "send" else other, b"small")
    assert not store._held


@pytest.mark.parametrize("size", [0, 1, 16 * MIB + 1, -1, b"9"])
def test_invalid_size_is_rejected(start, size):
    with pytest.raises(TransportError, match=r"[Ss]ize"):
        part(start(), Size=size)


def test_part_with_a_gap_or_an_excess_is_rejected(start):
    transport = start()
    ticket = part(transport, Size=3)[b"Ticket"]
    assert part(transport, Ticket=ticket, Offset=2)[b"Lost"]
    with pytest.raises(TransportError, match="ends after the announced 3 bytes"):
        part(transport, Ticket=ticket, Offset=1, Part=b"xxx")


def test_closed_receiver_keeps_no_part_and_its_sender_knows_that_nothing_ran(start, echo):
    sender, receiver = start(), start()
    sender.link = receiver.handler
    receiver.close()

    with pytest.raises(NotDeliveredError, match="shutting down"):
        ask(sender)

    assert (len(sender.sent), store_of(receiver)._held, echo.ran) == (1, {}, [])


def test_response_to_another_part_is_rejected(start, echo):
    transport = start()
    stale = transport.handler(encode_frame([], ID=b"earlier", Offset=0, Size=2, Part=b"x"))
    transport.link = lambda data: stale

    with pytest.raises(TransportError, match="not the response to this request"):
        ask(transport)


@pytest.mark.parametrize(("own", "other"), [(LIMIT, 2 * LIMIT), (2 * LIMIT, LIMIT)])
def test_response_fits_the_lower_of_both_limits(start, own, other):
    sender, receiver, sizes = start(own), start(other), []
    sender.link = lambda data: sizes.append(len(response := receiver.handler(data))) or response

    assert ask(sender) == LARGE
    assert LIMIT - 200 < max(sizes) <= LIMIT
