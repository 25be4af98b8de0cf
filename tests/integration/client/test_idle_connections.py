"""Tests that a connection answers a probe before it carries a request after a quiet spell."""

import threading
import time
from collections import Counter
from contextlib import closing, contextmanager

import pytest

from pyraft.client.context import ClientRuntime
from pyraft.client.http.endpoints import parse_endpoints
from pyraft.client.http.transport import HttpRequest, SocketTransport
from pyraft.errors import NotDeliveredError
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.scripted_http import Mock

PROBE, WRITE = "/v1/health", "/write"


@contextmanager
def connected(responds):
    """Yield a function that writes after some idle seconds, the paths on each connection, and the transport.

    ``responds`` receives the paths on a connection so far, and returns whether the last gets a response.
    """
    connections, clock, runtime = {}, [0.0], ClientRuntime()
    runtime.through_sleep = lambda: clock[0]

    def answer(method, path, body):
        paths = connections.setdefault(threading.current_thread(), [])
        paths.append(path)
        return (200, b"") if responds(paths) else None

    def write(idle=0):
        clock[0] += idle
        transport.request(*parse_endpoints(address), HttpRequest("POST", WRITE), WAIT_TIMEOUT)

    with Mock(answer).running() as address, closing(SocketTransport(runtime)) as transport:
        write()
        yield write, connections.values(), transport


def test_a_forgotten_connection_is_replaced_before_the_request_is_sent():
    with connected(lambda paths: len(paths) == 1) as (write, connections, _):
        write(idle=60)
        eventually(lambda: [*connections] == [[WRITE, PROBE], [WRITE]], "the write used a new connection")


@pytest.mark.slow
@pytest.mark.parametrize("slow", ["link", "handler"])
def test_a_slow_connection_is_kept_and_a_busy_one_is_not_probed(slow, monkeypatch):
    if slow == "handler":  # The link is fast, so the probe gets only the minimum.
        monkeypatch.setattr("pyraft.client.http.transport._MIN_PROBE_SECONDS", EXPIRING_TIMEOUT)
    else:  # Three round trips must outlast a stall.
        monkeypatch.setattr("pyraft.client.http.transport._BEYOND_PROXY_SECONDS", 0.7)

    def responds(paths):
        if slow == "link" or paths[1:] == [PROBE, WRITE]:
            time.sleep(0.7 if slow == "link" else EXPIRING_TIMEOUT + 0.2)
        return True

    with connected(responds) as (write, connections, _):
        write(idle=60)
        write()
        assert [*connections] == [[WRITE, PROBE, WRITE, WRITE]]


@pytest.mark.slow
def test_a_slow_first_response_does_not_make_the_probe_as_patient():
    def responds(paths):
        time.sleep(next(delays, 0))
        return True

    delays = iter([1.2, 3.0])
    with connected(responds) as (write, connections, _):
        write(idle=60)
        eventually(lambda: [*connections] == [[WRITE, PROBE], [WRITE]], "the write used a new connection")


def test_an_interrupt_during_the_probe_cancels_the_request(monkeypatch):
    monkeypatch.setattr("pyraft.client.http.transport._MIN_PROBE_SECONDS", WAIT_TIMEOUT)
    with connected(lambda paths: len(paths) == 1 or transport.interrupt()) as (write, connections, transport):
        with pytest.raises(NotDeliveredError):
            write(idle=60)
        assert [*connections] == [[WRITE, PROBE]]


@pytest.mark.parametrize(
    ("statuses", "lengths"), [([503, 504, 503] * 2 + [200], [3, 3, 1]), ([503, 503, 200, 504, 504, 200], [6])]
)
def test_a_connection_is_replaced_if_its_server_stays_unavailable(statuses, lengths):
    """A load balancer sends all requests of one connection to the same member."""
    requests, remaining = Counter(), iter(statuses)

    def answer(method, path, body):
        if path != WRITE:
            return 200, b""
        requests[threading.current_thread()] += 1
        return next(remaining), b""

    with Mock(answer).running() as address, closing(SocketTransport(ClientRuntime())) as transport:
        for _ in statuses:
            transport.request(*parse_endpoints(address), HttpRequest("POST", WRITE), WAIT_TIMEOUT)

    assert [*requests.values()] == lengths
