"""A conformance suite for ``Transport`` implementations. It does not require a test framework.

    def test_my_transport():
        check_transport(lambda: (MyTransport("127.0.0.1:0"), MyTransport("127.0.0.1:0")))

Each contract is a function whose docstring states the requirement. It receives two new transports, of which
``pair.a`` sends and ``pair.b`` serves (conformance/transport_pair.py).
"""

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import Empty
from typing import Any, get_args

from ..configuration import Server
from ..errors import ConfigError, RaftError, TransportError
from ..log import Log
from ..messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    AskRequest,
    ReadIndexRequest,
    Request,
    RequestVoteRequest,
    RequestVoteResponse,
    Response,
)
from ..transport.base import Transport
from .conformance.fields import differences, expect_intact, samples
from .conformance.report import Report
from .conformance.transport import (
    SNAPSHOT_CONTRACTS,
    close_fails_pending_calls,
    close_fails_pipelines,
    close_stops_all_threads,
    closed_pipeline_rejects_sends,
    closed_transport_rejects_calls,
    forgotten_peer_can_be_called_again,
    peer_close_fails_calls,
    peer_close_fails_pipelines,
)
from .conformance.transport_delivery import DELIVERY_CONTRACTS
from .conformance.transport_pair import (
    _EVENT_TIMEOUT,
    _SHORT_TIMEOUT,
    MakePair,
    _BackgroundCall,
    _call_with_timeout,
    _close_all,
    _entries,
    _eventually,
    _expect_transport_error,
    _Handler,
    _Pair,
    _RecordedPipeline,
)


def check_transport(make_pair: MakePair) -> None:
    """Check that a transport satisfies every contract of the ``Transport`` interface.

    For example, ``check_transport(lambda: (MyTransport("127.0.0.1:0"), MyTransport("127.0.0.1:0")))``.

    Every field of every message must arrive intact. The contracts also cover timeouts, errors, ordering,
    messages of 3 MiB, and threads: none may start before ``serve`` or outlive ``close``. Snapshots are skipped
    unless the transport overrides ``install_snapshot``, and ``AskRequest`` unless it sets ``carries_questions``.
    A transport needs no connections: it may notice a closed peer only when a timeout expires. A request that
    has reached the handler must never fail with ``NotDeliveredError``.

    Args:
        make_pair: A callable that returns two new transports that are not serving yet. Each must already know
            the ``local_address`` at which the other can reach it. It is called for each contract, and the
            checks close the transports.

    Raises:
        AssertionError: The transport violates contracts, or hangs. The message names and explains each
            contract, and a note on the exception quotes it.
        ConfigError: ``make_pair`` does not return two distinct transports.
    """
    close_timeout = _close_all(_checked_pair(make_pair), _EVENT_TIMEOUT)
    report = Report("transport")
    opened: list[_Pair] = []

    def run(contract: Callable[[_Pair], None]) -> None:
        opened.append(pair := _Pair(make_pair))
        if pair.sends_snapshots or contract not in SNAPSHOT_CONTRACTS:
            contract(pair)

    for contract in CONTRACTS:
        report.check_with_time_limit(contract, run)
        while opened:  # Even if the contract hangs, because the next pair may use the same addresses.
            close_timeout = opened.pop().close(close_timeout)
    report.raise_failures(*(f"violated contract: {contract.__doc__}" for contract in report.failures))


def _checked_pair(make_pair: Any) -> Sequence[Transport]:
    if not callable(make_pair):
        raise ConfigError(
            f"make_pair={make_pair!r} is not callable; pass a function that returns two transports"
        )
    try:
        pair = make_pair()
    except Exception as error:
        raise ConfigError(f"make_pair={make_pair!r} failed to create transports: {error!r}") from error
    if not (
        isinstance(pair, tuple | list) and len(pair) == 2 and all(isinstance(t, Transport) for t in pair)
    ):
        raise ConfigError(f"make_pair={make_pair!r} returned {pair!r}, which is not a pair of transports")
    if pair[0] is pair[1]:
        raise ConfigError(f"make_pair={make_pair!r} returned the same transport twice; it must create two")
    return pair


