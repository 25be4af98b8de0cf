"""Tests for the order in which clients, the CLI and joining servers try names with several IP addresses."""

import socket
from math import inf

import pytest

from pyraft.client.http.endpoints import EndpointPool
from pyraft.client.http.retry import RetryPolicy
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
