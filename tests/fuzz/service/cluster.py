"""A simulated cluster that serves the key-value store to real clients."""

from collections.abc import Callable, Container, Sequence
from functools import partial
from itertools import count
from random import Random
from typing import Any

from pyraft.client.http.transport import Endpoint, HttpRequest, HttpResponse
from pyraft.config import Config
from pyraft.errors import ConfigError, TransportError
from pyraft.log import Log
from pyraft.store import Store
from pyraft.testing.cluster import Fault, SimCluster
from pyraft.testing.liveness.final import FinalChecks
from pyraft.testing.sim.determinism import collection_paused
from pyraft.testing.sim.server import SimServer
from pyraft.testing.sim.violation import Violation

from ..liveness.lasting import LastingFaultCheck
from .actors import EXPECTED_ERRORS, ROLES, Actor, Registrant, Watcher, as_keys
from .checkers import CHECKS, Evidence
from .frontend import CLIENT_PORT, Frontend, new_state_machine
from .history import JOBS, LOCKS, PREFIX, QUEUE, History
from .limits import lift_limits
from .link import Link, SimHttpTransport
from .restored_state import check_restored_states
from .timeline import ClockLog, Timeline, queue_items

# Virtual seconds. Several keys must be written within one TTL.
_EXPIRING_TTL = 0.7
_EXPIRING_INTERVAL = 0.15
_REQUEST_TIMEOUT = 10.0  # Virtual seconds.


