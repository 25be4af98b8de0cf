"""The gateway and the HTTP application of a simulated server, wired as ``Server`` wires them."""

from collections.abc import Callable
from random import Random
from typing import Any

from pyraft.raft import Raft
from pyraft.runtime import Task
from pyraft.server.gateway.gateway import Gateway
from pyraft.server.http.app import App
from pyraft.store import Sessions, Store
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim.runtime import SimRuntime
from pyraft.testing.sim.scheduler import Scheduler
from pyraft.testing.sim.server import SimServer

from .beside import BESIDE, combine
from .loop import SimLoop

CLIENT_PORT = 7100


class _NoPreemption:
    """A substitute for the lock of a ``Store``, which would block the simulation if its owner were preempted."""

    def __init__(self, cluster: BaseCluster) -> None:
        self._cluster = cluster
        self._was_suspended = False

    def __enter__(self) -> None:
        scheduler = self._cluster.scheduler
        self._was_suspended, scheduler.preemption_suspended = scheduler.preemption_suspended, True

    def __exit__(self, *error: object) -> None:
        self._cluster.scheduler.preemption_suspended = self._was_suspended


def new_state_machine(cluster: BaseCluster, seed: int, beside: str) -> Sessions:
    """Return the state machine of a ``Server``. Its history of changes may be too short for a slow watch."""
    store = Store(recent_bytes=Random(f"{seed}/recent bytes").choice([500, 1 << 20]))
    store._lock = _NoPreemption(cluster)  # type: ignore[assignment]
    return combine(store, BESIDE[beside]() if beside else None)


class _FrontendRuntime(SimRuntime):
    """A runtime whose threads belong to the application, so that they may outlive the Raft node."""

    def spawn(self, name: str, run: Callable[[], None]) -> Task:
        return self.spawn_for_program(name, run)


class Frontend:
    """The part of one incarnation of a server that serves clients.

    Attributes:
        group: The tasks of the incarnation.
        loop: The event loop that runs ``app``.
        app: The HTTP application, or None while the server is starting.
        on_crash: The functions to call when the process dies, as an ordered set. They must not block.
    """

    def __init__(self, scheduler: Scheduler, server: SimServer) -> None:
        """Start serving on a thread of the server's process."""
        self.group = server.group
        self._id = server.id
        self._runtime = _FrontendRuntime(scheduler, server.group, server.clock)
        self.loop: SimLoop
        self.app: App | None = None
        self.on_crash: dict[Callable[[], None], None] = {}
        raft, fsm = server.raft, server.fsm
        scheduler.spawn(f"pyraft-{server.id}-http", lambda: self._serve(raft, fsm), server.group)

    def _serve(self, raft: Raft, fsm: Sessions) -> None:
        gateway = Gateway(raft, fsm, about=self._about, runtime=self._runtime)
        app = App(raft, fsm, gateway=gateway, insecure=True)
        self.loop, self.app = SimLoop(self._runtime), app
        try:
            self.loop.run_until_killed()
        finally:
            for notify in list(self.on_crash):
                notify()

    def _about(self) -> dict[str, Any]:
        return {"clients": f"{self._id}:{CLIENT_PORT}", "run": self.group.name}
