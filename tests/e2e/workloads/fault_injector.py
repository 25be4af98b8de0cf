"""Three servers that are killed and frozen, alone or together, and come back."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.cli.test_serve_processes import Process, is_ready
from tests.support.clusters import PATIENCE, eventually
from tests.support.ports import free_ports


@contextmanager
def cluster(folder: Path) -> Iterator[list[Process]]:
    """Three processes of ``pyraft serve`` that know a leader."""
    ports = free_ports(6)
    members = dict(zip(["n1", "n2", "n3"], ports[:3], strict=True))
    servers = [Process(folder, id, port, members) for id, port in zip(members, ports[3:], strict=True)]
    for server in servers:
        server.start()
    try:
        for server in servers:
            eventually(lambda server=server: is_ready(server), "it is ready", 3 * PATIENCE)
        yield servers
    finally:
        for server in servers:
            server.kill()


class Storm:
    """Strikes one to three servers at a time, and lets the clients go on before the next blow.

    Attributes:
        count: the blows.
        blows: how many servers were killed, and how many frozen.
        longest_pause: seconds from when all were back to when clients had got something done.
    """

    def __init__(self, servers: list[Process], rng: random.Random, steps: Callable[[], int]) -> None:
        """``steps`` counts what clients have got done."""
        self.count = 0
        self.blows = {"killed": 0, "frozen": 0}
        self.longest_pause = 0.0
        self._servers = servers
        self._rng = rng
        self._steps = steps

    def strike(self) -> None:
        """One blow, from peace to peace."""
        rng = self._rng
        self.count += 1
        struck = rng.sample(self._servers, rng.choice([1, 1, 1, 2, 3]))
        frozen = [server for server in struck if rng.random() < 0.4]
        for server in struck:
            if server in frozen:
                server.freeze()
            else:
                server.kill()
        self.blows["frozen"] += len(frozen)
        self.blows["killed"] += len(struck) - len(frozen)
        time.sleep(rng.expovariate(1 / 2.5))  # now and then for longer than clients live
        for server in rng.sample(struck, len(struck)):
            if server in frozen:
                server.thaw()
            else:
                server.start()
        self._wait_for_steps()
        time.sleep(rng.uniform(0.0, 1.0))

    def _wait_for_steps(self) -> None:
        began, wanted = time.monotonic(), self._steps() + 3
        eventually(
            lambda: self._steps() >= wanted, f"clients go on: {self._servers[0].log.parent}", 2 * PATIENCE
        )
        self.longest_pause = max(self.longest_pause, time.monotonic() - began)
