"""A simulated cluster in which a minority gets a wrong state, or all servers get a harmless release."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from random import Random
from typing import Any

from pyraft.core.apply.record.refusal import Refusal
from pyraft.errors import RaftError
from pyraft.raft import RaftInternals
from pyraft.store import Sessions
from pyraft.testing.faults.base import any_server
from pyraft.testing.liveness.final import FinalChecks
from pyraft.testing.sim.server import SimServer

from ..service.actors import Actor
from ..service.cluster import ServiceCluster
from .application import FORMS, Process, encode_insert, new_table, wrong_rows

EVENTS = ("damage", "careless", "reworded", "rehashed")
"""What happens to the servers. The last three are releases, of which the last two leave the state as it is."""

_TIMEOUT = 2.0  # virtual seconds


class _Caller(Actor):
    role = "caller"
    _cluster: DivergenceCluster

    def operate(self, rng: Random) -> None:
        cluster = self._cluster
        if rng.random() < 0.3:
            self.insert()
        else:
            way = rng.choice(["read", "read", "stale read", "command"])
            cluster.call_on(rng.choice(list(cluster.servers.values())), way)

    def insert(self) -> None:
        """Insert a row through the client, which may use any server."""
        id, command = self._cluster.new_row()
        pending = self._submit(command, partial(self.client.apply, command))
        self._finish([pending])
        if pending[0].error is not None:
            raise pending[0].error
        self._cluster.acknowledged.add(id)


class DivergenceCluster(ServiceCluster):
    """A cluster of tables behind the gateway. Consecutive seeds cover each of the ``EVENTS`` with each form of table.

    Attributes:
        form: The kind of state machine.
        event: The item of ``EVENTS`` that this seed has.
        acknowledged: The IDs of the rows whose insertion has succeeded.
        refusals: The number of calls that were made on a server while it refused them.
    """

    _has_mixed_code = True
    _roles = (_Caller,)

    def __init__(self, servers: int, seed: int, seconds: float, **options: Any) -> None:
        """Start a cluster, and an event that takes about ``seconds``. See ``SimCluster`` for the options."""
        self._rng = rng = Random(f"{seed}/divergence")
        self.form, self.event = FORMS[seed % len(FORMS)], EVENTS[seed % len(EVENTS)]
        if self.event == "rehashed" and self.form != "with a digest":
            self.event = "damage"
        # Without a digest, only the outcomes can show that a state is wrong.
        self._returns_total = self.form == "without a digest" or rng.random() < 0.5
        self.acknowledged: set[int] = set()
        self.refusals = self._last_id = 0
        self._releases: dict[str, str] = {}
        self._processes: dict[str, Process] = {}
        self._convicted_of: dict[str, set[int]] = {}  # The wrong rows with which a server has refused.
        self._has_spread = False  # Whether a leader has sent a wrong state before anybody knew of it.
        super().__init__(servers, seed, **options)
        self.checker.expects_divergence = True
        self._operator = self.scheduler.spawn("operator", partial(self._cause_event, seconds))

    def _new_fsm(self, server: SimServer) -> Sessions:
        process = Process(self._releases.get(server.id, "original"), self._returns_total)
        self._processes[server.id] = process
        return Sessions(new_table(self.form, process))

    def written_anew(self, state: bytes) -> bytes:
        return b""  # The snapshots differ on purpose, so reads compare the states.

    def _start(self, server: SimServer) -> None:
        self._is_upgraded = False  # A SqliteFSM holds its calls back in an old cluster.
        super()._start(server)
        if server.raft is not None:
            transport: Any = server.raft._transport
            transport.install_snapshot = partial(self._send_snapshot, server, transport.install_snapshot)

    def crash(self, server: SimServer | str, power_loss: bool = False) -> None:
        """Kill a server. A verdict that it had not stored yet no longer counts."""
        server = self._server(server)
        super().crash(server, power_loss)
        if not server.disk.value(b"pyraft.diverged"):
            self._convicted_of.pop(server.id, None)

    # -- the event ---------------------------------------------------------------------------------

    def _cause_event(self, seconds: float) -> None:
        rng, servers = self._rng, list(self.servers.values())
        rng.shuffle(servers)
        self.scheduler.sleep(rng.uniform(0.1, 0.3) * seconds)
        self.scheduler.record("event", self.event, self.form)
        if self.event == "damage":
            self._processes[any_server(self, rng).id].is_faulty = True
            return
        if self.event == "careless":
            servers = servers[: rng.randint(1, max((len(servers) - 1) // 2, 1))]
        for server in servers:
            self._deploy(server, self.event)
            self.scheduler.sleep(rng.uniform(0.2, 1.0) * seconds / len(self.servers))

    def _deploy(self, server: SimServer, release: str) -> None:
        self.scheduler.record("deploy", server.id, release)
        if server.is_serving and self._rng.random() < 0.7:  # A clean stop records a hash of the state.
            self.scheduler.spawn(f"stop-{server.id}", partial(_shut_down, server), server.group).join(
                _TIMEOUT
            )
        self._releases[server.id] = release
        self.revive(server)

    # -- calls -------------------------------------------------------------------------------------

    def new_row(self) -> tuple[int, bytes]:
        """Return the ID of a new row, and the command that inserts it."""
        self._last_id += 1
        return self._last_id, encode_insert(self.form, self._last_id)

    def call_on(self, server: SimServer, way: str) -> None:
        """Start a thread on ``server`` that makes one call and checks its outcome."""
        if server.is_serving and self.resolve(server.id):
            self.askers.append(
                self.scheduler.spawn(f"user-{server.id}", partial(self._call, server, way), server.group)
            )

    def _call(self, server: SimServer, way: str) -> None:
        raft, refusal = server.raft, _refusal_of(server)
        cause, convicted_of = _cause_of(refusal), self._convicted_of.get(server.id, set())
        if refusal.is_active:
            self.refusals += 1
            self._convicted_of[server.id] = convicted_of | self._wrong_rows(server)
            if self.event == "reworded":
                self.checker.violate(
                    "false alarm", f"a release has only reworded results, but {refusal.describe()}"
                )
        with suppress(RaftError):
            if way == "read":
                served = raft.read(lambda fsm: wrong_rows(fsm.fsm), _TIMEOUT).result() & convicted_of
                if served and not self._has_spread:
                    self.checker.violate(
                        "answered", f"{server.id} served the rows {served}, which it knew were wrong"
                    )
            elif way == "stale read":
                app = self._frontends[server.id].app
                assert app is not None
                app.gateway.refresh(inf, _TIMEOUT).result()
            else:
                id, command = self.new_row()
                raft.apply(command, _TIMEOUT, forward=True).result()
                self.acknowledged.add(id)
            if any(cause) and cause == _cause_of(refusal):
                self.checker.violate("answered", f"{server.id} answered a {way}, although its state is wrong")

    def _wrong_rows(self, server: SimServer) -> set[int]:
        """Return the wrong rows in a server's current state, or none while it has no state."""
        with suppress(RaftError):
            return wrong_rows(server.fsm.fsm) if server.is_serving else set()
        return set()

    def _send_snapshot(self, server: SimServer, send: Callable[..., Any], *arguments: Any) -> Any:
        refusal = _refusal_of(server)
        verdict = refusal.verdict
        self._has_spread |= verdict is None and bool(self._wrong_rows(server))
        response = send(*arguments)
        if verdict is not None and verdict is refusal.verdict and response.success:
            self.checker.violate(
                "spread", f"{server.id} sent its snapshot, although the majority contradicts it"
            )
        return response

    # -- final checks ------------------------------------------------------------------------------

    def _run_final_checks(self, checks: FinalChecks, liveness: float) -> None:
        self.stop_faults()
        self._expect("the event did not end", liveness, lambda: self._operator.ended)
        if self._is_majority_right():
            self._expect("a server with a wrong state kept serving", liveness, self._do_wrong_servers_refuse)
        self._stop_actors(liveness)
        if self._is_majority_right():
            self._on_clients("a client could not write beside a correct majority", liveness, _insert)
            self._repair()
            for server in self.servers.values():
                self._expect(
                    f"{server.id} did not serve the right state", liveness, partial(self._is_right, server)
                )
        # The finalizer of an open client would keep the whole cluster in memory.
        self._on_clients("a client did not close", liveness, Actor.close)

    def _is_majority_right(self) -> bool:
        return not self._has_spread and (len(self.servers) > 2 or self.event in ("reworded", "rehashed"))

    def _is_undecided(self) -> bool:
        """Return whether a reported difference is older than most servers' outcomes, and no digest can decide it."""
        leader = self.current_leader()
        reports = leader.raft.status().divergences if leader and self.form == "without a digest" else ()
        return any(not report.has_majority for report in reports)

    def _do_wrong_servers_refuse(self) -> bool:
        if self._has_spread or self._is_undecided():
            return True
        return all(
            server.is_serving and (_refusal_of(server).is_active or not self._wrong_rows(server))
            for server in self.servers.values()
        )

    def _repair(self) -> None:
        """Follow the runbook: restart with the right code, and rebuild only a server whose stored state is wrong."""
        for server in self.servers.values():
            if self._releases.get(server.id) == "careless" or self._wrong_rows(server):
                self._deploy(server, "original")
            self._processes[server.id].is_faulty = False
        for server in self.servers.values():
            self.run_until(partial(self._has_caught_up, server, len(self.checker.committed) - 1))
        for server in self.servers.values():
            if self._wrong_rows(server):
                self.run_until(lambda: not self._wrong_rows(self.leader()))
                self.wipe(server)
                self.revive(server)
                self.run_until(partial(self._has_caught_up, server, len(self.checker.committed) - 1))

    def _has_caught_up(self, server: SimServer, index: int) -> bool:
        return server.is_serving and server.raft.applied_index >= index

    def _is_right(self, server: SimServer) -> bool:
        if not server.is_serving:
            return False
        read = server.raft.read(lambda fsm: fsm.fsm.rows(), _TIMEOUT)
        rows = None if read.exception() else read.result()
        return rows is not None and self.acknowledged <= rows.keys() and [*rows] == [*rows.values()]

    def check_history(self) -> None:
        """Do nothing, because each call is checked when it returns."""


def _shut_down(server: SimServer) -> None:
    server.raft.shutdown().exception()


def _insert(actor: Actor) -> None:
    assert isinstance(actor, _Caller)
    actor.insert()


def _refusal_of(server: SimServer) -> Refusal:
    return RaftInternals(server.raft).refusal


def _cause_of(refusal: Refusal) -> tuple[object, str]:
    return refusal.verdict, refusal.replay
