"""Tests for the order in which clients, the CLI and joining servers try names with several IP addresses."""

import socket
from itertools import count
from math import inf

import pytest

from pyraft.client.http.endpoints import EndpointPool
from pyraft.client.http.retry import RetryPolicy
from pyraft.client.http.transport import Endpoint, HttpResponse
from pyraft.errors import TransportError
from pyraft.runtime import ThreadRuntime
from pyraft.runtime.resolver import Resolver
from pyraft.server.join import JoinTargets


@pytest.fixture(autouse=True)
def dns(monkeypatch):
    """Give each name as many addresses as it has letters."""
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda host, *_, **__: [(0, 0, 0, "", (f"127.0.0.{n + 1}", 0)) for n in range(len(host))],
    )


def new_pool(names, runtime):
    resolver = Resolver(runtime)
    for name in names.split():
        resolver.resolve(name, runtime.now() + 60)
    return EndpointPool(
        [f"{name}:1" for name in names.split()], True, runtime, in_order=True, resolver=resolver
    )


def label(endpoint):
    return f"{endpoint.host[0]}{endpoint.choice}"


@pytest.mark.parametrize("fail_fast", [False, True], ids=["client", "cli"])
@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("a b c", "a0 b0 c0 a0"),
        ("aaa", "a0 a1 a2 a0"),
        ("aa bb cc", "a0 b1 c0 a1 b0 c1 a0"),
        ("aa bb", "a0 b1 a1 b0 a0"),
        ("aa b c", "a0 b0 c0 a1 b0 c0 a0"),
    ],
)
def test_names_take_turns_and_every_address_is_tried(names, expected, fail_fast):
    runtime = ThreadRuntime()
    retry = RetryPolicy(new_pool(names, runtime), runtime, "test", fail_fast=fail_fast)
    for step in expected.split():
        assert label(retry.endpoint) == step
        retry.record_unreachable(retry.endpoint)
        retry.rotate(0)


def test_a_hint_leads_to_another_address_of_a_silent_leader_only_after_a_while():
    runtime, now = ThreadRuntime(), 0.0
    runtime.now = lambda: now
    pool = new_pool("aa bb cc", runtime)
    pool.avoid(pool.first())
    pool.record_leader_hint("aa:1")
    assert (pool.leader, pool.leader_for_reads("aa:1")) == (None, None)
    now = inf
    pool.record_leader_hint("aa:1")
    assert label(pool.leader) == label(pool.leader_for_reads("aa:1")) == "a1"


def test_a_reader_leaves_a_silent_leader_that_the_writer_knows_at_another_address():
    runtime = ThreadRuntime()
    pool = new_pool("a bb c", runtime)
    reader = RetryPolicy(pool, runtime, "test")
    reader.rotate(0)
    pool.record_leader_hint("bb:1")
    assert (label(reader.endpoint), label(pool.leader)) == ("b1", "b0")
    reader.rotate(0)
    assert label(reader.endpoint) == "c0"


def test_a_joining_server_tries_the_names_in_turn():
    runtime = ThreadRuntime()
    targets = JoinTargets(runtime, ["aaa:1", "bb:1", "c:1"], "run", None, True)
    assert (
        " ".join(label(target._endpoint) for target in targets.each(runtime.signal())) == "a0 b1 c0 a1 b0 a2"
    )


@pytest.mark.parametrize(
    ("responder", "is_down", "expected"),
    [("a:1", False, "a0 c0 d0"), ("a:1", True, "c0 d0"), ("d:1", False, "c0 d0")],
    ids=["tunnel", "the configured server has failed too", "discovered responder"],
)
def test_a_silent_discovered_leader_leads_back_to_the_configured_responder(responder, is_down, expected):
    runtime = ThreadRuntime()
    pool = new_pool("a", runtime)
    pool.update_members([{"clients": f"{name}:1"} for name in "bcd"])
    endpoint = next(each for each in pool.all if str(each) == responder)
    pool.record_response(endpoint)
    if is_down:
        pool.avoid(endpoint)
    pool.record_leader_hint("b:1")
    retry = RetryPolicy(pool, runtime, "test")
    assert label(retry.endpoint) == "b0"
    retry.record_unreachable(retry.endpoint)
    for step in expected.split():
        retry.rotate(0)
        assert label(retry.endpoint) == step


