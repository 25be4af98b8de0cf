"""Keys, locks and queues beside a custom state machine, through the gateway, the client and the CLI."""

import io
import threading

import pytest

from pyraft import (
    Client,
    ConfigError,
    NotAppliedError,
    OutcomeUnknownError,
    Sessions,
    SnapshotFailedError,
    UnsupportedProtocolError,
)
from pyraft.cli.main import main
from pyraft.server import Server
from pyraft.store import commands, encode_call
from pyraft.store.versions import BASELINE
from pyraft.testing import Violation
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.deployments import Deployment
from tests.support.gateways import followers
from tests.support.http_clusters import running, send_http
from tests.support.orders import Orders
from tests.support.ports import free_addresses
from tests.support.shop import TEA, Shop

PUT = commands.write({"a": b"1"})


def restart(sim, server, store):
    sim.store = store
    sim.upgrade(server, Shop)


def test_existing_cluster_enables_the_store_once_every_member_has_it():
    sim = Deployment()
    with sim.cluster as cluster:
        cluster.leader()
        sim.open_all()
        sim.session = sim.open_session(600)
        for server in cluster.servers.values():
            sim.call(Shop.place, TEA)
            for gateway in sim.gateway(), sim.gateway(followers(sim)[0]):
                with pytest.raises(
                    UnsupportedProtocolError, match=f"restart .*{server.id}.* with store=True"
                ):
                    sim.wait(gateway.apply_to_store(PUT))
            sim.assert_members_agree()
            restart(sim, server, store=True)

        cluster.run_until(lambda: all(server.fsm.is_store_enabled for server in cluster.servers.values()))
        sim.wait(sim.gateway(followers(sim)[0]).apply_to_store(PUT))
        sim.assert_members_agree()
        assert [len(server.fsm.fsm.orders) for server in cluster.servers.values()] == [3, 3, 3]


def test_new_cluster_needs_only_a_quorum():
    sim = Deployment(store=True)
    with sim.cluster as cluster:
        absent = cluster.servers["n3"]
        cluster.crash(absent)
        cluster.leader()
        sim.open_all()

        sim.wait(sim.gateway().apply(encode_call(Shop.place, TEA)))
        sim.wait(sim.gateway().apply_to_store(PUT))

        cluster.restart(absent)
        cluster.run_until(lambda: absent.is_serving and absent.fsm.store.get("a") is not None)


@pytest.mark.usefixtures("hidden_sessions")
def test_first_leader_does_not_enable_the_store_without_a_quorum_that_supports_it():
    sim = Deployment(store=True)
    with sim.cluster as cluster:
        leader = cluster.leader()  # The followers have no gateway yet, so their options are unknown.

        with pytest.raises(NotAppliedError):
            sim.wait(sim.gateway().apply_to_store(PUT, timeout=2))
        assert (leader.fsm.cluster_version, leader.fsm.is_store_enabled) == (1, False)

        sim.gateway(followers(sim)[0])
        sim.wait(sim.gateway().apply_to_store(PUT))


@pytest.mark.usefixtures("upgraded_cluster")
def test_member_without_the_store_does_not_hold_back_the_cluster_version():
    sim = Deployment(store=True)
    with sim.cluster as cluster:
        cluster.leader()
        sim.store, odd = False, followers(sim)[0]
        cluster.crash(odd)
        cluster.restart(odd)
        cluster.run_until(lambda: odd.is_serving)
        for server in followers(sim):
            sim.gateway(server)
        sim.gateway()
        cluster.run(3)

        assert [
            (server.fsm.cluster_version, server.fsm.is_store_enabled) for server in cluster.servers.values()
        ] == [(BASELINE, False)] * 3


def test_established_cluster_waits_for_a_member_that_is_down():
    sim = Deployment()
    with sim.cluster as cluster:
        absent = cluster.leader()
        cluster.run(1)
        cluster.crash(absent)
        for server in cluster.servers.values():
            if server is not absent:
                restart(sim, server, store=True)
        with pytest.raises(UnsupportedProtocolError, match=f"restart or remove {absent.id}"):
            sim.wait(sim.gateway().apply_to_store(PUT))


def test_restore_that_enables_the_store_is_rejected_until_every_member_has_it():
    source = Deployment(store=True)
    with source.cluster as cluster:
        cluster.leader()
        source.open_all()
        source.wait(source.gateway().apply_to_store(PUT))
        snapshot = cluster.leader().raft.snapshot()
        meta = source.wait(snapshot)
        with snapshot.open() as reader:
            backup = reader.read()

    sim = Deployment(store=True)
    with sim.cluster as cluster:
        cluster.leader()
        odd = followers(sim)[0]
        restart(sim, odd, store=False)

        with pytest.raises(SnapshotFailedError, match=f"restart {odd.id} with store=True"):
            sim.wait(cluster.leader().raft.restore(meta, io.BytesIO(backup)))

        sim.assert_members_agree()
        assert not any(server.fsm.is_store_enabled for server in cluster.servers.values())
        assert cluster.leader().fsm.store.get("a") is None

        restart(sim, odd, store=True)
        sim.wait(cluster.leader().raft.restore(meta, io.BytesIO(backup)))
        cluster.run_until(lambda: all(server.fsm.store.get("a") for server in cluster.servers.values()))


