"""A simulated cluster in which an operator rolls out one release after another, and its clients."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from pyraft.core.divergence.verification import _OTHER_SCHEMA
from pyraft.errors import FSMFailedError, NotAppliedError, RaftError, RaftShutdownError
from pyraft.raft import Raft
from pyraft.store import Sessions, encode_call
from pyraft.store._sessions.dispatch import class_versions
from pyraft.testing.liveness.final import FinalChecks
from pyraft.testing.sim.server import SimServer

from ..service.actors import Actor
from ..service.cluster import ServiceCluster
from ..service.history import Write
from .application import LAST_RELEASE, Variant, ledger_class
from .model import Model, state_in

_TIMEOUT = 2.0  # virtual seconds for a local read or a verification


class Customer(Actor):
    """An application that calls the ledger with the class of any release so far, usually a recent one."""

    role = "customer"
    _cluster: ReleaseCluster

    def operate(self, rng: Random) -> None:
        cluster, kind = self._cluster, rng.random()
        ledger = ledger_class(cluster.variant, max(cluster.release - rng.choice([0, 0, 0, 1, 1, 2, 3]), 0))
        if kind < 0.5:
            self.call(ledger.deposit, self._unique())
        elif kind < 0.65:
            self.call(ledger.statement)
        elif kind < 0.9:
            cluster.read_locally(rng.choice(list(cluster.servers.values())))
        else:  # The end of the session runs the ledger's hook.
            self.close()
            self._retained.append(self.client)
            self._connect()

    def call(self, method: Callable[..., Any], *args: int) -> Write:
        """Call a command or query, and record its outcome."""
        pending = self._submit(encode_call(method, *args), partial(self.client.call, method, *args))
        self._finish([pending])
        return pending[0]


class ReleaseCluster(ServiceCluster):
    """A cluster whose servers run the releases of the ledger behind the gateway and the HTTP application.

    Attributes:
        variant: The form of the application.
        release: The newest release that any server has run.
    """

    _has_mixed_code = True
    _roles = (Customer,)

    def __init__(self, servers: int, seed: int, seconds: float, **options: Any) -> None:
        """Start a cluster, and a rollout that takes about ``seconds``. See ``SimCluster`` for the options."""
        rng = Random(f"{seed}/releases")
        compatible_with = 1, rng.choice([1, 1, 2]), rng.choice([1, 2, 3])
        self.variant = Variant(seed % 2 == 1, compatible_with, rng.random() < 0.5)
        self.release = 0
        self._installed: dict[str, Any] = {}  # The class with which each server starts, if not the original.
        self._rollbacks = Random(f"{seed}/rollbacks")
        super().__init__(servers, seed, **options)
        self._operator = self.scheduler.spawn("operator", partial(self._roll_out, rng, seconds))

    def _new_fsm(self, server: SimServer) -> Sessions:
        return Sessions(self._installed.get(server.id, ledger_class(self.variant, 0))())

    def written_anew(self, state: bytes) -> bytes:
        return repr(state_in(state, self.variant)).encode()

    def _roll_out(self, rng: Random, seconds: float) -> None:
        if self._rollbacks.random() < 0.6:
            self._go_back_and_forth(self._rollbacks, seconds / 3)
            seconds -= seconds / 3
        steps = _draw_steps(rng, list(self.servers))
        for id, release, is_broken in steps:
            self.scheduler.sleep(rng.uniform(0.1, 1.6) * seconds / len(steps))
            self._deploy(id, release, is_broken)

    def _deploy(self, id: str, release: int, is_broken: bool = False) -> None:
        self.scheduler.record("deploy", id, release, "broken" if is_broken else "")
        self.release = max(self.release, release)
        self._installed[id] = ledger_class(self.variant, release, is_broken)
        self.revive(id)

    def _go_back_and_forth(self, rng: Random, seconds: float) -> None:
        """Deploy the harmless release 1 to some servers, and roll each of them back, in any order."""
        ids = rng.choices(list(self.servers), k=rng.randint(1, 4)) * 2
        upgraded: set[str] = set()
        for id in rng.sample(ids, len(ids)):
            self.scheduler.sleep(rng.uniform(0.1, 1.6) * seconds / len(ids))
            if rng.random() < 0.7:  # As at a clean stop. Only a snapshot keeps the attribute of release 1.
                self._ask(self.servers[id], lambda raft: raft.snapshot().result(_TIMEOUT))
            upgraded ^= {id}
            self._deploy(id, int(id in upgraded))
        self.scheduler.sleep(seconds / len(ids))
        if leader := self.current_leader():
            self._ask(leader, self._check_comparable)

    def _ask(self, server: SimServer, request: Callable[[Raft[Any]], object]) -> None:
        def run(raft: Raft[Any]) -> None:
            with suppress(RaftError, TimeoutError):
                request(raft)

        if server.is_serving:
            task = self.scheduler.spawn(f"user-{server.id}-operator", partial(run, server.raft), server.group)
            while not task.ended:
                self.scheduler.sleep(0.05)

    def _check_comparable(self, raft: Raft[Any]) -> None:
        if _OTHER_SCHEMA in (unchecked := raft.verify_state(_TIMEOUT).result().unchecked).values():
            self.checker.violate("diverged", f"the servers cannot be compared after a rollback: {unchecked}")

    def crash(self, server: SimServer | str, power_loss: bool = False) -> None:
        """Check that the server's release has not stopped it, and then kill it, as every restart does."""
        server = self._server(server)
        failure = server.boot_error if server.raft is None else server.raft.failure
        if isinstance(failure, FSMFailedError):
            self.checker.violate("stopped", f"the release on {server.id} stopped it: {failure}")
        if server.raft is not None and server.raft._node.context.fsm.refusal.is_active:
            self.checker.violate("diverged", f"{server.id} refuses calls")
        super().crash(server, power_loss)

    def read_locally(self, server: SimServer) -> None:
        """Start a thread on ``server`` that reads an attribute of the ledger and records the outcome."""
        if server.is_serving:
            read: Callable[[], Any] = partial(self._read, server)
            self.scheduler.spawn(f"user-{server.id}-read", read, server.group)

    def _read(self, server: SimServer) -> bool:
        raft, ledger = server.raft, server.fsm.fsm
        record = Write(server.id, encode_call(type(ledger).statement), self.now)
        try:
            record.result = raft.read(lambda: list(ledger.amounts), _TIMEOUT).result()
        except RaftShutdownError:
            return False
        except RaftError as error:
            record.error = error
        record.returned = self.now
        self.records.writes.append(record)
        if changed := raft.status().changed_replay:
            self.checker.violate(
                "diverged", f"{server.id} reported a changed replay of the entries {changed}"
            )
        return record.error is None

    def _check_service(self, checks: FinalChecks, liveness: float) -> None:
        self._expect("the last release was not deployed", liveness, lambda: self._operator.ended)
        self._stop_actors(liveness)
        self._expect("an operator's call did not return", liveness, lambda: all(t.ended for t in self.askers))
        self._on_clients("the last class version did not serve every client", liveness, self._finish_rollout)
        self._expect("not every server passed a verification", liveness, self._is_verified)
        for server in self.servers.values():
            self._expect(f"{server.id} served no read", liveness, partial(self._read, server))
        self._on_clients("a client did not close", liveness, lambda actor: actor.close())
        self.check_history()

    def _finish_rollout(self, actor: Actor) -> None:
        assert isinstance(actor, Customer)
        deposit = ledger_class(self.variant, LAST_RELEASE).deposit
        while actor.call(deposit, actor._unique()).error or not self._is_migrated():
            actor.runtime.sleep(0.2)

    def _is_migrated(self) -> bool:
        return all(s.is_serving and class_versions(s.fsm)[0] == LAST_RELEASE for s in self.servers.values())

    def _is_verified(self) -> bool:
        try:  # The checker fails the run if the verification reports a divergence.
            return len(self.servers) == 1 or not self.leader().raft.verify_state(_TIMEOUT).result().unchecked
        except NotAppliedError, RaftShutdownError:
            return False

    def check_history(self) -> None:
        model = Model(self, self.variant)
        for record in self.records.writes:
            model.check(record)


def _draw_steps(rng: Random, ids: Sequence[str]) -> list[tuple[str, int, bool]]:
    """Return the restarts of a rollout, each as the server, its new release, and whether that is broken."""
    steps = []
    for release in range(1, LAST_RELEASE + 1):
        order = rng.sample(ids, len(ids))
        is_broken, is_rolled_back = release > 1 and rng.random() < 0.25, rng.random() < 0.3
        # A working migration may run as soon as the last server has it, which rules out a rollback.
        early = order if is_broken or release == 1 else order[:-1]
        if is_broken or is_rolled_back:
            steps += [(id, release, is_broken) for id in early]
        if is_rolled_back:
            steps += [(id, release - 1, False) for id in early]
        steps += [(id, release, False) for id in order]
    return steps
