"""Starts the library for one server, on what is simulated."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from ...core.shared.state import is_empty
from ...errors import RaftError
from ...fsm import refuse_coroutines
from ...raft import Raft, bootstrap_cluster
from ..world.sim_network import SimTransport
from ..world.sim_runtime import SimRuntime, UnseenRuntime
from ..world.sim_snapshots import SimSnapshotStore
from ..world.sim_store import SimStore
from ..world.tasks import Group
from .watched_fsm import watch_fsm

if TYPE_CHECKING:
    from ..cluster import SimCluster
    from .sim_server import SimServer


def bootstrap(cluster: SimCluster, server: SimServer) -> None:
    """Write the first configuration on its disk."""
    runtime = SimRuntime(cluster.scheduler, Group(f"{server.id}-bootstrap"), server.clock)
    store = SimStore(server.disk, runtime, is_servers=True)
    transport = SimTransport(cluster.network, runtime, server.address)
    config = replace(cluster.config, local_id=server.id)
    bootstrap_cluster(
        config, store, store, SimSnapshotStore(server.disk, runtime), transport, cluster.configuration
    )


def boot(cluster: SimCluster, server: SimServer, group: Group) -> None:
    """Open the server, on a thread of its own process."""
    kind = SimRuntime if cluster.scheduler.lines is None else UnseenRuntime
    runtime = kind(cluster.scheduler, group, server.clock)
    runtime.room = server.disk.room
    runtime.limits = cluster.limits
    fsm = cluster.make_fsm()
    refuse_coroutines(fsm)
    cluster.scheduler.guard_modules(kind.__module__ for kind in type(fsm).__mro__)
    watch_fsm(cluster, server, fsm, runtime)
    cluster.judge.starting(server)
    config = replace(cluster.config, local_id=server.id)
    try:
        store = SimStore(server.disk, runtime, is_servers=True)
        transport = SimTransport(cluster.network, runtime, server.address)
        raft = Raft.__new__(Raft)
        snapshots = SimSnapshotStore(server.disk, runtime)
        arrives = server.asks_first and is_empty(store, store, snapshots)
        arrival = (server.asks or cluster.configuration) if arrives else None
        raft._set_up(config, fsm, store, store, snapshots, transport, runtime, arrival)
        raft._node.is_joining = server.is_joining
    except RaftError as error:
        server.boot_error = error
        return
    server.fsm, server.raft = fsm, raft
    cluster.judge.started(server, raft)
    cluster.judge.watch(server, group, raft)
    raft.start()
