"""The resolver keeps working while DNS is slow or down."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from math import inf
from queue import Queue

import pytest

from pyraft.runtime import ThreadRuntime
from pyraft.runtime.resolver import Resolver


class NameServer:
    """A ``getaddrinfo`` that blocks until the test provides each answer."""

    def __init__(self):
        self.questions, self.answers = Queue(), Queue()

    def __call__(self, host, port, **options):
        self.questions.put(host)
        answer = self.answers.get(timeout=30)
        if isinstance(answer, Exception):
            raise answer
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, port)) for ip in answer]


@pytest.fixture
def dns(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", server := NameServer())
    yield server
    server.answers.put([])


@pytest.fixture
def resolver():
    return Resolver(ThreadRuntime())


@pytest.mark.parametrize("ip", ["127.0.0.1", "::1", "fe80::1%lo"])
def test_an_ip_address_needs_no_lookup(dns, resolver, ip):
    resolver.refresh(ip)
    assert resolver.known(ip) == resolver.resolve(ip, 0) == (ip,)
    assert dns.questions.empty()


@pytest.mark.parametrize("failure", [socket.gaierror(socket.EAI_AGAIN, "down"), UnicodeError("label"), []])
def test_a_failed_lookup_is_an_error_only_if_no_address_is_known(dns, resolver, failure):
    for answer in (failure, ["127.0.0.2", "127.0.0.1", "127.0.0.2"], failure):
        dns.answers.put(answer)
    with pytest.raises(OSError, match="'db'"):
        resolver.resolve("db", inf)
    for _ in range(2):
        assert resolver.resolve("db", inf, fresh=True) == ("127.0.0.2", "127.0.0.1")


def test_callers_share_a_slow_lookup_and_use_the_last_answer_meanwhile(dns, resolver):
    dns.answers.put(["127.0.0.1"])
    assert {resolver.resolve("db", inf) for _ in range(20)} == {("127.0.0.1",)}
    assert dns.questions.qsize() <= 2
    for _ in range(2):
        dns.answers.put(["127.0.0.2"])
    assert resolver.resolve("db", inf, fresh=True) == ("127.0.0.2",)


def test_a_wait_ends_at_the_deadline_or_at_close(dns, resolver):
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(resolver.resolve, "db", inf)
        dns.questions.get(timeout=30)
        with pytest.raises(TimeoutError, match="DNS lookup of 'db' timed out"):
            resolver.resolve("db", 0)
        resolver.close()
        assert isinstance(waiting.exception(20), ConnectionAbortedError)


def test_the_least_recently_used_name_is_forgotten(dns, resolver, monkeypatch):
    monkeypatch.setattr("pyraft.runtime.resolver._MAX_NAMES", 2)
    for host in "abac":
        dns.answers.put(["127.0.0.1"])
        resolver.resolve(host, inf, fresh=True)
    assert [host for host in "abc" if resolver.known(host)] == ["a", "c"]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_wait_for_the_lookup_of_its_parent(dns, resolver):
    resolver.refresh("db")
    dns.questions.get(timeout=30)
    if not (pid := os.fork()):
        try:
            dns.answers = Queue()
            dns.answers.put(["127.0.0.1"])
            resolver.resolve("db", ThreadRuntime().now() + 20)
        finally:
            os._exit(not resolver.known("db"))
    assert os.waitpid(pid, 0)[1] == 0


@pytest.mark.parametrize("answer", [["127.0.0.1"], []], ids=["old address", "no address"])
def test_frequent_retries_cause_few_lookups_and_still_find_a_new_address(dns, resolver, monkeypatch, answer):
    def resolve_at(now, ips, **options):
        monkeypatch.setattr(ThreadRuntime, "now", lambda _: now)
        dns.answers = Queue()
        dns.answers.put(ips)
        with suppress(OSError):
            return resolver.resolve("db", inf, **options)

    monkeypatch.setattr("pyraft.runtime.resolver._PATIENCE", 30)
    for attempt in range(201):
        resolve_at(attempt / 20, answer)

    assert dns.questions.qsize() == 4 + 2 * 10
    assert resolve_at(10.5, ["127.0.0.2"]) == ("127.0.0.2",)
    assert resolve_at(10.5, ["127.0.0.3"], fresh=True) == ("127.0.0.3",)
