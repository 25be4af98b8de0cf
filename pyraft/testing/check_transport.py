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
    SNAPSHOT_PROMISES,
    _Later,
    a_closed_pipeline_is_closed,
    a_closed_transport_says_so,
    a_forgotten_peer_can_be_called_again,
    a_peer_that_closes_breaks_its_pipelines,
    close_breaks_pipelines,
    close_ends_every_thread,
    close_wakes_callers,
)
from .conformance.transport_pair import (
    _PATIENCE,
    _SHORT,
    MakePair,
    _entries,
    _eventually,
    _expect_transport_error,
    _Handler,
    _Pair,
    _soon,
    _Stream,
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
    for promise in PROMISES:
        pair = _Pair(make_pair)
        if promise in SNAPSHOT_PROMISES and not pair.sends_snapshots:
            pair.close()
            continue
        try:
            promise(pair)
        except AssertionError as failure:
            failure.add_note(f"violated contract: {promise.__doc__}")
            raise
        except Exception as error:
            surprise = AssertionError(f"expected success or a TransportError, got {error!r}")
            surprise.add_note(f"violated contract: {promise.__doc__}")
            raise surprise from error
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
        with suppress(Exception, AssertionError):  # separate contracts check close()
            _soon(transport.close)


def _entries_of_every_kind() -> list[Log]:
    return [
        Log(4, 2, LogType.COMMAND, b"set x", b"trace", 1_700_000_000_123_456_789),
        Log(5, 3, LogType.NOOP),
        Log(6, 3, LogType.BARRIER),
        Log(2**63, 2**63, LogType.CONFIGURATION, bytes(range(256))),
    ]


# Contracts


def making_one_starts_no_thread(pair: _Pair) -> None:
    """A transport starts no threads until serve() is called."""
    assert not pair.threads_made, (
        f"the constructor started threads: {sorted(t.name for t in pair.threads_made)}"
    )


def addresses_tell_transports_apart(pair: _Pair) -> None:
    """local_address is the non-empty, unique address at which peers reach this transport."""
    a, b = pair.a.local_address, pair.b.local_address
    assert a and b, "local_address is empty"
    assert a != b, f"both transports have the address {a}"


def every_message_arrives_as_it_was_sent(pair: _Pair) -> None:
    """Requests and responses of every type arrive with all their fields intact."""
    entries = _entries_of_every_kind()
    header, reply = pair.header, pair.reply_header
    conversations: list[tuple[Request, Response]] = [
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
        conversations += [
            (AskRequest(header, "b", bytes(range(256)) * 99), AskResponse(reply, b"\x00answer\xff")),
            (AskRequest(header, "b"), AskResponse(reply, refusal="no handler is registered")),
        ]
    answers = [answer for _, answer in conversations]
    handler = pair.serve(lambda request: answers.pop(0))
    for request, answer in conversations:
        got = _soon(lambda request=request: pair.a.call(pair.peer, request, _PATIENCE))  # type: ignore[misc]
        assert got == answer, f"the response {answer} arrived as {got}"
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
    answer = _soon(lambda: pair.b.call(a, RequestVoteRequest(pair.reply_header, 7, 3, 2), _PATIENCE))
    assert answer == RequestVoteResponse(pair.header, 7, False)


def size_bytes_weighs_the_entries(pair: _Pair) -> None:
    """IncomingRpc.size_bytes is at least the total size of the commands, because it is used to bound queues."""
    handler = pair.serve(pair.appended)
    _soon(lambda: pair.a.call(pair.peer, pair.append(1, _entries(100, 1000)), _PATIENCE))
    size = handler.next("the request").size_bytes
    assert size >= 100_000, f"100 commands of 1000 bytes have size_bytes={size}"


def answers_may_come_later_and_from_any_thread(pair: _Pair) -> None:
    """The handler may respond from another thread after receive() has returned."""
    handler = pair.serve(None)
    answers = _Later(lambda: pair.vote())
    rpc = handler.next("the request")
    assert not rpc.abandoned, "IncomingRpc.abandoned is True while the caller is still waiting"
    threading.Thread(target=rpc.respond, args=(pair.granted(),), daemon=True).start()
    assert answers.result() == pair.granted()


def a_waiting_request_delays_no_other(pair: _Pair) -> None:
    """Votes and heartbeats are delivered while pipelined requests and other calls are waiting for responses."""
    calls = []

    def answer(request: Request) -> Response | None:
        if isinstance(request, RequestVoteRequest):
            return pair.granted(request.term)
        if isinstance(request, AppendEntriesRequest) and request.is_heartbeat:
            return AppendEntriesResponse(pair.reply_header, request.term)
        if isinstance(request, AppendEntriesRequest) and request.prev_log_entry == 100:
            calls.append(request)
        return None

    pair.serve(answer)
    stream = _Stream(pair)
    for number in range(1, 9):
        stream.send(pair.append(number, _entries(1)))
    waiting = [_Later(lambda: pair.a.call(pair.peer, pair.append(100, _entries(1)), 600.0)) for _ in range(4)]
    _eventually(
        lambda: len(calls) == 4, "pending requests prevented other requests from reaching the handler"
    )
    assert pair.vote() == pair.granted()
    heartbeat = AppendEntriesRequest(pair.header, 7)
    answered = _soon(lambda: pair.a.call(pair.peer, heartbeat, _PATIENCE))
    assert answered == AppendEntriesResponse(pair.reply_header, 7)
    pair.b.close()
    for one in waiting:
        _expect_transport_error(one.result, "a call whose peer closed")


def everybody_gets_their_own_answer(pair: _Pair) -> None:
    """Concurrent calls from many threads each receive their own response."""
    pair.serve(lambda request: pair.granted(getattr(request, "term", 0)))
    waiting = [(term, _Later(lambda term=term: pair.vote(term=term))) for term in range(1, 17)]  # type: ignore[misc]
    for term, one in waiting:
        answer = one.result()
        assert answer == pair.granted(term), f"the call for term {term} received {answer}"


def a_call_ends_at_its_deadline(pair: _Pair) -> None:
    """call() raises TransportError when its timeout expires, neither much earlier nor much later."""
    pair.serve(None)
    began = time.monotonic()
    _expect_transport_error(lambda: pair.vote(_SHORT), "a call that gets no response")
    took = time.monotonic() - began
    assert took >= _SHORT * 0.9, f"a timeout of {_SHORT} s expired after only {took:.3f} s"
    assert took < _SHORT + 5.0, f"a timeout of {_SHORT} s took {took:.1f} s to expire"


def a_caller_that_gave_up_can_be_told(pair: _Pair) -> None:
    """IncomingRpc.abandoned becomes True once the caller stops waiting, and a late response is harmless."""
    handler = pair.serve(lambda request: pair.granted() if request == pair.vote_request(8) else None)
    _expect_transport_error(lambda: pair.vote(_SHORT), "a call that gets no response")
    rpc = handler.next("the request")
    _eventually(lambda: rpc.abandoned, "IncomingRpc.abandoned stayed False after the caller timed out")
    rpc.respond(pair.granted())
    assert pair.vote(term=8) == pair.granted()


def an_error_answer_reaches_the_caller(pair: _Pair) -> None:
    """A RaftError passed to respond() reaches the caller as a TransportError with the same message.

    The next call still works.
    """
    answers: list[Response | RaftError] = [RaftError("boom 42"), pair.granted()]
    pair.serve(lambda request: answers.pop(0))
    error = _expect_transport_error(pair.vote, "a call whose handler responded with an error")
    assert "boom 42" in str(error), f"the handler's error message is missing from: {error}"
    assert pair.vote() == pair.granted()


def nobody_there_is_an_error_that_names_the_peer(pair: _Pair) -> None:
    """Calling an unreachable peer raises TransportError within the timeout, with its address in the message."""
    pair.serve(None)
    pair.b.close()
    error = _expect_transport_error(lambda: pair.vote(1.0), "a call to a closed transport")
    assert pair.peer.address in str(error), f"the peer's address is missing from: {error}"


def large_messages_pass(pair: _Pair) -> None:
    """Both calls and pipelines can carry a 3 MiB entry and a request with 4096 entries."""
    handler = pair.serve(pair.appended)
    stream = _Stream(pair)
    for entries in (_entries(1, 3 * 1024 * 1024), _entries(4096)):
        request = pair.append(1, entries)
        _soon(lambda request=request: pair.a.call(pair.peer, request, _PATIENCE))  # type: ignore[misc]
        stream.send(request)
        assert isinstance(stream.next("the response"), AppendEntriesResponse)
        for _ in range(2):
            received = handler.next("the request").request
            assert _same(received, request), "the received entries differ from those sent"


def a_pipeline_keeps_the_order(pair: _Pair) -> None:
    """Pipelined requests arrive in order, and each gets exactly one response, in the same order."""
    handler = pair.serve(pair.appended)
    stream = _Stream(pair)
    numbers = list(range(1, 201))
    for number in numbers:
        stream.send(pair.append(number, _entries(2)))
    answers = [stream.next(f"response {number}") for number in numbers]
    answered = [a.last_log if isinstance(a, AppendEntriesResponse) else a for a in answers]
    assert answered == numbers, f"responses arrived in the order {answered}"
    received = [handler.next("a request").request for _ in numbers]
    arrived = [r.prev_log_entry for r in received if isinstance(r, AppendEntriesRequest)]
    assert arrived == numbers, f"requests arrived in the order {arrived}"
    stream.expect_nothing("after the last response")


def a_pipeline_carries_every_field(pair: _Pair) -> None:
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
    answers = [
        AppendEntriesResponse(pair.reply_header, 7, 6, True, False),
        AppendEntriesResponse(pair.reply_header, 8, 5, False, True),
        AppendEntriesResponse(pair.reply_header, 2**40, 2**41, False, False),
    ]
    left = list(answers)
    handler = pair.serve(lambda request: left.pop(0))
    stream = _Stream(pair)
    for request, answer in zip(requests, answers, strict=True):
        stream.send(request)
        got = stream.next(f"the response to {request}")
        assert got == answer, f"the response {answer} arrived as {got}"
        received = handler.next(f"{request}").request
        assert _same(received, request), f"the request {request} arrived as {received}"


def a_pipeline_does_not_wait_for_answers(pair: _Pair) -> None:
    """send() returns without waiting for a response, and later responses are delivered in order."""
    handler = pair.serve(None)
    stream = _Stream(pair)
    for number in range(1, 9):
        stream.send(pair.append(number))
    stream.expect_nothing("before the handler responded")
    for number in range(1, 9):
        rpc = handler.next(f"request {number}")
        rpc.respond(pair.appended(rpc.request))
    for number in range(1, 9):
        answer = stream.next(f"response {number}")
        assert answer == pair.appended(pair.append(number)), f"unexpected response {number}: {answer}"


def an_error_answer_ends_a_pipeline(pair: _Pair) -> None:
    """The first RaftError response fails the pipeline: on_error is called once, and no callback follows."""
    pair.serve(
        lambda request: (
            RaftError("boom 42") if getattr(request, "prev_log_entry", 0) == 3 else pair.appended(request)
        )
    )
    stream = _Stream(pair)
    with suppress(TransportError):  # the pipeline may fail before the last request is sent
        for number in range(1, 6):
            stream.send(pair.append(number))
    for number in (1, 2):
        answer = stream.next(f"response {number}")
        assert answer == pair.appended(pair.append(number)), f"unexpected response {number}: {answer}"
    stream.expect_error("after an error response")
    stream.expect_nothing("after on_error")
    _expect_transport_error(lambda: stream.send(pair.append(6)), "send() on a broken pipeline")


PROMISES: tuple[Callable[[_Pair], None], ...] = (
    making_one_starts_no_thread,
    addresses_tell_transports_apart,
    every_message_arrives_as_it_was_sent,
    both_ends_serve_and_call,
    size_bytes_weighs_the_entries,
    answers_may_come_later_and_from_any_thread,
    a_waiting_request_delays_no_other,
    everybody_gets_their_own_answer,
    a_call_ends_at_its_deadline,
    a_caller_that_gave_up_can_be_told,
    an_error_answer_reaches_the_caller,
    nobody_there_is_an_error_that_names_the_peer,
    large_messages_pass,
    a_pipeline_keeps_the_order,
    a_pipeline_carries_every_field,
    a_pipeline_does_not_wait_for_answers,
    an_error_answer_ends_a_pipeline,
    a_peer_that_closes_breaks_its_pipelines,
    a_closed_pipeline_is_closed,
    close_wakes_callers,
    close_breaks_pipelines,
    a_closed_transport_says_so,
    a_forgotten_peer_can_be_called_again,
    close_ends_every_thread,
    *SNAPSHOT_PROMISES,
)