def _expect_fields_intact(
    pair: _Pair, handler: _Handler, kinds: list[Any], call: Callable[[Any], object]
) -> None:
    """Send heartbeats and sample requests of ``kinds`` with ``call``, and report each class that is damaged."""
    heartbeats = samples(
        AppendEntriesRequest, prev_log_entry=0, prev_log_term=0, entries=(), leader_commit_index=0
    )
    findings: dict[type, str] = {}
    for requests in (*map(samples, kinds), heartbeats):
        for request, response in pair.exchanges(requests):
            handler.respond = lambda _, response=response: response
            for actual, sent in ((call(request), response), (handler.next(f"{request}").request, request)):
                if isinstance(sent, ReadIndexRequest) and actual == ReadIndexRequest(sent.header):
                    continue  # A codec may drop the term, which only costs a round trip.
                if found := differences(actual, sent):
                    findings.setdefault(type(sent), found)
    assert not findings, "; ".join(findings.values())


# Contracts


def constructor_starts_no_threads(pair: _Pair) -> None:
    """A transport starts no threads until serve() is called."""
    assert not pair.threads_made, (
        f"the constructor started threads: {sorted(t.name for t in pair.threads_made)}"
    )


def addresses_are_unique(pair: _Pair) -> None:
    """local_address is the non-empty, unique address at which peers reach this transport."""
    a, b = pair.a.local_address, pair.b.local_address
    assert a and b, "local_address is empty"
    assert a != b, f"both transports have the address {a}"


def messages_arrive_intact(pair: _Pair) -> None:
    """Requests and responses of every type arrive with all their fields intact."""
    kinds = [kind for kind in get_args(Request) if kind is not AskRequest or pair.a.carries_questions]
    _expect_fields_intact(pair, pair.serve(None), kinds, pair.call)


def both_ends_serve_and_call(pair: _Pair) -> None:
    """Two transports can both serve requests and call each other."""
    pair.b.serve(_Handler(lambda request: pair.granted()))
    pair.a.serve(_Handler(lambda request: RequestVoteResponse(pair.header, 7, False)))
    assert pair.vote() == pair.granted()
    a = Server("a", pair.a.local_address)
    response = _call_with_timeout(
        lambda: pair.b.call(a, RequestVoteRequest(pair.reply_header, 7, 3, 2), _EVENT_TIMEOUT)
    )
    assert response == RequestVoteResponse(pair.header, 7, False)


def size_bytes_includes_entries(pair: _Pair) -> None:
    """IncomingRpc.size_bytes is at least the total size of the commands, because it is used to bound queues."""
    handler = pair.serve(pair.appended)
    pair.call(pair.append(1, _entries(100, 1000)))
    size = handler.next("the request").size_bytes
    assert size >= 100_000, f"100 commands of 1000 bytes have size_bytes={size}"


def handler_can_respond_asynchronously(pair: _Pair) -> None:
    """The handler may respond from another thread after receive() has returned."""
    handler = pair.serve(None)
    call = _BackgroundCall(lambda: pair.vote())
    rpc = handler.next("the request")
    assert not rpc.abandoned, "IncomingRpc.abandoned is True while the caller is still waiting"
    threading.Thread(target=rpc.respond, args=(pair.granted(),), daemon=True).start()
    assert call.result() == pair.granted()


def pending_requests_do_not_block_others(pair: _Pair) -> None:
    """Votes and heartbeats are delivered while pipelined requests and other calls are waiting for responses."""
    calls = []

    def respond(request: Request) -> Response | None:
        if isinstance(request, RequestVoteRequest):
            return pair.granted(request.term)
        if isinstance(request, AppendEntriesRequest) and request.is_heartbeat:
            return AppendEntriesResponse(pair.reply_header, request.term)
        if isinstance(request, AppendEntriesRequest) and request.prev_log_entry == 100:
            calls.append(request)
        return None

    pair.serve(respond)
    stream = _RecordedPipeline(pair)
    for number in range(1, 9):
        stream.send(pair.append(number, _entries(1)))
    for _ in range(4):
        _BackgroundCall(lambda: pair.a.call(pair.peer, pair.append(100, _entries(1)), 600.0))
    _eventually(
        lambda: len(calls) == 4, "pending requests prevented other requests from reaching the handler"
    )
    assert pair.vote() == pair.granted()
    assert pair.call(AppendEntriesRequest(pair.header, 7)) == AppendEntriesResponse(pair.reply_header, 7)


