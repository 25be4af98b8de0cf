"""The scripts that an episode can run.

There are three groups: a server crashes between two writes and restarts immediately; a component is slow
under load; or some servers are unavailable while the rest continue. Scripts do not clean up after themselves,
because ``Episodes`` heals the cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from ....errors import CantBootstrapError
from ...checkers.availability import can_elect
from ...checkers.futures import Kind
from ..restore import draw_state, restore
from .actions import (
    add_voter,
    ask_for_no_change,
    ask_for_present,
    ask_for_snapshot,
    change_members,
    draw_deed,
    empty_server,
    hand_over,
    submit,
)
from .stage import SOON, Loss, Stage

if TYPE_CHECKING:
    from ....futures import RaftFuture
    from ....raft import Raft
    from ...cluster import SimServer

Story = Callable[[Stage, "SimServer", Random], None]
"""A function that runs one episode, given the stage, the current leader and a random stream."""


_ELECTIONS = 6  # election timeouts to wait for a leader; the checker decides whether one is required
_LOSSES = (*Loss, Loss.WITHOUT_POWER, Loss.DEAF)
_SILENT = (Loss.KILLED, Loss.WITHOUT_POWER, Loss.FROZEN, Loss.CUT_OFF)


def interruption(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Crash and immediately restart a server while it takes part in a request to the leader."""
    stage.cluster.clients_wait = True
    subject = draw_deed(rng)(stage, leader, rng)
    stage.interrupt_again_and_again(rng.choice([leader, subject, subject, subject]), rng)


