"""The scripts that an episode of the simulator can run. ``stage`` has the disruptions and the checks (stage.py).

There are three groups: a server crashes between two writes and restarts immediately; a component is slow
under load; or some servers are unavailable while the rest continue. Scripts do not clean up after themselves,
because ``Episodes`` heals the cluster. ``clients_wait`` pauses the clients, whose commands would hide unfinished work.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

from ....errors import CantBootstrapError
from ...checkers.availability import can_elect
from ...checkers.futures import ApiCallKind
from ..restore import draw_state, restore
from .actions import (
    add_voter,
    change_members,
    draw_action,
    empty_server,
    request_noop_change,
    request_reads,
    request_snapshot,
    submit,
    transfer_leadership,
    transfer_to,
)
from .empty_disk import empty_disk
from .overtaking import overtaking
from .stage import REQUEST_SECONDS, TOTAL_OUTAGES, Outage, Stage
lazy from ....raft import Raft
lazy from ...cluster import SimServer

Script = Callable[[Stage, "SimServer", Random], None]
"""A function that runs one episode, given the stage, the current leader and a random stream."""


_LEADER_WAIT = 6  # election timeouts to wait for a leader; the checker decides whether one is required
_OUTAGES = (*Outage, Outage.WITHOUT_POWER, Outage.DEAF)  # those two are drawn twice as often


def interruption(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Crash and immediately restart a server while it takes part in a request to the leader."""
    stage.cluster.clients_wait = True
    subject = draw_action(rng)(stage, leader, rng)
    stage.interrupt_repeatedly(rng.choice([leader, subject, subject, subject]), rng)


