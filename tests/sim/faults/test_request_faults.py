"""Tests of the faults that aim at single requests, and of the checkers that go with them."""

import pytest

from pyraft import CommandTooLargeError, Config
from pyraft.client import session
from pyraft.client.http.transport import HttpResponse
from pyraft.server.gateway.session_expiry import SessionExpiry
from pyraft.testing.scenario import ClientSpec, FaultSpec, Scenario, run_scenario
from tests.fuzz.service.cluster import ServiceCluster

TIMEOUTS = {"heartbeat_timeout": 0.5, "election_timeout": 0.5, "leader_lease_timeout": 0.5}


def is_found(text, fault, seconds):
    faults, clients = (FaultSpec(fault, 0.1, 5.0),), (ClientSpec(3.0),) * 3
    scenarios = (
        Scenario(seed, 1, seconds, clients, TIMEOUTS, faults, workload="service") for seed in range(20)
    )
    return any(text in str(run_scenario(scenario).failure) for scenario in scenarios)


def test_keepalive_that_succeeds_during_an_expiry_is_found(monkeypatch):
    monkeypatch.setattr(SessionExpiry, "is_alive", lambda self, *args: self._sessions.is_open(*args))

    assert is_found("expired a session", "request at expiry", 10.0)


def test_client_that_ignores_clock_drift_is_found(monkeypatch):
    monkeypatch.setattr(session, "_CLOCK_DRIFT_FACTOR", 1.0)

    assert is_found("a leader with a fast clock", "request at expiry", 1.0)


def test_lock_is_released_although_a_write_in_the_same_request_is_too_large():
    with ServiceCluster(1, 1, Config(**TIMEOUTS)) as cluster:
        cluster.leader()
        cluster.client(left_out=range(1 << 30))
        (actor,) = cluster.actors
        client, futures = actor.client, []

        def limit_size(attempt):
            return HttpResponse(413, {}, b"") if len(attempt.request.body) > 1000 else attempt.send()

        def work():
            hold = client.lock("x").acquire().result()
            actor.link.proxies["limit"] = limit_size
            cluster.scheduler.sleep(0.01)  # Let the sending thread go idle, or it may be held with its lock.
            cluster.scheduler.hold("batch", lambda task: task.name.endswith("client-commands"))
            futures.extend([client.put("large", bytes(2000)), hold.release()])
            cluster.scheduler.unhold("batch")

        cluster.scheduler.spawn(actor.name, work, actor.runtime.group)
        cluster.run_until(lambda: futures and all(future.done() for future in futures))

        with pytest.raises(CommandTooLargeError):
            futures[0].result()
        assert futures[1].exception() is None
        assert not cluster.leader().fsm.fsm.holders("x")
