"""A ``Client`` of a ``VersionedFSM`` that uses ``pyraft.dispatch``."""

import pytest

from pyraft import CommandFailedError, KeyReusedError, Records, RetryCache, VersionedFSM, dispatch
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import any_follower, running, send_http
from tests.support.ports import free_addresses


class Tally(VersionedFSM, version=2):
    def __init__(self):
        self.total, self.retries = 0, RetryCache()

    @dispatch.since(1)
    def add(self, log, amount):
        self.total += amount
        return self.total

    def apply(self, log):
        return dispatch.apply(self, log, self.retries)

    def snapshot(self):
        return Records(self)

    def restore(self, source):
        Records.restore(self, source)


@pytest.mark.quick
def test_a_reused_key_has_its_own_class_as_in_the_member(tmp_path):
    with running(tmp_path, 1, fsm=Tally()) as (server,):
        client = server.client(timeout=WAIT_TIMEOUT)
        assert client.apply(dispatch.encode("k1", Tally.add, 5)).result() == 5
        with pytest.raises(KeyReusedError, match="already used") as raised:
            client.apply(dispatch.encode("k1", Tally.add, 6)).result()

    assert isinstance(raised.value, CommandFailedError) and raised.value.kind == "KeyReusedError"


def test_a_migration_is_refused_with_the_name_of_a_member_that_is_down(tmp_path):
    with running(tmp_path, 3, lambda id: {"fsm": Tally()}) as servers:
        (down := any_follower(servers)).stop()
        client = next(each for each in servers if each is not down).client()
        with pytest.raises(
            CommandFailedError, match=f"ClassVersionTooLow: .*for {down.raft.config.local_id}"
        ):
            client.migrate(timeout=3).result()


def test_a_migration_without_a_leader_can_be_retried(tmp_path):
    members = dict(zip(["n1", "n2"], free_addresses(2), strict=True))
    options = {"address": members["n1"], "bootstrap": members, "clients": "127.0.0.1:0", "tls": False}
    with Server(tmp_path, id="n1", fsm=Tally(), **options) as server:
        assert send_http(server, "POST", "/v1/migrate?timeout=0.4").status in (503, 504)