def newcomer(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Repeatedly crash a server with an empty disk while it is being added."""
    stage.cluster.clients_wait = True
    server = empty_server(stage)
    if server is not None:
        add_voter(stage, leader, server)
        stage.interrupt_repeatedly(server, rng)


def bootstrap(stage: Stage, rng: Random) -> None:
    """Wipe all servers, then crash one of them while it runs ``bootstrap_cluster``."""
    cluster = stage.cluster
    _stop_all(stage)
    for server in cluster.servers.values():
        cluster.renew(server)
    server = rng.choice(stage.voters())

    def run_bootstrap(raft: Raft) -> None:
        with suppress(CantBootstrapError):  # the first attempt had already stored its state
            raft.bootstrap_cluster(cluster.configuration).result()

    cluster.scheduler.spawn(f"user-{server.id}-bootstrap", partial(run_bootstrap, server.raft), server.group)
    stage.interrupt(server, rng.randint(0, 1))
    cluster.scheduler.spawn(
        f"user-{server.id}-bootstrap", partial(run_bootstrap, server.raft), server.group
    ).join()


def arrival(stage: Stage, rng: Random) -> None:
    """Wipe all servers, start them with the initial configuration, and crash each one during bootstrap."""
    cluster = stage.cluster
    _stop_all(stage)
    for server in cluster.servers.values():
        cluster.renew(server)
        cluster.wipe(server)
    step = rng.randint(0, 1)
    tasks = [
        cluster.scheduler.spawn("fault-arrival", partial(_start_and_interrupt, stage, voter, step))
        for voter in stage.voters()
    ]
    for task in tasks:
        task.join()


def _stop_all(stage: Stage) -> None:
    """Stop the old cluster at once. Renewing a server takes time, in which the others could elect a leader."""
    for server in stage.cluster.servers.values():
        stage.cluster.crash(server, power_loss=True)


def _start_and_interrupt(stage: Stage, server: SimServer, step: int) -> None:
    stage.cluster.revive(server)
    stage.interrupt(server, step)


def crowd(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Send reads with various timeouts to a member that receives or applies entries late, under write load."""
    cluster, server = stage.cluster, rng.choice([leader, rng.choice(stage.followers(leader) or [leader])])
    server.fsm_delay = rng.choice([0.0, 0.01, 0.02])
    delay = rng.choice([0.0, 0.1, 0.2, 0.3]) * cluster.config.leader_lease_timeout
    for follower in stage.followers(leader) if server is leader else [server]:
        cluster.network.slow(leader.address, follower.address, delay)
    stage.delay_thread(server, ["main", "read", "call", "fsm"], rng)
    if server is not leader and rng.random() < 0.5:
        # The follower then learns read indexes before it has the entries.
        cluster.slow_disk(server, 0.03, lasting=0.1)
    stage.command(leader, 25, interval=0.004)
    for _ in range(rng.randint(4, 16)):
        seconds = rng.choice([None, None, 0.003, 0.003, 0.01, 0.05])
        stage.call(server, ApiCallKind.READ, partial(lambda seconds, raft: raft.read_index(seconds), seconds))
        stage.sleep(rng.expovariate(100.0))


def flood(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Submit more commands than a slow state machine can queue, then stop."""
    stage.cluster.clients_wait = True
    rng.choice([leader, *stage.voters()]).fsm_delay = rng.choice([0.0005, 0.002])
    stage.command(leader, rng.randint(20, 70))
    stage.sleep(REQUEST_SECONDS)


def backlog(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Transfer leadership to and from a server whose state machine lags, and request snapshots from it."""
    cluster, slow = stage.cluster, rng.choice(stage.voters())
    slow.fsm_delay = rng.choice([0.003, 0.01])
    if slow is not leader and rng.random() < 0.5:
        cluster.restart(slow)  # after a restart, the server reads its backlog from the log store
    stage.command(leader, rng.choice([0, 20]))
    for _ in range(rng.randint(3, 6)):
        current_leader = cluster.current_leader()
        if current_leader is not None:
            stage.command(current_leader, rng.choice([2, 8]))
            stage.sleep(0.005)
            target = rng.choice(stage.voters()) if current_leader is slow else slow
            transfer_to(stage, current_leader, target)
        if rng.random() < 0.4:
            request_snapshot(stage, slow)
        stage.sleep(rng.uniform(0.01, 0.03))


def slow_followers(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Make followers take longer than ``leader_lease_timeout`` to store entries, without delaying heartbeats."""
    cluster, seconds = stage.cluster, 1.2 * stage.cluster.config.leader_lease_timeout

    def disturb() -> None:
        current_leader = cluster.current_leader()
        if current_leader is not None:
            for follower in stage.followers(current_leader):
                cluster.slow_disk(follower, seconds, lasting=2 * cluster.config.election_timeout)
            stage.command(current_leader, 10, interval=0.02)

    cluster.clients_wait = True
    stage.checks.check_stable_leader(
        stage.healthy, disturb, leaders=1 if cluster.checker.timing.is_strict else 4
    )


def stalled_disk(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Stall one of the leader's disk writes for long enough that another server should take over."""
    seconds = 3 * stage.cluster.config.election_timeout
    stage.cluster.slow_disk(leader, seconds, lasting=0.01)
    draw_action(rng)(stage, leader, rng)
    stage.sleep(seconds)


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
        delay = rng.choice([0.05, 0.1, 0.1]) * cluster.config.leader_lease_timeout
        cluster.network.slow(follower.address, leader.address, delay)
    stage.command(leader, 10, interval=0.002)
    stage.sleep(rng.random() * 0.01)
    _read_with_lagging_fsm(stage, leader, cluster.scheduler.fresh_random("readers at a restore"))
    stage.delay_thread(leader, ["snap", "snap", "fsm", "main"], rng)
    restore(cluster, leader, state, read_takes=rng.choice([0.0, 0.001]), as_backup=rng.random() < 0.5)


def _read_with_lagging_fsm(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Half of the time, start reads on the leader and a follower while their state machines lag far behind."""
    if rng.random() < 0.5:
        return
    slow = [leader, rng.choice(stage.followers(leader) or [leader])]
    for server in slow:
        # The follower receives the snapshot much later.
        server.fsm_delay = 0.003 if server is leader else 0.03
    stage.command(leader, 10)
    stage.sleep(0.01)
    for server in slow:
        stage.call(server, ApiCallKind.READ, lambda raft: raft.read_index())
    stage.sleep(0.005)


def cut_short(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Let a request to the leader reach only some followers, then take servers down."""
    action, raft = draw_action(rng), leader.raft
    configuration_index = raft._state.configurations.latest_index
    if rng.random() < 0.2:
        stage.delay_thread(leader, ["main", "fsm", "notify"], rng)
    subject = action(stage, leader, rng)
    # Usually wait until the change is appended. Otherwise, the outage starts while a new voter is still
    # catching up.
    if action is change_members and rng.random() < 0.8:
        stage.wait(
            lambda: raft._state.configurations.latest_index != configuration_index, 4 * REQUEST_SECONDS
        )
    if action is transfer_leadership and rng.random() < 0.7:
        watched = rng.choice([leader, subject])
        observed = stage.cluster.checker.seen(watched.id)
        stage.wait(partial(lambda role: observed.role is not role, observed.role), REQUEST_SECONDS)
    elif rng.random() < 0.8:
        unreached = [server for server in stage.cluster.servers.values() if rng.random() < 0.5]
        if rng.random() < 0.35:
            unreached = [server for server in stage.cluster.servers.values() if server is not subject]
        stage.isolate_from(leader, unreached, allow_responses=rng.random() < 0.5)
    if rng.random() < 0.3:
        stage.command(leader, 3)
    stage.sleep(rng.choice([0.0, 0.002, 0.008, 0.008]))
    stage.take_down(rng.choice([leader, leader, leader, subject]), rng.choice(_OUTAGES))
    if rng.random() < 0.4:
        _reduce_to_quorum(stage, rng)
    stage.release()
    if rng.random() < 0.25:
        _take_down_next_leader(stage, rng)
    _continue_without(stage, leader, rng)


def _reduce_to_quorum(stage: Stage, rng: Random) -> None:
    """Take servers down until the rest can only just elect a leader, so that every remaining vote is needed."""
    healthy, checker = stage.healthy(), stage.cluster.checker
    for server in rng.sample(healthy, len(healthy)):
        if can_elect({other.id: checker.seen(other.id) for other in stage.healthy() if other is not server}):
            stage.take_down(server, rng.choice(TOTAL_OUTAGES))


def _take_down_next_leader(stage: Stage, rng: Random) -> None:
    """Take the next leader down as soon as it is elected, or shortly afterward."""
    cluster, term = stage.cluster, stage.cluster.checker.last_term
    if stage.wait(lambda: cluster.checker.last_term > term, _LEADER_WAIT * cluster.config.election_timeout):
        stage.sleep(rng.choice([0.0, 0.002, 0.008]))
        stage.take_down(
            cluster.servers[cluster.checker.observed.leaders[cluster.checker.last_term]], rng.choice(_OUTAGES)
        )


def _continue_without(stage: Stage, former: SimServer, rng: Random) -> None:
    """Check the remaining servers, then send requests to ``former``, which may still consider itself leader."""
    stage.cluster.clients_wait = True
    if former not in stage.healthy() and rng.random() < 0.25:  # its application keeps submitting commands
        stage.command(former, 30, interval=stage.cluster.config.leader_lease_timeout / 3)
    leader = stage.checks.check_leader(stage.healthy)
    stage.checks.check_calls_complete()
    roll = rng.random()
    if roll < 0.25:
        stage.checks.check_stable_leader(stage.healthy, partial(stage.redeliver_stale_requests, rng))
    elif roll < 0.4:
        stage.checks.check_quiescence(stage.healthy)
    elif roll < 0.55 and leader is not None:
        change_members(stage, leader, rng)
        stage.sleep(REQUEST_SECONDS)
    if former.is_frozen:
        request_noop_change(stage, former, rng)
    request_reads(stage, former)


def grown_apart(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Give one follower the latest entries and the other servers the latest term.

    That follower is taken down, and returns when as many other servers as possible are down, so that no
    election can succeed without it.
    """
    cluster, others = stage.cluster, [voter for voter in stage.voters() if voter is not leader]
    if len(others) < 2:
        return
    absent = rng.choice(others)
    stage.hold_entries(except_to=absent)
    stage.isolate_from(leader, [voter for voter in others if voter is not absent], allow_responses=True)
    stage.command(leader, 3)
    stage.sleep(0.01)
    stage.take_down(absent, rng.choice(TOTAL_OUTAGES))
    stage.release()
    stage.hold_entries()
    for _ in range(rng.randint(1, 3)):
        term = cluster.checker.last_term
        cluster.crash(leader)
        cluster.revive(leader)
        stage.wait(lambda: cluster.checker.last_term > term, _LEADER_WAIT * cluster.config.election_timeout)  # noqa: B023
    others.remove(absent)
    for server in [leader, *rng.sample(others, len(others) // 2 - 1 if len(others) > 2 else 0)]:
        stage.take_down(server, rng.choice(_OUTAGES))
    stage.release()
    stage.bring_back(absent)
    _continue_without(stage, leader, rng)


def absence(stage: Stage, leader: SimServer, rng: Random) -> None:
    """Take a follower down while the cluster makes progress and possibly compacts the entries that it missed."""
    absent = rng.choice(stage.followers(leader) or [leader])
    if rng.random() < 0.3:
        stage.command(leader, 3)
        stage.sleep(0.001)
    absent.fsm_delay = rng.choice([0.0, 0.01])
    stage.take_down(absent, rng.choice(_OUTAGES))
    rng.choice([submit, submit, transfer_leadership])(stage, leader, rng)
    stage.sleep(REQUEST_SECONDS)
    _continue_without(stage, absent, rng)
    if rng.random() < 0.6:
        for server in stage.healthy():
            request_snapshot(stage, server)
        stage.sleep(2 * REQUEST_SECONDS)
    roll = rng.random()
    if roll < 0.25:
        _return_to_unreadable_snapshots(stage, absent)
    elif roll < 0.65:
        stage.bring_back(absent)
        stage.interrupt_repeatedly(absent, rng)


def _return_to_unreadable_snapshots(stage: Stage, absent: SimServer) -> None:
    """Bring ``absent`` back while all snapshots are unreadable, so that the leader must take a new one to send.

    The snapshots are repaired before any server restarts from them.
    """
    stage.checks.check_calls_complete()
    disks = [server.disk for server in stage.healthy()]
    stage.bring_back(absent)
    for disk in disks:
        disk.snapshots = [replace(stored, is_damaged=True) for stored in disk.snapshots]
    stage.checks.check_quiescence(stage.healthy)
    for disk in disks:
        disk.snapshots = [replace(stored, is_damaged=False) for stored in disk.snapshots]


SCRIPTS: dict[Script, int] = {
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
    empty_disk: 6,
    overtaking: 4,
}
"""The relative frequency of each script."""

BOOTSTRAP_SCRIPTS = [bootstrap, arrival]
"""Scripts that require a brand-new cluster."""


def run_random_script(stage: Stage, rng: Random, script: Script | None = None) -> None:
    """Run ``script`` or a random one once there is a leader. A new cluster may get a bootstrap script first."""
    cluster = stage.cluster
    is_new = all(cluster.checker.seen(id).hard_state.term <= 1 for id in cluster.servers)
    if is_new and len(cluster.strikes) <= 1 and rng.random() < 0.5:
        initial = rng.choice(BOOTSTRAP_SCRIPTS)
        cluster.scheduler.record("episode", initial.__name__)
        initial(stage, rng)
        if script is None:
            return
        stage.bring_all_back()
        stage.checks.check_all_caught_up(cluster.servers.values())
        if initial is bootstrap:  # A voter without any entry is as good as lost once the first leader fails.
            stage.checks.check_quiescence(stage.healthy)
    script = script or rng.choices(list(SCRIPTS), list(SCRIPTS.values()))[0]
    leader = stage.checks.check_leader(stage.healthy)
    if leader is not None:
        cluster.scheduler.record("episode", script.__name__.replace("_", " "), leader.id)
        stage.sleep(rng.random() * REQUEST_SECONDS)  # let the clients run
        if leader.is_serving:
            script(stage, leader, rng)
