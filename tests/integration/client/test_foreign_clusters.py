"""Tests for discovered addresses that pass to another cluster."""

import threading
from contextlib import ExitStack

import pytest

from pyraft import Client, NotAppliedError
from pyraft.client.context import ClientRuntime
from pyraft.client.http.endpoints import EndpointPool
from pyraft.server import Server
from pyraft.server.http.routes import _ROUTES
from pyraft.snapshots import FileSnapshotStore
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader, any_follower, running, send_http
from tests.support.ports import free_ports


def alone(path, clients):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    return Server(path, id="n1", address=address, clients=clients, bootstrap={"n1": address}, config=config())


def test_every_route_ignores_a_request_for_another_cluster(tmp_path):
    with running(tmp_path, 1) as (server,):
        assert send_http(server, "PUT", "/v1/keys/1", b"secret").status == 204
        for resource, methods in _ROUTES.items():
            for method in methods:
                response = send_http(
                    server, method, f"/v1/{resource.replace('/', '/1', 1)}", pyraft_cluster="00"
                )
                assert response.status == 421
                assert response.json == {"error": "another cluster answers at this address", "foreign": True}
                assert {name for name in response.headers if "pyraft" in name} <= {"pyraft-receipts"}
        cluster = send_http(server, "GET", "/v1/members").json["cluster"]
        assert send_http(server, "GET", "/v1/keys/1", pyraft_cluster=cluster).body == b"secret"


def test_an_empty_server_does_not_hold_a_request_for_its_future_cluster(tmp_path):
    with Server(tmp_path, id="n1", address="127.0.0.1:0", clients="127.0.0.1:0", standby=True) as server:
        assert send_http(server, "PUT", "/v1/keys/a", b"1", pyraft_cluster="00").status == 421


@pytest.mark.slow
def test_only_a_configured_address_may_lead_to_another_cluster(tmp_path):
    with ExitStack() as stack:
        # The ports are used twice. In between, the kernel could give an ephemeral port to another process.
        with running(tmp_path / "ours", 2, lambda id: {"clients": f"127.0.0.1:{free_ports(1)[0]}"}) as (
            configured,
            discovered,
        ):
            client = stack.enter_context(Client(configured.clients, timeout=WAIT_TIMEOUT))
            client.get("a").result()
            eventually(lambda: len(client._context.endpoints.all) == 2, "the client knows both members")
        foreign = stack.enter_context(alone(tmp_path / "foreign", discovered.clients))
        assert send_http(foreign, "PUT", "/v1/keys/a", b"foreign").status == 204
        hasty, watch = client.with_timeout(1.5), client.watch()
        write, read = hasty.put("a", b"ours"), hasty.get("a")
        assert isinstance(write.exception(), NotAppliedError)
        assert read.exception() is not None

        rebuilt = stack.enter_context(alone(tmp_path / "rebuilt", configured.clients))
        assert next(watch).puts == {}
        client.put("a", b"rebuilt").result()
        assert send_http(rebuilt, "GET", "/v1/keys/a").body == b"rebuilt"
        assert send_http(foreign, "GET", "/v1/keys/a").body == b"foreign"


@pytest.mark.parametrize("is_older", [True, False], ids=["revived", "rebuilt"])
def test_a_client_that_has_seen_a_gap_refuses_only_a_directory_from_before_it(tmp_path, is_older):
    clients = f"127.0.0.1:{free_ports(1)[0]}"
    with alone(tmp_path / "lost", clients) as lost:
        assert send_http(lost, "PUT", "/v1/keys/price", b"7").status == 204
        lost.raft.backup(tmp_path / "backup").result(WAIT_TIMEOUT)
    with Client(clients, timeout=WAIT_TIMEOUT) as client:
        with alone(tmp_path / "replacement", clients) as replacement:
            replacement.raft.read_index(WAIT_TIMEOUT).result()
            replacement.raft.restore(tmp_path / "backup").result(WAIT_TIMEOUT)
            client.put("price", b"9").result()
            assert client.get("price").result().value == b"9"
        with alone(tmp_path / ("lost" if is_older else "rebuilt"), clients) as server:
            server.raft.read_index(WAIT_TIMEOUT).result()
            if is_older:
                hasty = client.with_timeout(0.3)
                eventually(
                    lambda: "before a replacement" in str(hasty.get("price").exception()), "a read is refused"
                )
                assert hasty.put("price", b"1").exception() is not None
                assert send_http(server, "GET", "/v1/keys/price").body == b"7"
            else:
                assert client.get("price").result() is None
            for seen in "x", "-1", "9" * 5000, str(server.raft.last_index + 1000):
                assert send_http(server, "GET", "/v1/members", pyraft_seen=seen).status == 200
        with alone(tmp_path / "replacement", clients):
            assert client.get("price").result().value == b"9"


def test_a_member_that_is_copying_a_restored_state_is_not_taken_for_a_revived_one(tmp_path):
    class HeldSnapshots(FileSnapshotStore):
        is_held = False

        def create(self, *arguments):
            if self.is_held:
                is_copying.set()
                may_finish.wait(WAIT_TIMEOUT)
            return super().create(*arguments)

    is_copying, may_finish = threading.Event(), threading.Event()
    with alone(tmp_path / "other", "127.0.0.1:0") as other:
        assert send_http(other, "PUT", "/v1/keys/price", b"7").status == 204
        other.raft.backup(tmp_path / "backup").result(WAIT_TIMEOUT)
    stores = {id: HeldSnapshots(tmp_path / f"{id} snapshots") for id in ("n1", "n2", "n3")}
    with running(tmp_path, each=lambda id: {"snapshot_store": stores[id]}) as servers, ExitStack() as stack:
        stack.callback(may_finish.set)
        leader, slow = agreed_leader(servers), any_follower(servers)
        stores[slow.raft.config.local_id].is_held = True
        leader.raft.restore(tmp_path / "backup").result(WAIT_TIMEOUT)
        assert is_copying.wait(WAIT_TIMEOUT)

        seen = leader.raft.last_index
        assert send_http(slow, "PUT", "/v1/keys/order", b"1", pyraft_seen=str(seen)).status == 204
        assert slow.raft.last_index < 1000
        assert send_http(slow, "PUT", "/v1/keys/order", b"1", pyraft_seen=str(seen + 10**9)).status == 421


def test_the_member_list_of_a_rebuilt_cluster_counts_despite_its_lower_version():
    pool = EndpointPool("outer:1", True, ClientRuntime())
    pool.record_cluster(pool.first(), "0a")
    pool.record_members_version("100")
    pool.update_members([{"clients": "inner:1"}])
    outer, inner = pool.all
    assert (outer.cluster, inner.cluster) == ("", "0a")
    assert not pool.record_cluster(inner, "0b")
    assert pool.record_cluster(outer, "0b")
    assert pool.record_members_version("1")
    assert pool.all == [outer]
