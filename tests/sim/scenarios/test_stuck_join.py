"""The leader explains an ``add_voter`` that waits for a server which responds, but does not catch up."""

from dataclasses import replace

import pytest

from pyraft import StorageError
from pyraft.runtime.limits import Limits
from pyraft.testing import SimCluster
from pyraft.testing.sim.network import SimTransport
from tests.support.simulated import QUICK, put

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("starts_late", [False, True])
@pytest.mark.parametrize("reason", ["No space left", "it is catching up"], ids=["failing", "slow"])
def test_only_a_failing_join_causes_a_warning_and_a_later_change_names_either(
    monkeypatch, caplog, reason, starts_late
):
    is_failing, timeout = reason == "No space left", QUICK.election_timeout
    original = SimTransport.install_snapshot

    def install(transport, *arguments):
        while not is_repaired:
            if is_failing:
                raise StorageError(reason)
            transport.runtime.sleep(timeout)
        return original(transport, *arguments)

    def warnings():
        return [text for text in caplog.messages if "stop it to end the wait" in text]

    config, is_repaired = replace(QUICK, trailing_logs=0), False
    with SimCluster(3, 1, config=config, limits=Limits(recent_entries=1, chunk_entries=0)) as cluster:
        put(cluster, "a", "b")
        leader = cluster.leader().raft
        leader.snapshot().result(10)
        cluster.run(1)
        monkeypatch.setattr(SimTransport, "install_snapshot", install)
        new = cluster.add_server()
        if starts_late:  # The leader's first probes fail, which says nothing about the transfer.
            cluster.run(timeout)
            cluster.crash(new.id)
        adding = leader.add_voter(new.id, new.address)
        cluster.run(timeout)
        if starts_late:
            cluster.restart(new.id)
        cluster.run(7 * timeout)
        assert not warnings()
        error = str(leader.remove_server("n2", timeout=20 * timeout).exception(60))

        assert new.id in error and reason in error
        assert [new.id in text and reason in text for text in warnings()] == [True] * is_failing
        is_repaired = True
        adding.result(60)
