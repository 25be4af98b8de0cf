"""Purges beside any other fault, and the check of what a successful purge promises."""

from random import Random

from pyraft.core.purge.coordinator import PurgeResult
from pyraft.errors import NotAppliedError, RaftShutdownError
from pyraft.raft import RaftInternals
from pyraft.testing.cluster import SimCluster, SimServer
from pyraft.testing.faults.membership import RequestFault


class Purges(RequestFault):
    """Operators purge the cluster through any server. Every purge must end, and keep its promise."""

    name = "purges"
    intervals = (0.1, 0.5, 2.0)

    def send_request(self, cluster: SimCluster, name: str, rng: Random) -> None:
        server, seconds = rng.choice(list(cluster.servers.values())), rng.choice([0.3, 2.0, 5.0])

        def work() -> None:
            purge(cluster, server, seconds)

        if server.raft is not None and server.is_up:  # The final checks wait for this thread.
            cluster._run_on(server, server.group, f"user-{server.id}-purge", work, None)


def purge(cluster: SimCluster, asked: SimServer, seconds: float) -> PurgeResult | None:
    """Run a purge on a thread of ``asked``, and check its result. Return None if it could not start."""
    committed, members = asked.raft.commit_index, cluster.checker.members
    processes = {server.id: server.group for server in cluster.servers.values()}
    snapshots = {server.id: [*server.disk.snapshots] for server in cluster.servers.values()}
    try:
        result = RaftInternals(asked.raft).purge(seconds).result()
    except NotAppliedError, RaftShutdownError:
        return None
    cluster.scheduler.record("purge", asked.id, result.index, "failed" if result.failed else "succeeded")
    if result.failed:
        return result

    def require(holds: object, problem: str) -> None:
        if not holds:
            cluster.checker.violate("purge", f"a purge up to entry {result.index} succeeded, but {problem}")

    require(result.index >= committed, f"entry {committed} was committed before it")
    for member in members.servers if members == cluster.checker.members else ():
        require(member.id in result.purged, f"it has left out {member.id}")
    for server in (cluster.servers[id] for id in result.purged):
        if server.group is not processes.get(server.id) or not server.is_up:
            continue  # A fault may have given it another disk since its last response.
        disk = server.disk
        require(not 0 < disk.first_index <= result.index, f"{server.id} has entry {disk.first_index}")
        for stored in disk.snapshots:
            is_old = (
                stored in snapshots[server.id] if cluster.is_on_disk else stored.meta.index < result.index
            )
            require(not is_old, f"{server.id} has the snapshot {stored.meta.id}")
    return result