def ticking_runtime():
    """Return a runtime whose clock gives each event another time."""
    runtime, ticks = ThreadRuntime(), count()
    runtime.now = lambda: next(ticks) / 1000
    return runtime


def failure(cause):
    error = TransportError("no response")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ("a-silent c-responds", "c0"),
        ("a-resets c-responds", "a0"),
        ("b-silent c-responds", "a0"),
        ("c-responds a-silent", "a0"),
        ("a-silent c-responds success", "a0"),
    ],
)
def test_a_connection_follows_another_only_from_a_silent_server_to_one_that_has_responded(events, expected):
    runtime = ticking_runtime()
    pool = new_pool("a b c", runtime)
    retry, other = RetryPolicy(pool, runtime, "test"), RetryPolicy(pool, runtime, "other")
    assert label(retry.endpoint) == "a0"
    for event in events.split():
        host, _, what = event.partition("-")
        if what == "responds":
            pool.record_response(Endpoint(host, 1))
        elif what:
            cause = TimeoutError() if what == "silent" else ConnectionResetError()
            other.record_unreachable(Endpoint(host, 1), failure(cause))
        else:
            retry.record_success()
    retry.leave_silent_server()
    assert label(retry.endpoint) == expected


@pytest.mark.parametrize(
    ("current", "silent", "last", "is_verified", "moves"),
    [
        ("a", "a", "c", False, True),
        ("a", "b", "c", False, False),  # That a leads to b is only a guess.
        ("a", "127.0.0.1", "c", True, True),
        ("b", "a", "c", False, True),
        ("b", "a", "a", False, False),
    ],
)
def test_a_client_with_one_configured_server_moves_only_on_evidence(
    current, silent, last, is_verified, moves
):
    pool = new_pool("a", ticking_runtime())
    if is_verified:
        pool.verified = frozenset([Endpoint(silent, 1)])
    pool.record_silence(Endpoint(silent, 1))
    pool.record_response(Endpoint(last, 1))
    assert pool.unless_silent(Endpoint(current, 1)).host == (last if moves else current)


@pytest.mark.parametrize(("headers", "expected"), [({"pyraft-members": "1"}, "b"), ({}, "a")])
def test_only_a_member_that_reports_no_leader_counts_as_cut_off(headers, expected):
    runtime = ticking_runtime()
    pool = new_pool("a b", runtime)
    RetryPolicy(pool, runtime, "test").record_timeout(HttpResponse(503, headers, b""), 0)
    pool.record_response(Endpoint("b", 1))
    assert pool.first().host == expected


def test_a_server_that_was_silent_gets_a_turn_again_once_the_last_responder_has_failed():
    runtime = ticking_runtime()
    pool = new_pool("a b", runtime)
    retry = RetryPolicy(pool, runtime, "test")
    pool.record_silence(retry.endpoint)
    pool.record_response(Endpoint("b", 1))
    visited = []
    for _ in range(2):
        retry.rotate(0)
        retry.leave_silent_server()
        visited.append(label(retry.endpoint))
    assert visited == ["b0", "a0"]


@pytest.mark.parametrize(("choice", "expected"), [(0, "127.0.0.2:1"), (1, "127.0.0.1:1")])
def test_a_name_with_several_members_is_left_for_a_member_at_another_ip_address(choice, expected):
    runtime = ThreadRuntime()
    pool = new_pool("aa", runtime)
    pool.update_members([{"clients": f"127.0.0.{n}:1"} for n in (1, 2)])
    pool.verified = frozenset(pool.all[2:])
    silent = pool.all[choice]
    pool.record_silence(silent)
    assert str(pool.after(silent, {silent.address: choice})) == expected


def ask_again(retry, response, spare=inf, is_late=True):
    wait = retry.second_attempt_wait(response, spare, is_late)
    retry.record_timeout(response, wait)
    return wait > 0


