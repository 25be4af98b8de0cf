"""A conformance suite for ``Transport`` implementations. It does not require a test framework.

    def test_my_transport():
        check_transport(lambda: (MyTransport("127.0.0.1:0"), MyTransport("127.0.0.1:0")))

Each contract is a function whose docstring states the requirement.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ..configuration import Server
from ..errors import ConfigError, RaftError, TransportError
from ..log import Log, LogType
from ..messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    AskRequest,
    AskResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    Request,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    Response,
    StandingRequest,
    StandingResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from ..transport.base import Transport
from .conformance.transport import (
    SNAPSHOT_CONTRACTS,
    _BackgroundCall,
    close_fails_pending_calls,
    close_fails_pipelines,
    close_stops_all_threads,
    closed_pipeline_rejects_sends,
    closed_transport_rejects_calls,
    forgotten_peer_can_be_called_again,
    peer_close_fails_pipelines,
)
from .conformance.transport_pair import (
    _EVENT_TIMEOUT,
    _SHORT_TIMEOUT,
    MakePair,
    _call_with_timeout,
    _entries,
    _eventually,
    _expect_transport_error,
    _Handler,
    _Pair,
    _RecordedPipeline,
)


def check_transport(make_pair: MakePair) -> None:
    """Check that a transport satisfies every contract of the ``Transport`` interface.

    The snapshot contracts are skipped unless the transport overrides ``install_snapshot``.

    Args:
        make_pair: A callable that returns two new transports that can reach each other and are not serving
            yet. It is called for each contract, and the checks close the transports.

    Raises:
        AssertionError: The transport violates a contract. A note on the exception quotes the contract.
        ConfigError: ``make_pair`` does not return two distinct transports.
    """
    _check_arguments(make_pair)
    for contract in CONTRACTS:
        pair = _Pair(make_pair)
        if contract in SNAPSHOT_CONTRACTS and not pair.sends_snapshots:
            pair.close()
            continue
        try:
            contract(pair)
        except AssertionError as failure:
            failure.add_note(f"violated contract: {contract.__doc__}")
            raise
        except Exception as error:
            unexpected = AssertionError(f"expected success or a TransportError, got {error!r}")
            unexpected.add_note(f"violated contract: {contract.__doc__}")
            raise unexpected from error
        finally:
            pair.close()


def _check_arguments(make_pair: Any) -> None:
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
    for transport in pair:
        with suppress(Exception, AssertionError):  # Separate contracts check close().
            _call_with_timeout(transport.close)


def _entries_of_every_kind() -> list[Log]:
    return [
        Log(4, 2, LogType.COMMAND, b"set x", b"trace", 1_700_000_000_123_456_789),
        Log(5, 3, LogType.NOOP),
        Log(6, 3, LogType.BARRIER),
        Log(2**63, 2**63, LogType.CONFIGURATION, bytes(range(256))),
    ]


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
    entries = _entries_of_every_kind()
    header, reply = pair.header, pair.reply_header
    exchanges: list[tuple[Request, Response]] = [
        (
            AppendEntriesRequest(header, 7, 3, 2, entries, 3),
            AppendEntriesResponse(reply, 8, 3, False, True),
        ),
        (AppendEntriesRequest(header, 7), AppendEntriesResponse(reply, 7, 3, True, False)),
        (RequestVoteRequest(header, 7, 6, 3, True), RequestVoteResponse(reply, 7, True)),
        (RequestVoteRequest(header, 7, 6, 3), RequestVoteResponse(reply, 7, False)),
        (RequestPreVoteRequest(header, 8, 6, 3), RequestPreVoteResponse(reply, 7, True)),
        (TimeoutNowRequest(header), TimeoutNowResponse(reply)),
        (TimeoutNowRequest(header, 7), TimeoutNowResponse(reply)),
        (StandingRequest(header), StandingResponse(reply, 7, 6)),
        (ReadIndexRequest(header), ReadIndexResponse(reply, 7, 6)),
    ]
    if pair.a.carries_questions:
        exchanges += [
            (AskRequest(header, "b", bytes(range(256)) * 99), AskResponse(reply, b"\x00answer\xff")),
            (AskRequest(header, "b"), AskResponse(reply, refusal="no handler is registered")),
        ]
    responses = [response for _, response in exchanges]
    handler = pair.serve(lambda request: responses.pop(0))
    for request, response in exchanges:
        actual = _call_with_timeout(lambda request=request: pair.a.call(pair.peer, request, _EVENT_TIMEOUT))  # type: ignore[misc]
        assert actual == response, f"the response {response} arrived as {actual}"
        received = handler.next(f"{request}").request
        assert _same(received, request), f"the request {request} arrived as {received}"


def _same(received: Request, sent: Request) -> bool:
    if isinstance(received, AppendEntriesRequest) and isinstance(sent, AppendEntriesRequest):
        return (
            list(received.entries) == list(sent.entries)
            and [log.encoded for log in received.entries] == [log.encoded for log in sent.entries]
            and (received.header, received.term, received.prev_log_entry, received.prev_log_term)
            == (sent.header, sent.term, sent.prev_log_entry, sent.prev_log_term)
            and received.leader_commit_index == sent.leader_commit_index
        )
    return received == sent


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
    _call_with_timeout(lambda: pair.a.call(pair.peer, pair.append(1, _entries(100, 1000)), _EVENT_TIMEOUT))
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
    waiting = [
        _BackgroundCall(lambda: pair.a.call(pair.peer, pair.append(100, _entries(1)), 600.0))
        for _ in range(4)
    ]
    _eventually(
        lambda: len(calls) == 4, "pending requests prevented other requests from reaching the handler"
    )
    assert pair.vote() == pair.granted()
    heartbeat = AppendEntriesRequest(pair.header, 7)
    replied = _call_with_timeout(lambda: pair.a.call(pair.peer, heartbeat, _EVENT_TIMEOUT))
    assert replied == AppendEntriesResponse(pair.reply_header, 7)
    pair.b.close()
    for call in waiting:
        _expect_transport_error(call.result, "a call whose peer closed")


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
    """Both calls and pipelines can carry a 3 MiB entry and a request with 4096 entries."""
    handler = pair.serve(pair.appended)
    stream = _RecordedPipeline(pair)
    for entries in (_entries(1, 3 * 1024 * 1024), _entries(4096)):
        request = pair.append(1, entries)
        _call_with_timeout(lambda request=request: pair.a.call(pair.peer, request, _EVENT_TIMEOUT))  # type: ignore[misc]
        stream.send(request)
        assert isinstance(stream.next("the response"), AppendEntriesResponse)
        for _ in range(2):
            received = handler.next("the request").request
            assert _same(received, request), "the received entries differ from those sent"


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
    entries = _entries_of_every_kind()
    requests = [
        AppendEntriesRequest(pair.header, 7, 3, 2, entries, 3),
        AppendEntriesRequest(pair.header, 8, 6, 3, (), 4),
        AppendEntriesRequest(pair.header, 9, 6, 3, entries[:1], 6),
    ]
    responses = [
        AppendEntriesResponse(pair.reply_header, 7, 6, True, False),
        AppendEntriesResponse(pair.reply_header, 8, 5, False, True),
        AppendEntriesResponse(pair.reply_header, 2**40, 2**41, False, False),
    ]
    unsent = list(responses)
    handler = pair.serve(lambda request: unsent.pop(0))
    stream = _RecordedPipeline(pair)
    for request, response in zip(requests, responses, strict=True):
        stream.send(request)
        actual = stream.next(f"the response to {request}")
        assert actual == response, f"the response {response} arrived as {actual}"
        received = handler.next(f"{request}").request
        assert _same(received, request), f"the request {request} arrived as {received}"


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
    peer_close_fails_pipelines,
    closed_pipeline_rejects_sends,
    close_fails_pending_calls,
    close_fails_pipelines,
    closed_transport_rejects_calls,
    forgotten_peer_can_be_called_again,
    close_stops_all_threads,
    *SNAPSHOT_CONTRACTS,
)
