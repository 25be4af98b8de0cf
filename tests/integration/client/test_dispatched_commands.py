"""A ``Client`` that sends the commands of ``pyraft.dispatch``."""

import pytest

from pyraft import CommandFailedError, KeyReusedError, Records, RetryCache, VersionedFSM, dispatch
from pyraft.server import Server
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT

pytestmark = pytest.mark.quick


class Tally(VersionedFSM, version=1):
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


def test_a_reused_key_has_its_own_class_as_in_the_member(tmp_path):
    options = {"transport": InmemTransport(InmemNetwork(), "n1"), "clients": f"unix:{tmp_path}/socket"}
    with Server(tmp_path / "n1", id="n1", bootstrap={"n1": "n1"}, fsm=Tally(), **options) as server:
        client = server.client(timeout=WAIT_TIMEOUT)
        assert client.apply(dispatch.encode("k1", Tally.add, 5)).result() == 5
        with pytest.raises(KeyReusedError, match="already used") as raised:
            client.apply(dispatch.encode("k1", Tally.add, 6)).result()

    assert isinstance(raised.value, CommandFailedError) and raised.value.kind == "KeyReusedError"