def newcomer(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Repeatedly crash a server with an empty disk while it is being added."""
    stage.cluster.clients_wait = True
    server = empty_server(stage)
    if server is not None:
        add_voter(stage, leader, server)
        stage.interrupt_again_and_again(server, rng)


def bootstrap(stage: Stage, rng: Random) -> None:
    """Wipe all servers, then crash one of them while it runs ``bootstrap_cluster``."""
    cluster = stage.cluster
    for server in cluster.servers.values():
        cluster.renew(server)
    server = rng.choice(stage.voters())

    def ask(raft: Raft) -> None:
        with suppress(CantBootstrapError):  # the first attempt had already stored its state
            raft.bootstrap_cluster(cluster.configuration).result()

    cluster.scheduler.spawn(f"user-{server.id}-bootstrap", partial(ask, server.raft), server.group)
    stage.interrupt(server, rng.randint(0, 1))
    cluster.scheduler.spawn(f"user-{server.id}-bootstrap", partial(ask, server.raft), server.group).join()


def arrival(stage: Stage, rng: Random) -> None:
    """Wipe all servers, start them with the initial configuration, and crash each one during bootstrap."""
    cluster = stage.cluster
    for server in cluster.servers.values():
        cluster.renew(server)
        cluster.wipe(server)
    step = rng.randint(0, 1)
    tasks = [
        cluster.scheduler.spawn("fault-arrival", partial(_arrive, stage, one, step)) for one in stage.voters()
    ]
    for task in tasks:
        task.join()


def _arrive(stage: Stage, server: SimServer, step: int) -> None:
    stage.cluster.revive(server)
    stage.interrupt(server, step)


def crowd(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Send reads with various timeouts to a member that receives or applies entries late, under write load."""
    cluster, server = stage.cluster, rng.choice([leader, rng.choice(stage.followers(leader) or [leader])])
    server.fsm_delay = rng.choice([0.0, 0.01, 0.02])
    late = rng.choice([0.0, 0.1, 0.2, 0.3]) * cluster.config.leader_lease_timeout
    for follower in stage.followers(leader) if server is leader else [server]:
        cluster.network.slow(leader.address, follower.address, late)
    stage.stumble(server, ["main", "read", "call", "fsm"], rng)
    if server is not leader and rng.random() < 0.5:
        # The follower then learns read indexes before it has the entries.
        cluster.slow_disk(server, 0.03, lasting=0.1)
    stage.command(leader, 25, interval=0.004)
    for _ in range(rng.randint(4, 16)):
        seconds = rng.choice([None, None, 0.003, 0.003, 0.01, 0.05])
        stage.ask(server, Kind.READ, partial(lambda seconds, raft: raft.read_index(seconds), seconds))
        stage.pause(rng.expovariate(100.0))


def flood(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Submit more commands than a slow state machine can queue, then stop."""
    stage.cluster.clients_wait = True
    rng.choice([leader, *stage.voters()]).fsm_delay = rng.choice([0.0005, 0.002])
    stage.command(leader, rng.randint(20, 70))
    stage.pause(SOON)


def backlog(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Transfer leadership to and from a server whose state machine lags, and request snapshots from it."""
    cluster, slow = stage.cluster, rng.choice(stage.voters())
    slow.fsm_delay = rng.choice([0.003, 0.01])
    if slow is not leader and rng.random() < 0.5:
        cluster.restart(slow)  # after a restart, the server reads its backlog from the log store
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
    """Make followers take longer than ``leader_lease_timeout`` to store entries, without delaying heartbeats."""
    cluster, seconds = stage.cluster, 1.2 * stage.cluster.config.leader_lease_timeout

    def disturb() -> None:
        now = cluster.current_leader()
        if now is not None:
            for follower in stage.followers(now):
                cluster.slow_disk(follower, seconds, lasting=2 * cluster.config.election_timeout)
            stage.command(now, 10, interval=0.02)

    cluster.clients_wait = True
    stage.aftermath.check_office(
        stage.well, disturb, leaders=1 if cluster.checker.timekeeper.is_strict else 4
    )


def stalled_disk(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Stall one of the leader's disk writes for long enough that another server should take over."""
    seconds = 3 * stage.cluster.config.election_timeout
    stage.cluster.slow_disk(leader, seconds, lasting=0.01)
    draw_deed(rng)(stage, leader, rng)
    stage.pause(seconds)


def restoration(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Perform a user restore while commands are committing, often while reads wait for a state machine."""
    cluster = stage.cluster
    state = draw_state(cluster, leader, rng, f"restored.{len(cluster.strikes)}")
    if state is None:
        return
    leader.fsm_delay = rng.choice([0.0, 0.002])
    for follower in stage.followers(leader):
        # Stay well below leader_lease_timeout: a leader that steps down before its restore commits needs a
        # new disk.
        late = rng.choice([0.05, 0.1, 0.1]) * cluster.config.leader_lease_timeout
        cluster.network.slow(follower.address, leader.address, late)
    stage.command(leader, 10, interval=0.002)
    stage.pause(rng.random() * 0.01)
    _read_behind(stage, leader, cluster.scheduler.fresh_random("readers at a restore"))
    stage.stumble(leader, ["snap", "snap", "fsm", "main"], rng)
    restore(cluster, leader, state, read_takes=rng.choice([0.0, 0.001]), as_backup=rng.random() < 0.5)


def _read_behind(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Half of the time, start reads on the leader and a follower while their state machines lag far behind."""
    if rng.random() < 0.5:
        return
    slow = [leader, rng.choice(stage.followers(leader) or [leader])]
    for server in slow:
        # The follower receives the snapshot much later.
        server.fsm_delay = 0.003 if server is leader else 0.03
    stage.command(leader, 10)
    stage.pause(0.01)
    for server in slow:
        stage.ask(server, Kind.READ, lambda raft: raft.read_index())
    stage.pause(0.005)


def cut_short(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Let a request to the leader reach only some followers, then take servers down."""
    action, raft = draw_deed(rng), leader.raft
    members = raft._state.configurations.latest_index
    if rng.random() < 0.2:
        stage.stumble(leader, ["main", "fsm", "notify"], rng)
    subject = action(stage, leader, rng)
    # otherwise, interrupt while a new voter is still catching up
    if action is change_members and rng.random() < 0.8:
        stage.wait(lambda: raft._state.configurations.latest_index != members, 4 * SOON)
    if action is hand_over and rng.random() < 0.7:
        watched = rng.choice([leader, subject])
        seen = stage.cluster.checker.seen(watched.id)
        stage.wait(partial(lambda role: seen.role is not role, seen.role), SOON)
    elif rng.random() < 0.8:
        unreached = [one for one in stage.cluster.servers.values() if rng.random() < 0.5]
        if rng.random() < 0.35:
            unreached = [one for one in stage.cluster.servers.values() if one is not subject]
        stage.keep_from(leader, unreached, allow_responses=rng.random() < 0.5)
    if rng.random() < 0.3:
        stage.command(leader, 3)
    stage.pause(rng.choice([0.0, 0.002, 0.008, 0.008]))
    stage.lose(rng.choice([leader, leader, leader, subject]), rng.choice(_LOSSES))
    if rng.random() < 0.4:
        _lose_all_that_may_go(stage, rng)
    stage.release()
    if rng.random() < 0.25:
        _lose_next_leader(stage, rng)
    _go_on_without(stage, leader, rng)


def _lose_all_that_may_go(stage: Stage, rng: Random) -> None:
    """Take servers down until the rest can only just elect a leader, so that every remaining vote is needed."""
    healthy, checker = stage.well(), stage.cluster.checker
    for server in rng.sample(healthy, len(healthy)):
        if can_elect({one.id: checker.seen(one.id) for one in stage.well() if one is not server}):
            stage.lose(server, rng.choice(_SILENT))


def _lose_next_leader(stage: Stage, rng: Random) -> None:
    """Take the next leader down as soon as it is elected, or shortly afterward."""
    cluster, term = stage.cluster, stage.cluster.checker.last_term
    if stage.wait(lambda: cluster.checker.last_term > term, _ELECTIONS * cluster.config.election_timeout):
        stage.pause(rng.choice([0.0, 0.002, 0.008]))
        stage.lose(
            cluster.servers[cluster.checker.known.leaders[cluster.checker.last_term]], rng.choice(_LOSSES)
        )


def _go_on_without(stage: Stage, former: SimServer, rng: Random) -> None:
    """Check the remaining servers, then send requests to ``former``, which may still consider itself leader."""
    stage.cluster.clients_wait = True
    if former not in stage.well() and rng.random() < 0.25:  # its application keeps submitting commands
        stage.command(former, 30, interval=stage.cluster.config.leader_lease_timeout / 3)
    leader = stage.aftermath.check_leader(stage.well)
    stage.aftermath.check_answers()
    then = rng.random()
    if then < 0.25:
        stage.aftermath.check_office(stage.well, partial(stage.echo, rng))
    elif then < 0.4:
        stage.aftermath.check_rest(stage.well)
    elif then < 0.55 and leader is not None:
        change_members(stage, leader, rng)
        stage.pause(SOON)
    if former.is_frozen:
        ask_for_no_change(stage, former, rng)
    ask_for_present(stage, former)


def grown_apart(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Give one follower the latest entries and the other servers the latest term.

    That follower returns when as many servers as possible are down, so the election depends on it.
    """
    cluster, others = stage.cluster, [one for one in stage.voters() if one is not leader]
    if len(others) < 2:
        return
    away = rng.choice(others)
    stage.hold_entries(except_to=away)
    stage.keep_from(leader, [one for one in others if one is not away], allow_responses=True)
    stage.command(leader, 3)
    stage.pause(0.01)
    stage.lose(away, rng.choice(_SILENT))
    stage.release()
    stage.hold_entries()
    for _ in range(rng.randint(1, 3)):
        term = cluster.checker.last_term
        cluster.crash(leader)
        cluster.revive(leader)
        stage.wait(lambda: cluster.checker.last_term > term, _ELECTIONS * cluster.config.election_timeout)  # noqa: B023
    others.remove(away)
    for server in [leader, *rng.sample(others, len(others) // 2 - 1 if len(others) > 2 else 0)]:
        stage.lose(server, rng.choice(_LOSSES))
    stage.release()
    stage.bring_back(away)
    _go_on_without(stage, leader, rng)


def absence(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Take a follower down while the cluster makes progress and possibly compacts the entries that it missed."""
    away = rng.choice(stage.followers(leader) or [leader])
    if rng.random() < 0.3:
        stage.command(leader, 3)
        stage.pause(0.001)
    away.fsm_delay = rng.choice([0.0, 0.01])
    stage.lose(away, rng.choice(_LOSSES))
    rng.choice([submit, submit, hand_over])(stage, leader, rng)
    stage.pause(SOON)
    _go_on_without(stage, away, rng)
    if rng.random() < 0.6:
        for server in stage.well():
            ask_for_snapshot(stage, server)
        stage.pause(2 * SOON)
    then = rng.random()
    if then < 0.25:
        _return_to_unreadable_snapshots(stage, away)
    elif then < 0.65:
        stage.bring_back(away)
        stage.interrupt_again_and_again(away, rng)


def _return_to_unreadable_snapshots(stage: Stage, away: SimServer) -> None:
    """Bring ``away`` back while all snapshots are unreadable, so that the leader must take a new one to send.

    The snapshots are repaired before any server restarts from them.
    """
    stage.aftermath.check_answers()
    disks = [server.disk for server in stage.well()]
    stage.bring_back(away)
    for disk in disks:
        disk.snapshots = [replace(stored, is_damaged=True) for stored in disk.snapshots]
    stage.aftermath.check_rest(stage.well)
    for disk in disks:
        disk.snapshots = [replace(stored, is_damaged=False) for stored in disk.snapshots]


STORIES: dict[Story, int] = {
    cut_short: 15,
    absence: 3,
    interruption: 3,
    newcomer: 2,
    grown_apart: 1,
    crowd: 3,
    flood: 1,
    backlog: 2,
    slow_followers: 1,
    stalled_disk: 1,
    restoration: 2,
}
"""The relative frequency of each script."""

BEGINNINGS = [bootstrap, arrival]
"""Scripts that require a brand-new cluster."""


def tell_one(stage: Stage, rng: Random) -> None:
    """Run a random script once there is a leader, or possibly a bootstrap script if the cluster is still new."""
    cluster = stage.cluster
    is_new = all(cluster.checker.seen(id).ballot.term <= 1 for id in cluster.servers)
    if is_new and len(cluster.strikes) <= 1 and rng.random() < 0.5:
        initial = rng.choice(BEGINNINGS)
        cluster.scheduler.note("episode", initial.__name__)
        initial(stage, rng)
        return
    script = rng.choices(list(STORIES), list(STORIES.values()))[0]
    leader = stage.aftermath.check_leader(stage.well)
    if leader is not None:
        cluster.scheduler.note("episode", script.__name__.replace("_", " "), leader.id)
        stage.pause(rng.random() * SOON)  # let the clients run
        if leader.is_serving:
            script(stage, leader, rng)