def test_divergence_of_the_store_is_detected():
    sim = Deployment(store=True)
    with pytest.raises(Violation, match="diverged from the majority"), sim.cluster as cluster:
        cluster.leader()
        sim.open_all()
        revision = sim.wait(sim.gateway().apply_to_store(PUT))
        cluster.run(1)
        odd = followers(sim)[0]
        odd.fsm.store._table.put({"a": b"2"}, revision, 0)

        sim.wait(cluster.leader().raft.verify_state(timeout=10))


def test_option_must_reach_a_wrapper_that_the_application_made(tmp_path):
    with pytest.raises(ConfigError, match="pass store=True to Sessions"):
        Server(
            tmp_path, id="n1", address="127.0.0.1:0", clients="127.0.0.1:0", fsm=Sessions(Shop()), store=True
        )


@pytest.mark.slow
def test_client_uses_both_parts_on_every_member(tmp_path, capsys):
    with (
        running(tmp_path, each=lambda id: {"fsm": Orders()}, store=True) as servers,
        Client([server.clients for server in servers], timeout=WAIT_TIMEOUT) as client,
    ):
        eventually(lambda: all(server.fsm.is_store_enabled for server in servers), "the store is enabled")
        flags = client.mapping("flags/")
        with client.lock("lock"):
            futures = [client.apply(b"tea"), client.put("flags/a", b'"x"', ttl=600), client.apply(b"cake")]
            assert [future.result() for future in futures][::2] == [1, 2]
        eventually(lambda: dict(flags) == {"a": "x"}, "the watch delivers the key")

        queue = client.queue("jobs")
        queue.put(b"job", delay=0.1).result()  # The leader ends the delay with a command of its own.
        queue.take().result().requeue("failed").result()
        assert queue.take().result().attempt == 2

        for server in servers:
            assert main(["put", "--servers", server.clients, "--timeout", "60", "cli", server.clients]) == 0
            assert client.get("cli").result().value == server.clients.encode()
        assert client.call(Orders.items).result() == ["tea", "cake"]


@pytest.mark.slow
def test_sqlite_cluster_switches_the_store_on_and_keeps_it_across_restarts_and_a_restore(tmp_path):
    address, clients = free_addresses(2)

    def serve(store):
        options = {"bootstrap": {"n1": address}, "config": config(0.2), "fsm": Orders(), "store": store}
        return Server(tmp_path, id="n1", address=address, clients=clients, **options)

    with Client(clients, timeout=WAIT_TIMEOUT, ttl=600) as client:
        with serve(store=False):
            client.apply(b"tea").result()
            with pytest.raises(UnsupportedProtocolError, match="restart n1 with store=True"):
                client.put("a", b"0").result()
        with serve(store=True) as server:
            client.put("a", b"1").result()
            assert send_http(server, "POST", "/v1/keys/n?add=2").body == b"2\n"
            snapshot = server.raft.snapshot()
            meta = snapshot.result(WAIT_TIMEOUT)
            with snapshot.open() as reader:
                backup = reader.read()
            client.put("a", b"2").result()
            client.apply(b"cake").result()
        with pytest.raises(Exception, match="the state on disk has keys.*store=True"), serve(store=False):
            pass
        with serve(store=True) as server:
            assert client.get("a").result().value == b"2"
            server.raft.restore(meta, io.BytesIO(backup)).result(WAIT_TIMEOUT)
        with serve(store=True):
            assert (client.get("a").result().value, client.call(Orders.items).result()) == (b"1", ["tea"])
            client.close()


@pytest.mark.slow
def test_command_that_times_out_does_not_cost_the_client_its_lock(tmp_path):
    proceed = threading.Event()

    class SlowOrders(Orders):
        def execute(self, log):
            proceed.wait(WAIT_TIMEOUT)
            return super().execute(log)

    with (
        running(tmp_path, size=1, fsm=SlowOrders(), store=True) as (server,),
        Client(server.clients, timeout=WAIT_TIMEOUT, ttl=600) as client,
    ):
        with client.lock("lock"):
            error = client.with_timeout(0.5).apply(b"tea").exception()
            proceed.set()
            client.apply(b"cake").result()
            assert len(server.fsm.store.holders("lock")) == 1
        allowed = [["cake"], ["tea", "cake"]] if isinstance(error, OutcomeUnknownError) else [["cake"]]
        assert error is not None
        assert client.call(Orders.items).result() in allowed
