"""The fault that lets the service reach its replicated limits."""

from random import Random

from pyraft.log import Log
from pyraft.store import extensions
from pyraft.store._keys.store import DEFAULT_MAX_BYTES
from pyraft.store._retries.session_table import DEFAULT_MAX_SESSIONS
from pyraft.testing.cluster import Fault, SimCluster

_TIMEOUT = 1.0  # virtual seconds


class TightLimits(Fault):
    """An operator lowers the limits on the store's size and on sessions to about what is in use.

    The limits stay in effect until the next injection, so that snapshots contain them.
    """

    name = "tight limits"

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        leader = cluster.current_leader()
        if leader is None or leader.fsm is None:
            return
        size = leader.fsm.store.sizes().bytes + rng.choice([0, 150, 600])
        sessions = rng.choice([1, 4, 7, 20])
        _set_limit(cluster, "store_bytes", max(size, 1))
        _set_limit(cluster, "sessions", sessions)

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        pass


def lift_limits(cluster: SimCluster) -> None:
    """Try once to reset the limits that are not at their defaults. A user restore can bring them back."""
    leader = cluster.current_leader()
    if leader is None or leader.fsm is None:
        return
    fsm = leader.fsm
    if fsm.store is not None and fsm.store._max_bytes != DEFAULT_MAX_BYTES:
        _set_limit(cluster, "store_bytes", DEFAULT_MAX_BYTES)
    if fsm._table.max_sessions != DEFAULT_MAX_SESSIONS:
        _set_limit(cluster, "sessions", DEFAULT_MAX_SESSIONS)


def _set_limit(cluster: SimCluster, name: str, value: int) -> None:
    leader = cluster.current_leader()
    if leader is not None:
        # The state machine ignores the data, but the checkers identify a command by it.
        data = f"{name} at {cluster.now!r}".encode()
        cluster.submit(leader, Log(data=data, extensions=extensions.set_limit(name, value)), _TIMEOUT)
