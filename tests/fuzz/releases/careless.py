"""A simulated cluster in which an operator deploys one careless release, and its callers."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from pyraft.errors import ConfigError, OutcomeUnknownError, RaftError
from pyraft.futures import RaftFuture
from pyraft.raft import Raft
from pyraft.server.gateway.gateway import Gateway
from pyraft.store import Sessions
from pyraft.store.domain.calls import typed_version
from pyraft.store.domain.machine import holder_of
from pyraft.store.versions import MAX_VERSION
from pyraft.testing.liveness.final import FinalChecks
from pyraft.testing.sim.server import SimServer
from pyraft.testing.sim.violation import Violation

from ..service.actors import Actor
from ..service.cluster import ServiceCluster
from .edits import MIGRATED, Code, build, draw_call
from .oracle import Order, Reading, Release, find_difference

# Virtual seconds.
_TIMEOUT = 2.0
_PAUSE = 0.15  # Long enough for a few calls.
_SLOW_APPLY = 0.02  # For each entry, so that an election can end before a replay does.


class _Caller(Actor):
    role = "caller"
    _cluster: CarelessCluster

    def operate(self, rng: Random) -> None:
        cluster = self._cluster
        if rng.random() < 0.6:
            cluster.call_on(rng.choice(list(cluster.servers.values())), rng)
        else:
            order = cluster.new_order(rng, rng.choice(cluster.published), "session")
            self._finish([(order, self.client.apply(order.command))])


class CarelessCluster(ServiceCluster):
    """A cluster that runs the original shop until ``check`` deploys the seed's release.

    Attributes:
        published: The releases that callers may have.
    """

    _has_mixed_code = True
    _roles = (_Caller,)

    def __init__(self, servers: int, seed: int, **options: Any) -> None:
        """Start a cluster. See ``SimCluster`` for the options."""
        if options.get("faults"):
            raise ConfigError("a short seed of the releases workload has its own faults; use a long seed")
        self._release = Release.draw(seed)
        self._rng = Random(f"{seed}/operator")
        self.published = [self._release.old]
        self._installed: dict[str, Code] = {}  # For the servers that the operator has restarted.
        self._orders: list[Order] = []
        self._readings: list[Reading] = []
        self._has_changed_replay = False
        self._interrupted: set[str] = set()  # The servers that have crashed while they caught up.
        super().__init__(servers, seed, **options)
        self.clients_wait = True
        setattr(self.checker, "started", self._check_start)  # noqa: B010
        setattr(self.checker, "logged_error", partial(self._check_error, self.checker.logged_error))  # noqa: B010
        self.checker.expects_divergence = self._release.changes_results

    def _code(self, server: SimServer) -> Code:
        return self._installed.get(server.id, self._release.old)

    def _new_fsm(self, server: SimServer) -> Sessions:
        return Sessions(build(self._code(server))[0]())

    def written_anew(self, state: bytes) -> bytes:
        return b""  # No class can load the snapshots of every release, so reads compare the states.

    def _start(self, server: SimServer) -> None:
        self._is_upgraded = False  # An upgraded cluster has no manifest during its first hour.
        super()._start(server)
        while server.is_serving and self.resolve(server.id) is None:
            self.scheduler.sleep(0.0001)
        if server.is_serving and (versions := self._gateway(server).versions):
            versions.holds_migrations = self._release.is_held

    def _gateway(self, server: SimServer) -> Gateway:
        app = self._frontends[server.id].app
        assert app is not None
        return app.gateway

    # -- calls and reads ---------------------------------------------------------------------------

    def _spawn(self, server: SimServer, work: Callable[[], object]) -> None:
        def run() -> None:
            with suppress(RaftError):
                work()

        if server.is_serving and self.resolve(server.id):
            self.askers.append(self.scheduler.spawn(f"user-{server.id}", run, server.group))

    def new_order(self, rng: Random, code: Code, route: str) -> Order:
        """Draw and record a call."""
        id = len(self._orders) + 1
        data, uses, price = draw_call(rng, code, id)
        order = Order("", data, self.now, id=id, code=code, uses=uses, price=price, route=route)
        order.is_ahead = code is self._release.new and not self._installed
        order.error = OutcomeUnknownError("the caller has crashed")
        self._orders.append(order)
        self.records.writes.append(order)
        return order

    def call_on(self, server: SimServer, rng: Random) -> None:
        """Start a call without a session, through the gateway of ``server`` or its ``Raft.apply``."""
        route = rng.choice(["sessionless", "direct"])
        self._spawn(
            server, partial(self._call, server, self.new_order(rng, rng.choice(self.published), route))
        )

    def _call(self, server: SimServer, order: Order) -> None:
        is_direct = order.route == "direct"
        apply = partial(server.raft.apply, forward=True) if is_direct else self._gateway(server).apply
        future: RaftFuture[Any] = apply(order.command, _TIMEOUT)
        error = future.exception()
        order.result, order.error, order.returned = None if error else future.result(), error, self.now

    def _read(self, server: SimServer) -> None:
        raft, shop, start = server.raft, server.fsm.fsm, (server.id, self._code(server), self.now)
        rows, status = raft.read(lambda: (holder_of(shop).rows(), raft.status()), _TIMEOUT).result()
        self._has_changed_replay |= status.changed_replay is not None
        self._readings.append(Reading(*start, rows, any(type(shop).__name__ in p for p in status.problems)))

    # -- the operator ------------------------------------------------------------------------------

    def _run_final_checks(self, checks: FinalChecks, liveness: float) -> None:
        release, servers = self._release, self._rng.sample(list(self.servers.values()), len(self.servers))
        self.run_until(lambda: all(server.fsm.cluster_version == MAX_VERSION for server in servers))
        self.clients_wait = False
        self.run_until(
            lambda: sum(order.error is None and order.route != "direct" for order in self._orders) > 1
        )
        self.scheduler.record("release", release.edit)
        is_complete = self._deploy(servers)
        if release.is_correct and not is_complete:
            raise Violation("fit", f"a server reported a correct release, which was to {release.edit}")
        if release.is_held and self._has_migration():
            raise Violation("held", "the migration ran although the servers hold it")
        if is_complete and release.is_rolled_back:
            self._roll_out(servers, release.old)
        elif release.is_correct:
            self._activate(liveness)
        if not release.ignores_reports and not release.changes_results:
            self._repair()
        self._stop_actors(liveness)
        # The finalizer of an open client would keep the whole cluster in memory.
        self._on_clients("a client did not close", liveness, Actor.close)
        self._inspect()
        self.check_history()

    def _deploy(self, servers: list[SimServer]) -> bool:
        """Deploy the new code, and return whether that has reached every server."""
        release = self._release
        absent = servers[-1:] if release.has_absentee and len(servers) > 2 else []
        for server in absent:
            self._take_down(server)
            self.leader()
            self.run(_PAUSE)
        if release.is_quiet:
            self.clients_wait = True
            self.run(_PAUSE)
        self.published.append(release.new)
        is_complete = self._roll_out(servers, release.new)
        self.clients_wait = False
        for server in absent:
            if not server.is_up:
                self._bring_up(server, release.old)
        return is_complete

    def _roll_out(self, servers: list[SimServer], code: Code) -> bool:
        for server in servers:
            self._take_down(server)
            self._bring_up(server, code)
            if not self._inspect() and (not self._release.ignores_reports or self._is_diverged()):
                return False
        return True

    def _take_down(self, server: SimServer) -> None:
        if server.is_serving and self._rng.random() >= self._release.crash_rate and not self.is_on_disk:
            self._spawn(server, lambda: server.raft.snapshot().result())  # As ``Server.stop`` does.
            self.askers[-1].join()
        self.crash(server)

    def _bring_up(self, server: SimServer, code: Code) -> None:
        """Start a server, which is used at once and may crash during its replay."""
        self._installed[server.id] = code
        self.scheduler.record("deploy", server.id, "new" if code is self._release.new else "old")
        server.fsm_delay = self._rng.choice([0, _SLOW_APPLY])
        self._start(server)
        if self._rng.random() < self._release.crash_rate / 3:
            self.run(self._rng.random() * _PAUSE)
            self.crash(server)
            self._interrupted.add(server.id)
            self._start(server)
        self._spawn(server, partial(self._read, server))
        for _ in range(0 if self.clients_wait else 2):
            self.call_on(server, self._rng)
        if (leader := self.current_leader()) and self._rng.random() < 0.4:
            self._spawn(leader, lambda: leader.raft.leadership_transfer(server.id).result())

    def _activate(self, timeout: float) -> None:
        """Migrate during an election, and check that all calls of the new release work after a full restart."""
        new, leader = self._release.new, self.leader()
        if new.previous:
            for server in self.servers.values():
                server.fsm_delay = 5 * _SLOW_APPLY
            self._spawn(leader, lambda: self._gateway(leader).migrate(_TIMEOUT).result())
            with suppress(TimeoutError):
                self.run_until(self._has_migration, self._rng.random() * _TIMEOUT)
        for server in self._rng.choice([[leader], list(self.servers.values())]):
            self.crash(server)
            self._bring_up(server, new)
        self._inspect()
        unused = new.features

        def use_all(actor: Actor) -> None:
            while unused and actor is self.actors[0]:
                order = self.new_order(self._rng, new, "session")
                actor._finish([(order, actor.client.apply(order.command))])
                unused.difference_update(() if order.error else order.uses)
                actor.runtime.sleep(_PAUSE if order.error else 0)

        def is_migrated() -> bool:
            leader = self.leader()
            self._spawn(leader, lambda: self._gateway(leader).migrate(_TIMEOUT).result())
            self._spawn(leader, partial(self._read, leader))
            return MIGRATED in self._readings[-1].rows

        if new.previous:
            self._expect("the state was not migrated", timeout, is_migrated)
        self._on_clients("a call of the new release did not work", timeout, use_all)

    def _repair(self) -> None:
        """Check that a quorum has survived, and that the other release runs on each server that has not."""
        release, stopped = self._release, [s for s in self.servers.values() if not s.is_serving]
        if 2 * len(stopped) >= len(self.servers) > 2:
            raise Violation("stopped", "no quorum remains, although the rollout ended at the first report")
        for server in stopped:
            self.crash(server)
            self._bring_up(server, release.new if self._code(server) is release.old else release.old)

    def revive_all(self) -> None:
        """Do nothing, because only other code can revive a server that its release has stopped."""

    # -- checks ------------------------------------------------------------------------------------

    def _inspect(self) -> bool:
        """Read on every server that is up, and return whether they all run and report no problem."""
        self.run(_PAUSE)
        servers = [server for server in self.servers.values() if server.is_up]
        for server in servers:
            server.fsm_delay = 0
        self._await_calls()  # A call that was admitted before a restart may still activate something.
        count = len(self._readings)
        for server in servers:
            self._spawn(server, partial(self._read, server))
        self._await_calls()
        for server in servers:
            self._check_stop(server)
        self.check_history()
        healthy = sum(not reading.has_problems for reading in self._readings[count:])
        return healthy == len(servers) and not self._is_diverged()

    def _await_calls(self) -> None:
        tasks = list(self.askers)
        self.run_until(lambda: all(task.ended for task in tasks))

    def _is_diverged(self) -> bool:
        return self._has_changed_replay or bool(self.checker._divergences)

    def _has_migration(self) -> bool:
        return any(typed_version(log.data) > 1 for log in self.checker.committed)

    def crash(self, server: SimServer | str, power_loss: bool = False) -> None:
        """Check that the server has not stopped without a reason, and then kill it."""
        self._check_stop(self._server(server))
        super().crash(server, power_loss)

    def _may_stop(self, server: SimServer) -> bool:
        release = self._release
        if self._code(server) is release.new:
            return release.loses_something
        # The cluster may leave old code behind only while its server is down or runs the new code.
        logged = [order for order in self._orders if order.command in self.checker.observed.command_indexes]
        is_behind = self._has_migration() or any(order.uses - release.old.features for order in logged)
        # Once every server has replayed the log into a renamed attribute, their snapshots have the new name.
        is_behind |= (
            release.ignores_reports and not release.old.is_sqlite and "orders" not in release.new.stored
        )
        return is_behind and server.id in self._installed

    def _check_stop(self, server: SimServer) -> None:
        failure = server.boot_error or (server.raft and server.raft.failure)
        if failure and not self._may_stop(server) and not self._is_diverged():
            raise Violation("stopped", f"{server.id} stopped although its code fits the state: {failure}")

    def _check_error(self, check: Callable[..., None], text: str, *args: Any, **kwargs: Any) -> None:
        if not (self._release.loses_something and "have replaced the attribute" in text):
            check(text, *args, **kwargs)

    def _check_start(self, server: SimServer, raft: Raft) -> None:
        if not self._may_stop(server):  # Code that cannot load the newest snapshot tries an older one.
            self.checker.shutdowns.check_started(server, raft)

    def check_history(self) -> None:
        for order in self._orders:
            self._release.check_outcome(order)
        for reading in self._readings:
            self._release.check_fit(reading, self._orders)
            if difference := find_difference(reading, self._orders):
                if reading.server in self._interrupted and not self._is_diverged():
                    # It has forgotten to verify its state, which leaves a ``Server``'s periodic verification.
                    self.leader().raft.verify_state(_TIMEOUT).exception()
                try:
                    self.run_until(self._is_diverged, _TIMEOUT)
                except TimeoutError:
                    raise Violation("acknowledged", f"{difference}, and no server reported that") from None
