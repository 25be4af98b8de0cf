"""Simulated procedures that store, send or replace a state, for tests that disturb each of their steps.

A procedure prepares its cluster, calls ``disturb`` with the server that does the work, and then starts that work.
It returns a function that tells whether the work is complete.
"""

import pytest

from pyraft import Config
from pyraft.testing import SimCluster
from pyraft.testing.faults.restore import restore
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm
from tests.support.simulated_ledger import append

CONFIG = Config(
    heartbeat_timeout=1.0,
    election_timeout=1.0,
    leader_lease_timeout=1.0,
    commit_timeout=0.2,
    snapshot_interval=0.5,
    snapshot_threshold=4,
    trailing_logs=0,
)
either_state = pytest.mark.parametrize("fsm", [KvFsm, OnDiskKvFsm], ids=["in memory", "on disk"])


class RecoveryScript(SimCluster):
    """A cluster whose only voter is n1, so that no peer can repair what n1 loses. Its value is "a"."""

    _has_builtin_fsm = True  # This avoids real threads, which are slower.

    def __init__(self, fsm):
        super().__init__(1, 1, fsm, CONFIG)
        self.n1 = self.servers["n1"]
        append(self, "a")

    def until(self, condition, seconds=45.0):
        deadline = self.now + seconds
        while not condition():
            assert self.now < deadline, self.describe()
            self.run(0.2)

    def has(self, value):
        """Return whether every server is running and has ``value``."""
        return all(each.is_serving and each.fsm.data.get("k") == value for each in self.servers.values())

    def cut_power(self, server):
        """Crash ``server``, and undo everything that it has not synced."""
        server.disk.survival_probability = 0.0
        self.crash(server)
        server.disk.outcomes.clear()
        if server.disk.state is not None:
            server.disk.state.put_back(server.disk.state.synced)

    def compact(self):
        """Leave n1 without entries, even in its cache."""
        self.n1.raft.snapshot().result(5)
        self.restart(self.n1)
        self.leader().raft.barrier().result(5)


def scheduled_snapshot(cluster, disturb):
    append(cluster, "b")
    disturb(cluster.n1)
    return lambda: cluster.has("ab") and not 0 < cluster.n1.disk.first_index <= 4


def new_member(cluster, disturb):
    append(cluster, "b")
    cluster.compact()
    n2 = cluster.add_server()
    disturb(n2)
    cluster.n1.raft.add_nonvoter(n2.id, n2.address).result(5)
    return lambda: _has_caught_up(cluster, n2)


def lagging_member(cluster, disturb):
    n2 = cluster.add_server()
    cluster.n1.raft.add_nonvoter(n2.id, n2.address).result(5)
    cluster.until(lambda: cluster.has("a"))
    cluster.crash(n2)
    append(cluster, "b")
    cluster.compact()
    cluster.partition([n2])
    n2.settings = {"snapshot_threshold": 1000}  # Its only snapshot is to be the leader's.
    cluster.restart(n2)
    disturb(n2)
    cluster.heal()
    return lambda: _has_caught_up(cluster, n2)


def _has_caught_up(cluster, peer):
    has_leftovers = cluster.is_on_disk and peer.disk.snapshots
    return cluster.has("ab") and peer.raft.applied_index == cluster.n1.raft.last_index and not has_leftovers


def user_restore(cluster, disturb):
    """Restore a backup, and repeat the request until it is acknowledged."""
    disturb(cluster.n1)
    is_acknowledged = False

    def is_complete():
        nonlocal is_acknowledged
        raft = cluster.n1.raft
        if not is_acknowledged and cluster.current_leader() and raft.applied_index == raft.last_index:
            assert cluster.has("a") or cluster.has("ab")
            is_acknowledged = restore(cluster, cluster.n1, b'{"k": "ab"}').error is None
        return is_acknowledged and cluster.has("ab")

    return is_complete


PROCEDURES = scheduled_snapshot, new_member, lagging_member, user_restore
"""Each of these ends with the value "ab"."""
