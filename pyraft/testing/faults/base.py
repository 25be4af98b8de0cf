"""What goes wrong in a simulated cluster: each kind a small class, the mix drawn from the seed.

A fault *strikes* every so often, lasts a while, and *relents*.  Both are means of exponential
distributions, in virtual seconds.  Each strike draws from a stream of random numbers of its own, so
leaving one out changes nothing that is drawn for the others.
"""

from __future__ import annotations

import random

from ..cluster import Fault as Fault
from ..cluster import SimCluster, SimServer


class _Switch:
    """Lets a thread of a fault know when to end."""

    def __init__(self) -> None:
        self.on = True


def any_server(cluster: SimCluster, rng: random.Random) -> SimServer:
    """Any server; the leader more often, because there it hurts most."""
    leader = cluster.current_leader()
    if leader is not None and rng.random() < 0.4:
        return leader
    return rng.choice(list(cluster.servers.values()))
