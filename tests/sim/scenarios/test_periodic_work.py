"""Periodic work runs on a busy member as it does on an idle one."""

import pytest

from pyraft import Config
from tests.support.simulated import put, roles


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_a_busy_member_does_all_periodic_work_but_not_for_each_command(start, monkeypatch, role):
    cluster = start(3, 1, config=Config())
    put(cluster, "x", "first")
    node = roles(cluster)[role].raft._node.context
    owners = {
        "look_after_callers": node.runtime,
        "log_pending": node.fsm.unread_errors,
        "log_periodically": node.problems,
        "_look_up_members": node.transport,
    }
    calls = {name: [] for name in owners}
    for name, owner in owners.items():
        monkeypatch.setattr(owner, name, lambda *_, name=name: calls[name].append(cluster.now))

    for value in range(70):
        put(cluster, "x", str(value))
        cluster.run(0.05)

    assert all(3 <= len(times) < 35 for times in calls.values()), calls
