"""What every ``Transport`` promises, as code.  For whoever writes another one.

    def test_my_transport():
        check_transport(lambda: (MyTransport("127.0.0.1:0"), MyTransport("127.0.0.1:0")))

Needs no test framework.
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
    """Raise AssertionError, naming the promise, unless transports made by ``make_pair`` keep them all.

    Args:
        make_pair: makes two fresh transports that can reach each other, not serving yet.
            Called once per promise; the checks close them.

    Raises:
        ConfigError: ``make_pair`` makes no pair of transports.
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
            failure.add_note(f"broken promise: {promise.__doc__}")
            raise
        except Exception as error:
            surprise = AssertionError(f"{error!r} where nothing, or a TransportError, was promised")
            surprise.add_note(f"broken promise: {promise.__doc__}")
            raise surprise from error
        finally:
            pair.close()


def _check_arguments(make_pair: Any) -> None:
    if not callable(make_pair):
        raise ConfigError(
            f"make_pair={make_pair!r} is not callable: pass a function that makes two transports"
        )
    try:
        pair = make_pair()
    except Exception as error:
        raise ConfigError(f"make_pair={make_pair!r} cannot make transports: {error!r}") from error
    if not (
        isinstance(pair, tuple | list) and len(pair) == 2 and all(isinstance(t, Transport) for t in pair)
    ):
        raise ConfigError(f"make_pair={make_pair!r} made {pair!r}, which is no pair of transports")
    if pair[0] is pair[1]:
        raise ConfigError(f"make_pair={make_pair!r} made the same transport twice: it must make two")
    for transport in pair:
        with suppress(Exception, AssertionError):  # whether close() works is a promise of its own
            _soon(transport.close)


def _entries_of_every_kind() -> list[Log]:
    return [
        Log(4, 2, LogType.COMMAND, b"set x", b"trace", 1_700_000_000_123_456_789),
        Log(5, 3, LogType.NOOP),
        Log(6, 3, LogType.BARRIER),
        Log(2**63, 2**63, LogType.CONFIGURATION, bytes(range(256))),
    ]


# ── the promises ──


def making_one_starts_no_thread(pair: _Pair) -> None:
    """Constructing a transport starts no thread; serve() does."""
    assert not pair.threads_made, f"threads {sorted(t.name for t in pair.threads_made)}"


def addresses_tell_transports_apart(pair: _Pair) -> None:
    """local_address is where others reach this transport, and no other one."""
    a, b = pair.a.local_address, pair.b.local_address
    assert a and b, "an empty local_address"
    assert a != b, f"both transports have the address {a}"


def every_message_arrives_as_it_was_sent(pair: _Pair) -> None:
    """Requests and answers of every type arrive with every field."""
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
            (AskRequest(header, "b"), AskResponse(reply, refusal="it has no answer")),
        ]
    answers = [answer for _, answer in conversations]
    handler = pair.serve(lambda request: answers.pop(0))
    for request, answer in conversations:
        got = _soon(lambda request=request: pair.a.call(pair.peer, request, _PATIENCE))  # type: ignore[misc]
        assert got == answer, f"the answer {answer} arrived as {got}"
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
    """A transport that serves can call, and be called by the one that it calls."""
    pair.b.serve(_Handler(lambda request: pair.granted()))
    pair.a.serve(_Handler(lambda request: RequestVoteResponse(pair.header, 7, False)))
    assert pair.vote() == pair.granted()
    a = Server("a", pair.a.local_address)
    answer = _soon(lambda: pair.b.call(a, RequestVoteRequest(pair.reply_header, 7, 3, 2), _PATIENCE))
    assert answer == RequestVoteResponse(pair.header, 7, False)


def size_bytes_weighs_the_entries(pair: _Pair) -> None:
    """IncomingRpc.size_bytes is at least the size of the commands inside: queues are bounded by it."""
    handler = pair.serve(pair.appended)
    _soon(lambda: pair.a.call(pair.peer, pair.append(1, _entries(100, 1000)), _PATIENCE))
    size = handler.next("the request").size_bytes
    assert size >= 100_000, f"100 commands of 1000 bytes have size_bytes={size}"


def answers_may_come_later_and_from_any_thread(pair: _Pair) -> None:
    """The handler may answer after receive() has returned, on another thread."""
    handler = pair.serve(None)
    answers = _Later(lambda: pair.vote())
    rpc = handler.next("the request")
    assert not rpc.abandoned, "abandoned while the caller waits"
    threading.Thread(target=rpc.respond, args=(pair.granted(),), daemon=True).start()
    assert answers.result() == pair.granted()


def a_waiting_request_delays_no_other(pair: _Pair) -> None:
    """Votes and heartbeats get through while entries and other calls wait for their answers."""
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
    _eventually(lambda: len(calls) == 4, "requests that wait for an answer keep others from the handler")
    assert pair.vote() == pair.granted()
    heartbeat = AppendEntriesRequest(pair.header, 7)
    answered = _soon(lambda: pair.a.call(pair.peer, heartbeat, _PATIENCE))
    assert answered == AppendEntriesResponse(pair.reply_header, 7)
    pair.b.close()
    for one in waiting:
        _expect_transport_error(one.result, "a call whose peer closed")


def everybody_gets_their_own_answer(pair: _Pair) -> None:
    """Calls from many threads at once are not mixed up."""
    pair.serve(lambda request: pair.granted(getattr(request, "term", 0)))
    waiting = [(term, _Later(lambda term=term: pair.vote(term=term))) for term in range(1, 17)]  # type: ignore[misc]
    for term, one in waiting:
        answer = one.result()
        assert answer == pair.granted(term), f"the call of term {term} got {answer}"


