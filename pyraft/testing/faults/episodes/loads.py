"""Stories in which nobody is lost, and something is slow while much is asked."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import TYPE_CHECKING

from ...judges.question_watch import Kind
from ..restore_faults import draw_state, restore
from .deeds import ask_for_snapshot, draw_deed
from .stage import SOON, Stage

if TYPE_CHECKING:
    from ....futures import RaftFuture
    from ....raft import Raft
    from ...cluster import SimServer


def crowd(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Readers of any patience, at a member that hears or applies late, while commands go on."""
    cluster, server = stage.cluster, rng.choice([leader, rng.choice(stage.followers(leader) or [leader])])
    server.fsm_delay = rng.choice([0.0, 0.01, 0.02])
    late = rng.choice([0.0, 0.1, 0.2, 0.3]) * cluster.config.leader_lease_timeout
    for follower in stage.followers(leader) if server is leader else [server]:
        cluster.network.slow(leader.address, follower.address, late)
    stage.stumble(server, ["main", "read", "call", "fsm"], rng)
    if (
        server is not leader and rng.random() < 0.5
    ):  # so that it knows read indexes before it has their entries
        cluster.slow_disk(server, 0.03, lasting=0.1)
    stage.command(leader, 25, apart=0.004)
    for _ in range(rng.randint(4, 16)):
        seconds = rng.choice([None, None, 0.003, 0.003, 0.01, 0.05])
        stage.ask(server, Kind.READ, partial(lambda seconds, raft: raft.read_index(seconds), seconds))
        stage.pause(rng.expovariate(100.0))


def flood(stage: Stage, leader: SimServer, rng: Random) -> None:
    """More commands than a slow state machine leaves room for, and then none."""
    stage.cluster.clients_wait = True
    rng.choice([leader, *stage.voters()]).fsm_delay = rng.choice([0.0005, 0.002])
    stage.command(leader, rng.randint(20, 70))
    stage.pause(SOON)


def backlog(stage: Stage, leader: SimServer, rng: Random) -> None:
    """A state machine is far behind while its server comes to lead, is asked for snapshots, and hands over."""
    cluster, slow = stage.cluster, rng.choice(stage.voters())
    slow.fsm_delay = rng.choice([0.003, 0.01])
    if slow is not leader and rng.random() < 0.5:
        cluster.restart(slow)  # it reads its backlog from the store
    stage.command(leader, rng.choice([0, 20]))
    for _ in range(rng.randint(3, 6)):
        now = cluster.current_leader()
        if now is not None:
            stage.command(now, rng.choice([2, 8]))
            stage.pause(0.005)
            target = rng.choice(stage.voters()) if now is slow else slow
            stage.ask(now, Kind.TRANSFER, partial(_transfer, target.id), target.id)
        if rng.random() < 0.4:
            ask_for_snapshot(stage, slow)
        stage.pause(rng.uniform(0.01, 0.03))


def _transfer(target: str, raft: Raft) -> RaftFuture[None]:
    return raft.leadership_transfer(target)


def slow_followers(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Entries take longer than the leader's lease to be stored, and heartbeats are answered at once."""
    cluster, seconds = stage.cluster, 1.2 * stage.cluster.config.leader_lease_timeout

    def disturb() -> None:
        now = cluster.current_leader()
        if now is not None:
            for follower in stage.followers(now):
                cluster.slow_disk(follower, seconds, lasting=2 * cluster.config.election_timeout)
            stage.command(now, 10, apart=0.02)

    cluster.clients_wait = True
    stage.aftermath.check_office(stage.well, disturb, leaders=1 if cluster.judge.timekeeper.is_strict else 4)


def stalled_disk(stage: Stage, leader: SimServer, rng: Random) -> None:
    """One write of the leader's takes so long that another should lead."""
    seconds = 3 * stage.cluster.config.election_timeout
    stage.cluster.slow_disk(leader, seconds, lasting=0.01)
    draw_deed(rng)(stage, leader, rng)
    stage.pause(seconds)


def restoration(stage: Stage, leader: SimServer, rng: Random) -> None:
    """The state is replaced while commands are committed, and often while readers wait for a state machine."""
    cluster = stage.cluster
    state = draw_state(cluster, leader, rng, f"restored.{len(cluster.strikes)}")
    if state is None:
        return
    leader.fsm_delay = rng.choice([0.0, 0.002])
    for follower in stage.followers(leader):
        # Far from the end of its lease: a leader that is lost with its restore needs a new disk.
        late = rng.choice([0.05, 0.1, 0.1]) * cluster.config.leader_lease_timeout
        cluster.network.slow(follower.address, leader.address, late)
    stage.command(leader, 10, apart=0.002)
    stage.pause(rng.random() * 0.01)
    _read_behind(stage, leader, cluster.scheduler.fresh_random("readers at a restore"))
    stage.stumble(leader, ["snap", "snap", "fsm", "main"], rng)
    restore(cluster, leader, state, read_takes=rng.choice([0.0, 0.001]), as_backup=rng.random() < 0.5)


def _read_behind(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Perhaps let reads be confirmed at the leader and a follower, whose state machines are far from there."""
    if rng.random() < 0.5:
        return
    slow = [leader, rng.choice(stage.followers(leader) or [leader])]
    for server in slow:
        server.fsm_delay = 0.003 if server is leader else 0.03  # a follower's snapshot comes much later
    stage.command(leader, 10)
    stage.pause(0.01)
    for server in slow:
        stage.ask(server, Kind.READ, lambda raft: raft.read_index())
    stage.pause(0.005)
