"""The ``Fault`` base class and helpers shared by all faults.

A fault is set up once per run (``begin``). It is then injected (``strike``), stays active for a while, and is
healed (``relent``). The interval between injections and their duration are exponentially distributed, with
means given in virtual seconds. Each injection has its own random stream, so omitting one injection does not
change the random choices of the others.
"""

import random

from ..cluster import Fault as Fault
from ..cluster import SimCluster, SimServer


class _RunFlag:
    """A flag that signals a fault's background thread to stop."""

    def __init__(self) -> None:
        self.on = True


def any_server(cluster: SimCluster, rng: random.Random) -> SimServer:
    """Return a random server, with a bias toward the leader because faults there have the most impact."""
    leader = cluster.current_leader()
    if leader is not None and rng.random() < 0.4:
        return leader
    return rng.choice(list(cluster.servers.values()))