def a_call_ends_at_its_deadline(pair: _Pair) -> None:
    """call() raises TransportError once its timeout has passed, not much earlier and not much later."""
    pair.serve(None)
    began = time.monotonic()
    _expect_transport_error(lambda: pair.vote(_SHORT), "a call that nobody answers")
    took = time.monotonic() - began
    assert took >= _SHORT * 0.9, f"a timeout of {_SHORT} s was over after {took:.3f} s"
    assert took < _SHORT + 5.0, f"a timeout of {_SHORT} s took {took:.1f} s"


def a_caller_that_gave_up_can_be_told(pair: _Pair) -> None:
    """IncomingRpc.abandoned becomes True when the caller has gone; a late answer does no harm."""
    handler = pair.serve(lambda request: pair.granted() if request == pair.vote_request(8) else None)
    _expect_transport_error(lambda: pair.vote(_SHORT), "a call that nobody answers")
    rpc = handler.next("the request")
    _eventually(lambda: rpc.abandoned, "abandoned stayed False after the caller had given up")
    rpc.respond(pair.granted())
    assert pair.vote(term=8) == pair.granted()


def an_error_answer_reaches_the_caller(pair: _Pair) -> None:
    """A RaftError given to respond() raises TransportError with its text at the caller; the next call works."""
    answers: list[Response | RaftError] = [RaftError("boom 42"), pair.granted()]
    pair.serve(lambda request: answers.pop(0))
    error = _expect_transport_error(pair.vote, "a call that was answered by an error")
    assert "boom 42" in str(error), f"the text of the error is lost: {error}"
    assert pair.vote() == pair.granted()


def nobody_there_is_an_error_that_names_the_peer(pair: _Pair) -> None:
    """A peer that is not there raises TransportError, within the timeout, and the text says which peer."""
    pair.serve(None)
    pair.b.close()
    error = _expect_transport_error(lambda: pair.vote(1.0), "a call to a closed transport")
    assert pair.peer.address in str(error), f"no address in: {error}"


def large_messages_pass(pair: _Pair) -> None:
    """3 MiB in one entry and 4096 entries in one request pass, on a call and on a pipeline."""
    handler = pair.serve(pair.appended)
    stream = _Stream(pair)
    for entries in (_entries(1, 3 * 1024 * 1024), _entries(4096)):
        request = pair.append(1, entries)
        _soon(lambda request=request: pair.a.call(pair.peer, request, _PATIENCE))  # type: ignore[misc]
        stream.send(request)
        assert isinstance(stream.next("the answer"), AppendEntriesResponse)
        for _ in range(2):
            received = handler.next("the request").request
            assert _same(received, request), "entries did not arrive as they were sent"


def a_pipeline_keeps_the_order(pair: _Pair) -> None:
    """Requests of a pipeline arrive in order, each is answered once, and answers come in order."""
    handler = pair.serve(pair.appended)
    stream = _Stream(pair)
    numbers = list(range(1, 201))
    for number in numbers:
        stream.send(pair.append(number, _entries(2)))
    answers = [stream.next(f"answer {number}") for number in numbers]
    answered = [a.last_log if isinstance(a, AppendEntriesResponse) else a for a in answers]
    assert answered == numbers, f"answers came as {answered}"
    received = [handler.next("a request").request for _ in numbers]
    arrived = [r.prev_log_entry for r in received if isinstance(r, AppendEntriesRequest)]
    assert arrived == numbers, f"requests arrived as {arrived}"
    stream.expect_nothing("after the last answer")


def a_pipeline_carries_every_field(pair: _Pair) -> None:
    """Requests and answers on a pipeline have all their fields, as on a call, also without entries.

    A follower stores the bytes that arrive: what a pipeline drops is missing on every follower.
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
        got = stream.next(f"the answer to {request}")
        assert got == answer, f"the answer {answer} arrived as {got}"
        received = handler.next(f"{request}").request
        assert _same(received, request), f"the request {request} arrived as {received}"


def a_pipeline_does_not_wait_for_answers(pair: _Pair) -> None:
    """send() returns before anything is answered; answers given later come in order."""
    handler = pair.serve(None)
    stream = _Stream(pair)
    for number in range(1, 9):
        stream.send(pair.append(number))
    stream.expect_nothing("before any answer was given")
    for number in range(1, 9):
        rpc = handler.next(f"request {number}")
        rpc.respond(pair.appended(rpc.request))
    for number in range(1, 9):
        answer = stream.next(f"answer {number}")
        assert answer == pair.appended(pair.append(number)), f"answer {number} is {answer}"


def an_error_answer_ends_a_pipeline(pair: _Pair) -> None:
    """The first RaftError in answer to a pipelined request breaks the stream: one on_error, then silence."""
    pair.serve(
        lambda request: (
            RaftError("boom 42") if getattr(request, "prev_log_entry", 0) == 3 else pair.appended(request)
        )
    )
    stream = _Stream(pair)
    with suppress(TransportError):  # it may be broken before the last one is sent
        for number in range(1, 6):
            stream.send(pair.append(number))
    for number in (1, 2):
        answer = stream.next(f"answer {number}")
        assert answer == pair.appended(pair.append(number)), f"answer {number} is {answer}"
    stream.expect_error("after an error answer")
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
