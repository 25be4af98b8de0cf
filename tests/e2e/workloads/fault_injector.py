"""A three-server cluster, and a fault injector that kills, pauses and restarts its servers."""

import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_ports
from tests.support.serve_processes import Process, is_ready


@contextmanager
def cluster(folder: Path) -> Iterator[list[Process]]:
    """Start three ``pyraft serve`` processes, and yield them once they are ready."""
    ports = free_ports(6)
    members = dict(zip(["n1", "n2", "n3"], ports[:3], strict=True))
    servers = [Process(folder, id, port, members) for id, port in zip(members, ports[3:], strict=True)]
    for server in servers:
        server.start()
    try:
        for server in servers:
            eventually(lambda server=server: is_ready(server), "the server is ready", 3 * WAIT_TIMEOUT)
        yield servers
    finally:
        for server in servers:
            server.kill()


class FaultInjector:
    """An injector that kills or pauses one to three servers at a time, and waits for progress in between.

    Attributes:
        count: The number of faults injected.
        faults: How many servers were killed, and how many were frozen.
        longest_recovery: The longest time in seconds from healing a fault until the clients made progress.
    """

    def __init__(self, servers: list[Process], rng: random.Random, steps: Callable[[], int]) -> None:
        """Create an injector. ``steps`` returns the number of operations that the clients have completed."""
        self.count = 0
        self.faults = {"killed": 0, "frozen": 0}
        self.longest_recovery = 0.0
        self._servers = servers
        self._rng = rng
        self._steps = steps

    def inject(self) -> None:
        """Inject one fault, heal it, and wait for the clients to make progress."""
        rng = self._rng
        self.count += 1
        targets = rng.sample(self._servers, rng.choice([1, 1, 1, 2, 3]))
        frozen = [server for server in targets if rng.random() < 0.4]
        for server in targets:
            if server in frozen:
                server.freeze()
            else:
                server.kill()
        self.faults["frozen"] += len(frozen)
        self.faults["killed"] += len(targets) - len(frozen)
        time.sleep(rng.expovariate(1 / 2.5))  # Sometimes longer than the session TTL.
        for server in rng.sample(targets, len(targets)):
            if server in frozen:
                server.thaw()
            else:
                server.start()
        self._wait_for_steps()
        time.sleep(rng.uniform(0.0, 1.0))

    def _wait_for_steps(self) -> None:
        started, wanted = time.monotonic(), self._steps() + 3
        eventually(
            lambda: self._steps() >= wanted,
            f"clients make progress; logs are in {self._servers[0].log.parent}",
            2 * WAIT_TIMEOUT,
        )
        self.longest_recovery = max(self.longest_recovery, time.monotonic() - started)