def concurrent_calls_get_their_own_responses(pair: _Pair) -> None:
    """Concurrent calls from many threads each receive their own response."""
    pair.serve(lambda request: pair.granted(getattr(request, "term", 0)))
    waiting = [(term, _BackgroundCall(lambda term=term: pair.vote(term=term))) for term in range(1, 17)]  # type: ignore[misc]
    for term, call in waiting:
        response = call.result()
        assert response == pair.granted(term), f"the call for term {term} received {response}"


def call_times_out(pair: _Pair) -> None:
    """call() raises TransportError when its timeout expires, neither much earlier nor much later."""
    pair.serve(None)
    started = time.monotonic()
    _expect_transport_error(lambda: pair.vote(_SHORT_TIMEOUT), "a call that gets no response")
    elapsed = time.monotonic() - started
    assert elapsed >= _SHORT_TIMEOUT * 0.9, (
        f"a timeout of {_SHORT_TIMEOUT} s expired after only {elapsed:.3f} s"
    )
    assert elapsed < _SHORT_TIMEOUT + 5.0, f"a timeout of {_SHORT_TIMEOUT} s took {elapsed:.1f} s to expire"


def timed_out_call_is_marked_abandoned(pair: _Pair) -> None:
    """IncomingRpc.abandoned becomes True once the caller stops waiting, and a late response is harmless."""
    handler = pair.serve(lambda request: pair.granted() if request == pair.vote_request(8) else None)
    _expect_transport_error(lambda: pair.vote(_SHORT_TIMEOUT), "a call that gets no response")
    try:
        rpc = handler.received.get(timeout=_SHORT_TIMEOUT)
    except Empty:  # On a busy machine, the call may time out before it is sent.
        _expect_transport_error(lambda: pair.vote(10 * _SHORT_TIMEOUT), "a call that gets no response")
        rpc = handler.next("the request")
    _eventually(lambda: rpc.abandoned, "IncomingRpc.abandoned stayed False after the caller timed out")
    rpc.respond(pair.granted())
    assert pair.vote(term=8) == pair.granted()


def error_response_reaches_caller(pair: _Pair) -> None:
    """A RaftError passed to respond() reaches the caller as a TransportError with the same message.

    The next call still works.
    """
    responses: list[Response | RaftError] = [RaftError("boom 42"), pair.granted()]
    pair.serve(lambda request: responses.pop(0))
    error = _expect_transport_error(pair.vote, "a call whose handler responded with an error")
    assert "boom 42" in str(error), f"the handler's error message is missing from: {error}"
    assert pair.vote() == pair.granted()


def unreachable_peer_error_includes_address(pair: _Pair) -> None:
    """Calling an unreachable peer raises TransportError within the timeout, with its address in the message."""
    pair.serve(None)
    pair.b.close()
    error = _expect_transport_error(lambda: pair.vote(1.0), "a call to a closed transport")
    assert pair.peer.address in str(error), f"the peer's address is missing from: {error}"


def large_messages_are_delivered(pair: _Pair) -> None:
    """Both calls and pipelines can carry a 3 MiB entry, a request with 4096 entries, and 64-bit indexes."""
    handler = pair.serve(pair.appended)
    stream = _RecordedPipeline(pair)
    for entries in (
        _entries(1, 3 * 1024 * 1024),
        _entries(4096),
        [Log(2**63, 2**63, data=bytes(range(256)))],
    ):
        request = pair.append(1, entries)
        pair.call(request)
        stream.send(request)
        assert isinstance(stream.next("the response"), AppendEntriesResponse)
        for _ in range(2):
            expect_intact(handler.next("the request").request, request, "a large request")