@pytest.mark.parametrize(
    ("headers", "asks_again", "seconds"),
    [
        ({"pyraft-members": "1"}, True, 0.5),
        ({"pyraft-members": "1", "pyraft-leader": "unknown:1"}, True, 9),
        ({"pyraft-members": "1", "pyraft-leader": "a:1"}, True, 9),
        ({"pyraft-members": "1", "pyraft-leader": "b:1"}, False, 9),
        ({"pyraft-members": "1", "pyraft-follow": "0"}, False, 9),
        ({}, False, 9),
    ],
    ids=[
        "no leader",
        "leader at an unknown address",
        "new leader",
        "other leader",
        "leader withheld",
        "proxy",
    ],
)
def test_a_member_is_asked_again_only_once_and_only_if_no_other_leader_is_known(headers, asks_again, seconds):
    runtime = ThreadRuntime()
    pool = new_pool("a b c", runtime)
    retry, response = RetryPolicy(pool, runtime, "test"), HttpResponse(504, headers, b"")
    assert label(retry.endpoint) == "a0"
    pool.record_leader_hint(headers.get("pyraft-leader"))
    for _ in range(2):
        assert (ask_again(retry, response), retry.limit_wait(9)) == (asks_again, seconds)
        assert (ask_again(retry, response), retry.limit_wait(9)) == (False, 9)
        retry.record_success()
    assert [ask_again(retry, response, is_late=False) for _ in range(3)] == [asks_again, asks_again, False]
    retry.record_success()
    retry.rotate(0)
    # The next member, which is b, gets a second attempt only if the election is over.
    assert ask_again(retry, response) == ("pyraft-leader" in headers)


@pytest.mark.parametrize(("former_leader", "asks_again"), [("a:1", False), ("b:1", True)])
def test_a_member_without_a_leader_is_asked_again_unless_it_was_the_leader(former_leader, asks_again):
    runtime = ThreadRuntime()
    pool = new_pool("a b c", runtime)
    retry = RetryPolicy(pool, runtime, "test")
    assert label(retry.endpoint) == "a0"
    pool.record_leader_hint(former_leader)
    assert ask_again(retry, HttpResponse(503, {"pyraft-members": "1"}, b"")) == asks_again


@pytest.mark.parametrize(
    ("names", "spare", "wait"), [("a b", 5, 0.5), ("a b", 0.4, 0.2), ("a b", 0.05, 0), ("a", 5, 0)]
)
def test_a_second_attempt_leaves_half_of_the_time_for_another_server(names, spare, wait):
    runtime = ThreadRuntime()
    retry = RetryPolicy(new_pool(names, runtime), runtime, "test")
    assert retry.second_attempt_wait(HttpResponse(503, {"pyraft-members": "1"}, b""), spare) == wait


@pytest.mark.parametrize(("has_leader", "expected"), [(True, "a b"), (False, "a b c")])
def test_only_a_server_with_a_leader_removes_discovered_members(has_leader, expected):
    pool = new_pool("a", ThreadRuntime())
    pool.update_members([{"clients": "b:1"}, {"clients": "c:1"}])
    pool.update_members([{"clients": "b:1"}, {"id": "c"}], has_leader)
    assert [endpoint.host for endpoint in pool.all] == expected.split()


@pytest.mark.parametrize(
    ("silent", "leader", "expected"),
    [("a", "c:1", "c"), ("a", "d:2", "b"), ("b", "d:2", "d"), (None, "d:2", "d")],
    ids=["another member", "possibly the same member", "another server was silent", "rejection"],
)
def test_the_leader_is_next_unless_it_may_be_the_silent_member(silent, leader, expected):
    pool = new_pool("a b c", ThreadRuntime())
    pool.update_members([{"clients": "d:2"}])
    pool.record_leader_hint(leader)
    if silent:
        pool.record_silence(Endpoint(silent, 1))
    assert pool.after(Endpoint("a", 1), {Endpoint("a", 1): 0}).host == expected
