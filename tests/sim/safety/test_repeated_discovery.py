"""A server with an empty disk acts on the latest responses of its peers, and stops asking once it has started."""

import logging
from dataclasses import replace

import pytest

from pyraft.configuration import Configuration
from pyraft.core.roles.follower import TargetRefresh
from pyraft.core.rules.election import CatchUpTarget
from pyraft.errors import TransportError
from pyraft.messages import StandingRequest
from pyraft.testing.harness.cluster import BaseCluster
from tests.support.nodes import server as threadless_node
from tests.support.write_scripts import WriteScript, appends


def list_of(*servers):
    return Configuration.of_voters({server.id: server.address for server in servers})


def problems(server):
    return " ".join(server.raft.status().problems)


@pytest.fixture
def empty(start, monkeypatch):
    """A cluster whose three servers are down, and have never stored anything."""

    def leave_empty(cluster, server):
        server.asks_first = True

    monkeypatch.setattr(BaseCluster, "_bootstrap", leave_empty)
    cluster = start(3, 1)
    for server in cluster.servers.values():
        cluster.crash(server)
        assert not server.disk.last_index
    return cluster, *cluster.servers.values()


def test_voter_that_has_moved_is_asked_at_its_new_address():
    with WriteScript() as (script, n1, n2, n3):
        script.wipe(n2)
        n2.asks = Configuration.of_voters({n1.id: n1.address, n2.id: n2.address, n3.id: "former:7000"})
        held = script.intercept("lose request", appends, dst=n2)  # The leader's admission would end the wait.
        asked = script.intercept("hold request", lambda each: isinstance(each, StandingRequest), n2, n3)
        script.restart(n2)
        script.until(lambda: asked.held)
        script.release(asked)
        script.release(held)
        script.write(n1, b"a")
        script.until(lambda: n2.fsm.commands == [b"a"], 60)
        assert not problems(n2)


def test_different_list_blocks_a_bootstrap_for_as_long_as_its_server_runs(empty):
    cluster, n1, n2, n3 = empty
    n1.asks = n2.asks = list_of(n1, n2)
    cluster.restart(n3)
    cluster.run(5)
    cluster.restart(n1)
    cluster.restart(n2)
    cluster.block(n1, n2)
    cluster.block(n2, n1)
    cluster.run(3)
    cluster.heal()
    cluster.run(15)
    assert not n1.disk.last_index and not n2.disk.last_index

    cluster.crash(n3)
    cluster.run_until(lambda: n1.disk.last_index and n2.disk.last_index, 10)
    assert "different" not in problems(n1)


def test_peer_that_starts_late_is_no_longer_reported(empty):
    cluster, n1, n2, n3 = empty
    cluster.restart(n1)
    cluster.run(5)
    assert n2.address in problems(n1)

    cluster.restart(n2)
    cluster.run(3)
    assert n2.address not in problems(n1) and n3.address in problems(n1)


def test_peer_that_stays_down_is_asked_less_often_and_logged_with_its_latest_error(empty, caplog):
    cluster, n1, *_ = empty
    requests = []

    def fail(request, send):
        requests.append(request)
        raise TransportError("no route to host")

    caplog.set_level(logging.INFO, "pyraft")
    cluster.restart(n1)
    cluster.run(3)
    cluster.network.call_filter = fail
    cluster.run(4)
    assert len(requests) <= 2 * (4 / cluster.config.election_timeout + 1)
    assert "already exists (n2 at n2:7000: no route to host; n3 at n3:7000: no route to host)" in caplog.text


def test_corrected_list_is_no_longer_reported(empty):
    cluster, n1, n2, n3 = empty
    n2.asks = list_of(n1, n2)
    cluster.restart(n1)
    cluster.restart(n2)
    cluster.run(0.5)
    assert "different initial configuration" in problems(n1)

    n2.asks = None
    cluster.restart(n2)
    cluster.run(1.5)
    assert n3.id in problems(n1) and "different initial configuration" not in problems(n1)


def test_server_that_has_waited_to_be_added_reports_no_problem_afterward():
    with WriteScript(timeout=1.0) as (script, n1, _, n3):
        n1.raft.remove_server(n3.id).result(1)
        script.run(30)  # For a while, the leader still sends to a removed server.
        script.wipe(n3)
        script.restart(n3)
        script.run(2)
        assert "add_voter" in problems(n3)

        n1.raft.add_voter(n3.id, n3.address).result(10)
        script.run(1)
        assert not problems(n3)


def test_former_address_of_a_voter_is_not_asked_after_the_start():
    with WriteScript(timeout=1.0) as (script, n1, n2, n3):
        script.wipe(n2)
        n2.asks = Configuration.of_voters({n1.id: n1.address, n2.id: n2.address, n3.id: "former:7000"})
        script.restart(n2)
        script.run(5)
        requests = []

        def record(request, send):
            requests.append(request)
            return send()

        script.network.call_filter = record
        script.run(5)
        assert not any(isinstance(request, StandingRequest) for request in requests)


def test_wiped_follower_asks_for_a_lower_target_once_per_election_timeout():
    node, queries = threadless_node("1", term=1), []
    node.spawn = lambda name, run: queries.append(name)
    node.state.save_hard_state(replace(node.state.hard_state, catch_up=CatchUpTarget(term=1, index=5)))
    node.state.leader, node.state.commit_index = ("s2", "s2"), 1
    refresh = TargetRefresh(node)
    for _ in range(4):
        refresh.poll()
        node.runtime.at += 0.6 * node.config.election_timeout
    assert len(queries) == 2
