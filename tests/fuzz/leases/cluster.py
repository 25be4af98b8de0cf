"""A simulated cluster with ``Leases`` on every server.

The holders are keys of a ``KvFsm``, so that the clients, faults and checks of the core workload run unchanged.
"""

import json
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any

from pyraft import Leases, Log, RaftError
from pyraft.futures import RaftFuture
from pyraft.testing.cluster import SimCluster
from pyraft.testing.liveness.final import FinalChecks
from pyraft.testing.sim.server import SimServer
from pyraft.testing.sim.tasks import SimTask
from pyraft.testing.sim_kv import CommandRefused, KvFsm, encode_command

from .checker import Moment, PromiseChecker

PREFIX, LISTED = "worker ", "listed"
"""The key of a holder starts with ``PREFIX``, and its value starts with ``LISTED``."""

_COMMAND_START = f'["{PREFIX}'.encode()
_WORKERS = 5


class LeaseCluster(SimCluster):
    """A cluster that checks the promise of every renewal that is made through ``renew``.

    Attributes:
        leases: The ``Leases`` of each server's latest incarnation, by ID.
    """

    def __init__(self, servers: int, seed: int, ttl: float, **options: Any) -> None:
        """Start a cluster. See ``SimCluster`` for the options."""
        self.ttl = ttl
        self.leases: dict[str, Leases[KvFsm]] = {}
        self.promises = PromiseChecker(self, ttl)
        self._numbers = count()  # Each command is unique, so that its first application can be recognized.
        self._applied: set[bytes] = set()
        super().__init__(servers, seed, **options)
        self.checker.applied = partial(self._on_applied, self.checker.applied)  # type: ignore[method-assign]

    @property
    def refusal(self) -> Callable[[bytes], CommandRefused | None]:
        """A fault's rule for failing commands, except that it spares those of the workers."""
        return lambda command: None if command.startswith(_COMMAND_START) else self._refusal(command)

    @refusal.setter
    def refusal(self, refusal: Callable[[bytes], CommandRefused | None]) -> None:
        self._refusal = refusal

    def _start(self, server: SimServer) -> None:
        self.leases.pop(server.id, None)
        super()._start(server)
        if server.is_up and server.raft is not None:
            self.scheduler.spawn(f"user-{server.id}", partial(self._add_leases, server), server.group).join()

    def _add_leases(self, server: SimServer) -> None:
        expire = partial(self.expire_command, server)
        self.leases[server.id] = Leases(server.raft, ttl=self.ttl, holders=self.holders, expire=expire)

    def holders(self, fsm: KvFsm) -> Iterable[str]:
        return [key.removeprefix(PREFIX) for key, value in fsm.data.items() if value.startswith(LISTED)]

    def join_command(self, name: str) -> bytes:
        return encode_command(PREFIX + name, ("put", f"{LISTED} {next(self._numbers)}"))

    def expire_command(self, server: SimServer, name: str) -> bytes:
        return encode_command(PREFIX + name, ("put", f"{server.id} {next(self._numbers)}"))

    def renew_lease(self, server: SimServer, name: str) -> RaftFuture[bool]:
        """Call ``Leases.renew`` on ``server``, and pass a success to the checker."""
        start, future = self.promises.now(), self.leases[server.id].renew(name)
        future.add_done_callback(partial(self._on_renewed, name, start))
        return future

    def _on_renewed(self, name: str, start: Moment, future: Future[bool]) -> None:
        if future.exception() is None and future.result():
            self.promises.renewed(name, start)

    def _on_applied(self, check: Callable[..., None], server: SimServer, log: Log, result: Any) -> None:
        check(server, log, result)
        if (data := bytes(log.data)).startswith(_COMMAND_START) and data not in self._applied:
            self._applied.add(data)
            key, (_, value) = json.loads(data)
            if value.startswith(LISTED):
                self.promises.registered(key.removeprefix(PREFIX))
            else:
                self.promises.expired(key.removeprefix(PREFIX), value.split()[0])


class WorkerCluster(LeaseCluster):
    """A cluster with workers that renew on random servers, often at about the end of their leases."""

    def __init__(self, servers: int, seed: int, **options: Any) -> None:
        timeout = options["config"].election_timeout
        ttl = min(max(timeout * Random(f"{seed}/ttl").choice([1, 2, 4, 8]), 0.5), 1.5)
        self._are_working = True
        self._unlisted = {f"w{number}" for number in range(_WORKERS)}
        self._calls: list[SimTask] = []
        super().__init__(servers, seed, ttl, **options)
        for name in sorted(self._unlisted):
            self.scheduler.spawn(name, partial(self._work, name))

    def _work(self, name: str) -> None:
        rng = self.scheduler.random(f"worker:{name}")
        while self._are_working:
            self._start_call(name, rng)
            pauses = rng.uniform(0.0, 0.4), rng.uniform(0.95, 1.2)  # An expiry follows at 1 to 1.1.
            self.scheduler.sleep(self.ttl * pauses[name not in self._unlisted and rng.random() < 0.3])

    def expire_command(self, server: SimServer, name: str) -> bytes:
        """Sometimes stall after the decision, and let the worker call just then."""
        rng = self.scheduler.fresh_random("decisions")
        if self._are_working and rng.random() < 0.5:
            self._start_call(name, rng)
            self.scheduler.sleep(self.ttl * rng.choice([0.0, 0.1, 0.1, 1.0]) * rng.random())
        return super().expire_command(server, name)

    def _start_call(self, name: str, rng: Random) -> None:
        server = rng.choice(list(self.servers.values()))
        # An episode checks that the cluster recovers without further calls.
        if server.is_up and server.id in self.leases and not self.clients_wait:
            call = partial(self._call, server, name)
            self._calls.append(self.scheduler.spawn(f"user-{server.id}-{name}", call, server.group))

    def _call(self, server: SimServer, name: str) -> None:
        """Register if the worker has no lease, and renew. This runs in the server's process, and ends with it."""
        with suppress(RaftError):
            if name in self._unlisted:
                server.raft.apply(self.join_command(name), self.ttl, forward=True).result()
                self._unlisted.discard(name)
            if not self.renew_lease(server, name).result():
                self._unlisted.add(name)

    def _run_final_checks(self, checks: FinalChecks, liveness: float) -> None:
        self._are_working = False
        self.stop_faults()
        checks.check_liveness(liveness)
        self._expect("a renewal has not returned", liveness, lambda: all(call.ended for call in self._calls))
        checks.check_liveness(liveness)  # Its barrier follows the registrations whose outcome is unknown.
        self._expect("the lease of a silent worker has not expired", liveness, self._have_all_expired)
        super()._run_final_checks(checks, liveness)

    def _have_all_expired(self) -> bool:
        self.revive_all()
        leader = self.current_leader()
        return (
            leader is not None
            and leader.raft.applied_index == leader.raft.last_index
            and not self.holders(leader.fsm)
        )

    def _expect(self, problem: str, seconds: float, condition: Callable[[], bool]) -> None:
        try:
            self.run_until(condition, seconds)
        except TimeoutError:
            self.checker.violate("recovery", f"{problem} {seconds:g} s after the faults ended")