def pipeline_preserves_order(pair: _Pair) -> None:
    """Pipelined requests arrive in order, and each gets exactly one response, in the same order."""
    handler = pair.serve(pair.appended)
    stream = _RecordedPipeline(pair)
    numbers = list(range(1, 201))
    for number in numbers:
        stream.send(pair.append(number, _entries(2)))
    responses = [stream.next(f"response {number}") for number in numbers]
    replied = [a.last_log if isinstance(a, AppendEntriesResponse) else a for a in responses]
    assert replied == numbers, f"responses arrived in the order {replied}"
    received = [handler.next("a request").request for _ in numbers]
    arrived = [r.prev_log_entry for r in received if isinstance(r, AppendEntriesRequest)]
    assert arrived == numbers, f"requests arrived in the order {arrived}"
    stream.expect_nothing("after the last response")


def pipeline_preserves_all_fields(pair: _Pair) -> None:
    """Pipelined requests and responses arrive with all their fields intact, even if they have no entries.

    A follower stores the bytes that it receives, so a field that the pipeline drops is lost on every
    follower.
    """
    handler = pair.serve(None)
    stream = _RecordedPipeline(pair)

    def call(request: AppendEntriesRequest) -> object:
        stream.send(request)
        return stream.next(f"the response to {request}")

    _expect_fields_intact(pair, handler, [AppendEntriesRequest], call)


def pipeline_send_does_not_block(pair: _Pair) -> None:
    """send() returns without waiting for a response, and later responses are delivered in order."""
    handler = pair.serve(None)
    stream = _RecordedPipeline(pair)
    for number in range(1, 9):
        stream.send(pair.append(number))
    stream.expect_nothing("before the handler responded")
    for number in range(1, 9):
        rpc = handler.next(f"request {number}")
        rpc.respond(pair.appended(rpc.request))
    for number in range(1, 9):
        response = stream.next(f"response {number}")
        assert response == pair.appended(pair.append(number)), f"unexpected response {number}: {response}"


def error_response_fails_pipeline(pair: _Pair) -> None:
    """The first RaftError response fails the pipeline: on_error is called once, and no callback follows."""
    pair.serve(
        lambda request: (
            RaftError("boom 42") if getattr(request, "prev_log_entry", 0) == 3 else pair.appended(request)
        )
    )
    stream = _RecordedPipeline(pair)
    with suppress(TransportError):  # The pipeline may fail before the last request is sent.
        for number in range(1, 6):
            stream.send(pair.append(number))
    for number in (1, 2):
        response = stream.next(f"response {number}")
        assert response == pair.appended(pair.append(number)), f"unexpected response {number}: {response}"
    stream.expect_error("after an error response")
    stream.expect_nothing("after on_error")
    _expect_transport_error(lambda: stream.send(pair.append(6)), "send() on a broken pipeline")


CONTRACTS: tuple[Callable[[_Pair], None], ...] = (
    constructor_starts_no_threads,
    addresses_are_unique,
    messages_arrive_intact,
    both_ends_serve_and_call,
    size_bytes_includes_entries,
    handler_can_respond_asynchronously,
    pending_requests_do_not_block_others,
    concurrent_calls_get_their_own_responses,
    call_times_out,
    timed_out_call_is_marked_abandoned,
    error_response_reaches_caller,
    unreachable_peer_error_includes_address,
    large_messages_are_delivered,
    pipeline_preserves_order,
    pipeline_preserves_all_fields,
    pipeline_send_does_not_block,
    error_response_fails_pipeline,
    peer_close_fails_calls,
    peer_close_fails_pipelines,
    closed_pipeline_rejects_sends,
    close_fails_pending_calls,
    close_fails_pipelines,
    closed_transport_rejects_calls,
    forgotten_peer_can_be_called_again,
    close_stops_all_threads,
    *DELIVERY_CONTRACTS,
    *SNAPSHOT_CONTRACTS,
)