class ServiceCluster(SimCluster):
    """A cluster whose servers run ``Sessions(Store())`` behind the gateway and the HTTP application.

    Attributes:
        actors: The applications started by ``client``, oldest first.
        records: The requests and results of those applications.
        beside: The name of the state machine in ``BESIDE`` that the store runs beside, or "" for none.
    """

    _has_builtin_fsm = True
    _roles: Sequence[type[Actor]] = ROLES

    def __init__(
        self,
        servers: int = 3,
        seed: int = 7,
        config: Config | None = None,
        faults: Sequence[Fault] | None = None,
        beside: str = "",
        **options: Any,
    ) -> None:
        """Start a cluster. The arguments are those of ``SimCluster``, with ``beside`` instead of ``fsm``."""
        self.beside = beside
        # A new cluster leaves the lower versions at once, so most runs treat the cluster as an upgraded one.
        self._is_upgraded = Random(f"{seed}/upgraded").random() < 0.75
        self._tasks: list[Any] = []
        self.actors: list[Actor] = []
        self.records = History()
        self._frontends: dict[str, Frontend] = {}
        make_fsm = partial(new_state_machine, self, seed, beside)
        super().__init__(servers, seed, make_fsm, config, faults, **options)
        self._clocks = ClockLog(self)

    def client(
        self,
        rate: float = 4.0,
        keys: int = 3,
        burst: int = 1,
        left_out: Container[int] = (),
        draw_command: Callable[[Random], bytes | Log] | None = None,
        haste: float = 0.0,
    ) -> None:
        """Start the next application in ``ROLES``. See ``Actor`` for the arguments."""
        if draw_command is not None:
            raise ConfigError("the service workload draws its own commands; omit draw_command")
        role, number = self._roles[len(self.actors) % len(self._roles)], len(self.actors) + 1
        if self.beside or self._is_short:
            left_out = _Skipped(self, left_out)
        actor = role(self, self.records, self.resolve, number, rate, keys, burst, left_out, haste)
        self.actors.append(actor)
        self._tasks.append(actor.task)
        if self.beside and number % 2:
            self._tasks.append(self.scheduler.spawn(actor.name, actor.use_state_machine, actor.runtime.group))

    def resolve(self, host: str) -> Frontend | None:
        """Return the frontend that listens on ``host``, if there is one.

        Once the faults have ended, the name of a removed server leads to a member, because a client may know
        no other name.
        """
        members = self.checker.members
        if not self._faults_active and members.find(host) is None:
            host = members.servers[0].id
        frontend = self._frontends.get(host)
        return None if frontend is None or frontend.group.dead or frontend.app is None else frontend

    def request(self, server: SimServer, request: HttpRequest) -> HttpResponse | None:
        """Send one request to ``server`` over a healthy link, and return the response if there is one."""
        transport = SimHttpTransport(self.world, Link(), self.resolve)
        try:
            return transport.request(Endpoint(server.id, CLIENT_PORT), request, _REQUEST_TIMEOUT)
        except TransportError:
            return None

    def _start(self, server: SimServer) -> None:
        super()._start(server)
        current = self._frontends.get(server.id)
        is_new = current is None or current.group is not server.group
        # A server with a foreign log belongs to another cluster, which has other clients.
        is_foreign = self.checker.foreign_logs.is_foreign(server.id)
        if is_new and server.is_up and server.raft is not None and not is_foreign:
            if self._is_upgraded:
                server.raft._node.context.founding.is_founder = False
            self._frontends[server.id] = Frontend(self.scheduler, server)

    # -- final checks ------------------------------------------------------------------------------

    def _run_final_checks(self, checks: FinalChecks, liveness: float) -> None:
        with collection_paused():  # The client's finalizers would change the run, even between steps.
            self.stop_faults()
            checks.check_liveness(liveness)
            self._check_service(checks, liveness)

    def _check_service(self, checks: FinalChecks, liveness: float) -> None:
        self._expect("the store was not enabled", liveness, self.is_store_enabled)
        self._stop_actors(liveness)
        if self._is_short:
            checks.check_equal_states(liveness)
            return
        self._check_recovery(liveness)
        self.check_history()
        checks.check_equal_states(liveness)
        check_restored_states(self, bool(self.beside))
        self._check_expiry_under_load(liveness)
        if self.scheduler.lines is None:  # Line preemption is too slow for a minute of heartbeats.
            self._check_keys_expire(liveness)  # A burst of expiries would overload a slow state machine.
            LastingFaultCheck(self, self.request).check_drawn(liveness)

    def _stop_actors(self, timeout: float) -> None:
        """Stop the applications, and check their results so far."""
        for actor in self.actors:
            actor.stop()
        self._expect("a client's call did not return", timeout, self._are_actors_done)
        self.check_history()

    def is_store_enabled(self) -> bool:
        """Return whether the store accepts commands, which it does from the start unless it runs beside a state."""
        return not self.beside or any(
            server.fsm is not None and server.fsm.is_store_enabled and id in self._frontends
            for id, server in self.servers.items()
        )

    def _are_actors_done(self) -> bool:
        return all(task.ended for task in self._tasks)

    def check_history(self) -> None:
        """Check the clients' results against the committed log. The clients must have stopped.

        Raises:
            Violation: If the service broke a guarantee.
        """
        evidence = Evidence(self.records, Timeline(self, bool(self.beside)), self._clocks)
        for check in CHECKS:
            check(evidence)

    def _check_recovery(self, timeout: float) -> None:
        """Check that the healthy cluster serves every client, and frees whatever the clients leave behind."""
        # Check these first, while the clients are idle.
        registrants = [actor for actor in self.actors if isinstance(actor, Registrant)]
        self._expect_of_store(
            "the expiry callback did not register an ephemeral key again",
            timeout,
            lambda store: all(actor.is_registered(store) for actor in registrants),
        )
        self._expect_of_store(
            "a mapping did not converge",
            timeout,
            lambda store: all(actor.has_converged(store) for actor in registrants),
        )
        self._on_clients("a client cannot write", timeout, _write_marker)
        watchers = [actor for actor in self.actors if isinstance(actor, Watcher)]
        self._expect_of_store(
            "a watch did not converge",
            timeout,
            lambda store: all(w.has_converged(as_keys(store.page(PREFIX).entries)) for w in watchers),
        )
        self._expect_of_store(
            "a lock or a queue item is still held although no client uses it",
            timeout,
            lambda store: not any(store.holders(name) for name in (*LOCKS, QUEUE, JOBS)),
        )
        self._expect_of_store(
            "a delay did not end", timeout, lambda store: not store.queue_size(JOBS).delayed
        )
        self._on_clients("the queue does not deliver its items", timeout, self._drain_queue)
        self._on_clients("a client did not close", timeout, lambda actor: actor.close())
        self._check_keys_expire(timeout)

    def _check_keys_expire(self, timeout: float) -> None:
        self._expect_of_store(
            "an ephemeral key or a key with a TTL did not expire",
            timeout,
            lambda store: not any(session for *_, session in store._table.cells.rows()),
        )

    def _check_expiry_under_load(self, timeout: float) -> None:
        """Check that a key expires while other sessions keep opening and ending.

        Every key with a TTL has a session of its own, so a stream of such keys provides the load.
        """
        if not self.actors:
            return
        actor = self.actors[0]
        written: list[str] = []

        def write_until_first_key_expires() -> None:
            for number in count():
                key = f"expiring/{number}"
                if actor.put_without_client(key, _EXPIRING_TTL):
                    written.append(key)
                if written and self._holds_of_store(lambda store: store.get(written[0]) is None):
                    return
                actor.runtime.sleep(_EXPIRING_INTERVAL)

        task = self.scheduler.spawn(actor.name, write_until_first_key_expires, actor.runtime.group)
        self._expect("a key did not expire while other keys were written", timeout, lambda: task.ended)

    def _drain_queue(self, actor: Actor) -> None:
        while actor is self.actors[0] and not self._holds_of_store(lambda store: not queue_items(store)):
            actor.process_item(1.0, 0.0, is_failing=False)

    def _on_clients(self, failure: str, timeout: float, work: Callable[[Actor], object]) -> None:
        """Run ``work`` in each application's process, and repeat it until it succeeds."""

        def persist(actor: Actor) -> None:
            while True:
                try:
                    work(actor)
                    return
                except EXPECTED_ERRORS:
                    actor.runtime.sleep(0.1)

        tasks = [
            self.scheduler.spawn(actor.name, partial(persist, actor), actor.runtime.group)
            for actor in self.actors
        ]
        self._expect(failure, timeout, lambda: all(task.ended for task in tasks))

    def _holds_of_store(self, condition: Callable[[Store], bool]) -> bool:
        leader = self.current_leader()
        return leader is not None and condition(leader.fsm.store)

    def _expect_of_store(self, failure: str, timeout: float, condition: Callable[[Store], bool]) -> None:
        self._expect(failure, timeout, lambda: self._holds_of_store(condition))

    def _expect(self, failure: str, timeout: float, condition: Callable[[], bool]) -> None:
        deadline = self.now + timeout
        while not condition():
            if self.now >= deadline:
                raise Violation("recovery", f"{failure} within {timeout:g} s after the faults ended")
            self.revive_all()  # A server may still stop when it reads a record that was corrupted earlier.
            lift_limits(self)
            self.run(0.05)

    def _client_progress(self) -> tuple[int, list[int]]:
        return len(self.records), [actor.last_started for actor in self.actors]

    def _stop_threads(self) -> None:
        for actor in self.actors:
            self.scheduler.kill(actor.runtime.group)
        super()._stop_threads()


class _Skipped(Container[int]):
    """The operations to skip: ``left_out``, and all until the store is enabled or while a short run is idle."""

    def __init__(self, cluster: ServiceCluster, left_out: Container[int]) -> None:
        self._cluster = cluster
        self._left_out = left_out

    def __contains__(self, number: object) -> bool:
        is_idle = self._cluster._is_short and self._cluster.clients_wait
        return number in self._left_out or is_idle or not self._cluster.is_store_enabled()


def _write_marker(actor: Actor) -> None:
    actor.client.delete("marker").result()
