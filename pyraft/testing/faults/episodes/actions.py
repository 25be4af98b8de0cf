"""Requests that an episode, a scripted fault in the simulator, sends to the cluster through its ``Stage`` (stage.py).

An ``Action`` does not wait for the response. It returns the server that the request affects most, which the script
may then crash.
"""

from collections.abc import Callable
from random import Random

from ....raft import Raft
from ...checkers.futures import ApiCallKind
from ..membership import forces_change
from .stage import Stage
lazy from ...cluster import SimServer

Action = Callable[[Stage, "SimServer", Random], "SimServer"]

_ADD_PROBABILITY = {1: 1.0, 2: 0.8, 3: 0.55, 4: 0.25}  # number of voters -> probability of adding one
_MAX_SERVERS = 7
_REQUEST_TIMEOUT_FACTOR = 3  # request timeout, in election timeouts


def change_members(stage: Stage, leader: SimServer, rng: Random) -> SimServer:
    """Add or remove a voter, usually keeping two to five. With an even number, every vote matters."""
    voters = len(stage.voters())
    if rng.random() < _ADD_PROBABILITY.get(voters, 0.0):
        return _add(stage, leader, rng)
    return _remove_voter(stage, leader, rng)


def _add(stage: Stage, leader: SimServer, rng: Random) -> SimServer:
    cluster, members = stage.cluster, stage.cluster.checker.members
    others = [other for other in cluster.servers.values() if not members.is_voter(other.id)]
    server = empty_server(stage) if not others or rng.random() < 0.3 else None
    server = server or rng.choice(others or stage.voters())
    if not server.is_serving:
        cluster.revive(server)
    id, address, seconds = server.id, server.address, rng.choice([None, _request_timeout(stage)])
    if members.find(id) is None and rng.random() < 0.15:
        stage.call(leader, ApiCallKind.CHANGE, lambda raft: raft.add_nonvoter(id, address, timeout=seconds))
    else:
        add_voter(stage, leader, server, seconds)
    return server


def add_voter(stage: Stage, leader: SimServer, server: SimServer, seconds: float | None = None) -> None:
    """Add ``server`` as a voter, allowing it ``seconds`` to catch up.

    If ``seconds`` is None, the leader waits for as long as the server keeps responding.
    """
    stage.call(
        leader, ApiCallKind.CHANGE, lambda raft: raft.add_voter(server.id, server.address, timeout=seconds)
    )


def empty_server(stage: Stage) -> SimServer | None:
    """Return a non-member with an empty disk, or None if none is available.

    A server that the cluster no longer depends on is wiped and reused. Otherwise a new one is created, up to
    a limit.
    """
    cluster = stage.cluster
    for server in cluster.servers.values():
        if cluster.checker.voter_sets.is_forgotten(server.id):
            cluster.renew(server)
            return server
    return stage.add_server() if len(cluster.servers) < _MAX_SERVERS else None


def _remove_voter(stage: Stage, leader: SimServer, rng: Random) -> SimServer:
    server = leader if rng.random() < 0.3 else rng.choice(stage.voters())
    id, seconds = server.id, rng.choice([None, _request_timeout(stage)])
    force = forces_change(stage.cluster)
    remove = Raft.remove_server if rng.random() < 0.6 else Raft.demote_voter
    stage.call(leader, ApiCallKind.CHANGE, lambda raft: remove(raft, id, timeout=seconds, force=force))
    return server


def transfer_leadership(stage: Stage, leader: SimServer, rng: Random) -> SimServer:
    """Transfer leadership to a random member, which may be a non-voter."""
    target = rng.choice(stage.followers(leader) or [leader])
    transfer_to(stage, leader, target)
    return target


def transfer_to(stage: Stage, leader: SimServer, target: SimServer) -> None:
    stage.call(leader, ApiCallKind.TRANSFER, lambda raft: raft.leadership_transfer(target.id), target.id)


def submit(stage: Stage, leader: SimServer, rng: Random) -> SimServer:
    stage.command(leader, rng.choice([1, 3, 12]))
    return _any_member(stage, leader, rng)


def take_snapshot(stage: Stage, leader: SimServer, rng: Random) -> SimServer:
    server = _any_member(stage, leader, rng)
    request_snapshot(stage, server)
    return server


def request_snapshot(stage: Stage, server: SimServer) -> None:
    stage.call(server, ApiCallKind.SNAPSHOT, lambda raft: raft.snapshot())


def read(stage: Stage, leader: SimServer, rng: Random) -> SimServer:
    server = _any_member(stage, leader, rng)
    request_reads(stage, server)
    request_reads(stage, leader)
    return server


def request_reads(stage: Stage, server: SimServer) -> None:
    """Request a read index and a leader verification, neither of which a stale server may answer locally."""
    stage.call(server, ApiCallKind.READ, lambda raft: raft.read_index(_request_timeout(stage)))
    stage.call(server, ApiCallKind.VERIFY, lambda raft: raft.verify_leader())


def request_noop_change(stage: Stage, server: SimServer, rng: Random) -> None:
    """Request a no-op change: add a voter that is already a voter in the server's own configuration."""
    voters = stage.cluster.checker.seen(server.id).disk.members.voters
    if voters:
        voter = rng.choice(voters)
        stage.call(
            server,
            ApiCallKind.CHANGE,
            lambda raft: raft.add_voter(voter.id, voter.address, timeout=_request_timeout(stage)),
        )


def _any_member(stage: Stage, leader: SimServer, rng: Random) -> SimServer:
    return rng.choice([leader, *stage.followers(leader)])


def _request_timeout(stage: Stage) -> float:
    return _REQUEST_TIMEOUT_FACTOR * stage.cluster.config.election_timeout


_WEIGHTS: dict[Action, int] = {
    change_members: 12,
    transfer_leadership: 3,
    submit: 2,
    take_snapshot: 1,
    read: 1,
}


def draw_action(rng: Random) -> Action:
    """Return a random action. Membership changes are the most likely because they have the most outcomes."""
    return rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()))[0]
