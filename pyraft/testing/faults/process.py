"""Faults of server processes (crashes, shutdowns, pauses, starved threads), clocks and state machines."""

import errno
import random
import zlib
from functools import partial
from math import inf

from ..sim_kv import CommandRefused
from .base import Fault, _RunFlag, any_server
lazy from ..cluster import SimCluster, SimServer


class Crash(Fault):
    """A server's process is killed or its machine loses power. The server is restarted later."""

    name = "crash"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.crash(any_server(cluster, rng), power_loss=rng.random() < 0.5)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.revive_all()


class CrashAll(Crash):
    """All servers lose power at the same time."""

    name = "crash of all"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            cluster.crash(server, power_loss=True)


class RestartStorm(Crash):
    """One server crashes repeatedly, during startup or shortly after it."""

    name = "restart storm"

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._storm = _RunFlag()

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        self._storm = storm = _RunFlag()
        server = any_server(cluster, rng)
        cluster.scheduler.spawn("fault-storm", partial(self._crash_repeatedly, cluster, rng, storm, server))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        self._storm.on = False
        super().relent(cluster, rng)

    def _crash_repeatedly(
        self, cluster: SimCluster, rng: random.Random, storm: _RunFlag, server: SimServer
    ) -> None:
        mean = rng.choice([0.005, 0.05, 0.5])
        while storm.on:
            cluster.crash(server, power_loss=rng.random() < 0.5)
            cluster.scheduler.sleep(rng.expovariate(1.0) * mean)
            if storm.on:
                cluster.revive(server)
            cluster.scheduler.sleep(rng.expovariate(1.0) * mean)


class SlowRestart(Crash):
    """A server crashes and restarts while its disk commits are slow."""

    name = "slow restart"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        server = any_server(cluster, rng)
        cluster.slow_disk(server, rng.choice([0.05, 0.4, 3.0]), lasting=rng.choice([0.5, 2.0, 6.0]))
        cluster.crash(server, power_loss=rng.random() < 0.5)
        cluster.revive(server)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            cluster.slow_disk(server, 0.0)
        super().relent(cluster, rng)


class Stop(Crash):
    """A server is shut down gracefully while it is busy, and is restarted later."""

    name = "stop"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        server = any_server(cluster, rng)
        delay, server.fsm_delay = server.fsm_delay, rng.choice([server.fsm_delay, 0.02, 0.2])
        cluster.scheduler.sleep(rng.random() * 0.3)  # let a backlog build up for the shutdown to abandon
        can_stop = not server.is_frozen and not cluster.scheduler.is_holding
        if server.is_serving and can_stop and cluster._faults_active:  # the final checks may have begun
            cluster.stop(server)
        if server.fsm_delay:  # zero means that the delay was cleared in the meantime
            server.fsm_delay = delay


class Freeze(Fault):
    """A server's process is paused and later resumes where it stopped."""

    name = "freeze"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        server = any_server(cluster, rng)
        if server.is_up:
            cluster.freeze(server)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            cluster.thaw(server)


class FreezeAll(Freeze):
    """All servers are paused at the same time, as if their shared host had been suspended."""

    name = "freeze of all"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            if server.is_up:
                cluster.freeze(server)


class StarveThreads(Fault):
    """One kind of thread is not scheduled for a while, on one server or on all of them."""

    name = "starve threads"
    _KINDS = ("-main", "-fsm", "-notify", "-repl-", "-beat-", "-vote-", "net-", "user-")

    def trouble(self, rng: random.Random) -> float:
        return rng.expovariate(1.0) * rng.choice([0.01, 0.2, 1.5])

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        kind = rng.choice(self._KINDS)
        server = rng.choice([None, *cluster.servers])

        def matches(task: object) -> bool:
            name = getattr(task, "name", "")
            return kind in name and (server is None or server in name)

        cluster.scheduler.record("starve", kind, server)
        cluster.scheduler.hold(self, matches)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.scheduler.unhold(self)


MAX_DRIFT = 0.1
"""The largest deviation of a clock's rate that lease reads allow for."""


class BadClocks(Fault):
    """Clocks run too fast or too slow, and wall clocks jump."""

    name = "bad clocks"

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            server.clock.drift(1.0 + rng.uniform(-0.02, 0.02))

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        clock = rng.choice(list(cluster.servers.values())).clock
        clock.drift(1.0 + MAX_DRIFT * rng.choice([-1.0, 1.0, rng.uniform(-1.0, 1.0)]))
        clock.wall_offset += rng.uniform(-3600, 3600)
        # Lease reads assume that the monotonic clock does not jump.
        if rng.random() < 0.3 and not cluster.config.lease_reads:
            clock.leap(rng.choice([0.1, 1.0, 10.0]))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            server.clock.drift(1.0)


class HeldAfterClockRead(Fault):
    """A thread is delayed between reading a clock and using the value."""

    name = "held after clock read"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        probability, mean = rng.choice([0.001, 0.01, 0.05]), rng.choice([0.01, 0.1, 1.0, 3.0])
        victims = [any_server(cluster, rng)] if rng.random() < 0.7 else list(cluster.servers.values())

        def draw() -> float:
            return rng.expovariate(1.0) * mean if rng.random() < probability else 0.0

        for server in victims:
            server.clock.held_after_read = draw

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            server.clock.held_after_read = None


class SlowCallers(Fault):
    """Leaders delay a batch to wait for callers that are slow to submit commands or never submit any."""

    name = "slow callers"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        delay_probability, never_probability = rng.choice([0.3, 0.9, 1.0]), rng.choice([0.0, 0.1, 1.0])
        mean = rng.choice([0.0, 0.001, 0.02, 0.2])

        def draw() -> float | None:
            if rng.random() >= delay_probability:
                return None
            return inf if rng.random() < never_probability else rng.expovariate(1.0) * mean

        cluster.scheduler.draw_caller_delay = draw

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.scheduler.draw_caller_delay = None


class SlowFsm(Fault):
    """A server's state machine is slow to apply each command."""

    name = "slow FSM"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        any_server(cluster, rng).fsm_delay = rng.choice([0.001, 0.05, 1.0])

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            server.fsm_delay = 0.0


class FailingFsm(Fault):
    """A server's state machine fails because its disk is full, which shuts the server down."""

    name = "failing FSM"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        any_server(cluster, rng).fsm_error = OSError(errno.ENOSPC, "no space left on device")

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            server.fsm_error = None
        cluster.revive_all()


class RaisingFsm(Fault):
    """The state machines raise an exception for some commands, before or after changing their state.

    The command's bytes determine whether it raises, so all servers behave the same, including on replay. The
    exception becomes the command's result, and the servers keep running. The fault is active for the entire
    run.
    """

    name = "raising FSM"

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        salt, one_in = rng.randrange(1 << 32), rng.choice([5, 20])

        def rejection(command: bytes) -> CommandRefused | None:
            checksum = zlib.crc32(command, salt)
            if checksum % one_in:
                return None
            return CommandRefused(command, has_applied=checksum // one_in % 2 == 1)

        cluster.refusal = rejection

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        pass

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        pass
