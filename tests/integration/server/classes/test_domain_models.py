"""Typed calls and class migrations through the gateway and the client."""

from contextlib import contextmanager
from decimal import Decimal
from uuid import UUID

import pytest

from pyraft import FSM, Client, CommandFailedError
from pyraft.store import encode_call
from pyraft.store.versions import BASELINE
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.deployments import Deployment
from tests.support.gateways import followers, report_old_version
from tests.support.http_clusters import running
from tests.support.shop import CAVIAR, TEA, CompatibleShopV2, Shop, ShopV2, TooExpensiveError


@contextmanager
def deployment():
    sim = Deployment()
    with sim.cluster as cluster:
        cluster.leader()
        cluster.run(1)
        sim.open_all()
        yield sim


@pytest.mark.usefixtures("hidden_sessions")
def test_typed_call_never_reaches_a_member_of_an_older_release():
    with deployment() as sim:
        old, other = followers(sim)
        upgrade = report_old_version(sim.gateway(old))
        sim.session = sim.open_session(600)

        with pytest.raises(CommandFailedError, match=f"ClusterVersionTooLow.*upgrade pyraft on {old.id}"):
            sim.call(Shop.place, TEA)
        with pytest.raises(CommandFailedError, match=f"upgrade pyraft on {old.id}"):
            sim.wait(sim.gateway(other).apply(encode_call(Shop.place, TEA)))
        assert sim.cluster.leader().fsm.fsm.orders == {}

        upgrade()
        sim.cluster.run(3)
        assert sim.cluster.leader().fsm.cluster_version == BASELINE
        assert sim.call(Shop.place, TEA).lines == TEA


def test_retry_gets_the_same_result_and_the_same_exception():
    with deployment() as sim:
        sim.session = sim.open_session(600)
        assert sim.call(Shop.place, TEA) == sim.call(Shop.place, TEA, retry=True)
        for retry in False, True:
            with pytest.raises(TooExpensiveError) as raised:
                sim.call(Shop.place, CAVIAR, retry=retry)
            assert raised.value.total == 250
        sim.assert_members_agree()


@pytest.mark.nightly
@pytest.mark.parametrize("code", [ShopV2, CompatibleShopV2])
def test_state_is_migrated_once_every_member_is_upgraded(code):
    with deployment() as sim:
        sim.session = sim.open_session(600)
        servers, placed = list(sim.cluster.servers.values()), 0
        for server in servers:
            sim.call(Shop.place, TEA)
            placed += 1
            if code is CompatibleShopV2:
                sim.call(code.place, TEA)
                sim.wait(sim.gateway().apply(encode_call(code.place, TEA)))
                placed += 2
            elif sim.gateway().describe()["max_class_version"] == 2:
                with pytest.raises(CommandFailedError, match=f"upgrade the application on .*{server.id}"):
                    sim.call(code.place, TEA)
            sim.assert_members_agree()
            if server is servers[1]:
                sim.wait(server.raft.snapshot())
            sim.upgrade(server, code)

        sim.call(code.place, TEA)

        sim.assert_members_agree()
        shops = [server.fsm.fsm for server in servers]
        assert {(shop.total, *shop.migrated_at) for shop in shops} == {
            (Decimal("2.5") * (placed + 1), shops[0].migrated_at[0])
        }


@pytest.mark.slow
def test_client_calls_a_versioned_class(tmp_path):
    with (
        running(tmp_path, size=1, fsm=ShopV2()) as (server,),
        Client(server.clients, timeout=WAIT_TIMEOUT) as client,
    ):
        assert client.call(ShopV2.revenue).result() == 0  # A query migrates the state too.
        assert len(server.fsm.fsm.migrated_at) == 1

        order = client.call(ShopV2.place, TEA).result()
        assert client.call(ShopV2.get, order.id).result() == order
        with pytest.raises(TooExpensiveError):
            client.call(ShopV2.place, CAVIAR).result()
        with pytest.raises(KeyError) as raised:
            client.call(ShopV2.get, UUID(int=0)).result()
        assert raised.value.args == (UUID(int=0),)
        with pytest.raises(CommandFailedError, match="ClassVersionTooOld"):
            client.call(Shop.place, TEA).result()


def test_apply_keeps_the_builtin_exceptions_of_any_state_machine(tmp_path):
    class Parser(FSM):
        def apply(self, log):
            return 10 // int(log.data.decode())

        def snapshot(self):
            return b""

        def restore(self, source):
            pass

    with running(tmp_path, 1, fsm=Parser()) as (server,), server.client() as client:
        assert client.apply(b"5").result() == 2
        for data, kind in {b"0": ZeroDivisionError, b"x": ValueError, b"\xff": UnicodeDecodeError}.items():
            error = client.apply(data).exception()
            assert isinstance(error, kind) and isinstance(error, CommandFailedError)
            assert str(error) == str(CommandFailedError(kind.__name__, error.text))
