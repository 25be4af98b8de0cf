"""Run workloads on the servers of one subject, and check their results."""

import math
import select
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from .members import REQUEST_TIMEOUT, Member, free_addresses, running
from .subjects import Subject


class WrongResultError(Exception):
    """The servers' states are incorrect, which invalidates the round's measurements."""


class Cluster:
    """The server processes of one subject."""

    def __init__(
        self,
        subject: Subject,
        folder: Path,
        servers: int = 3,
        config: dict[str, Any] | None = None,
        count_work: bool = False,
    ) -> None:
        members = [[f"n{i}", address] for i, address in enumerate(free_addresses(servers))]
        self.submitted = 0
        """The number of commands that every server must have applied."""
        self.folder = folder
        self._checkout = subject.checkout
        shared = {"members": members, "config": config or {}, "count_work": count_work}
        commands = [subject.command({"id": id, "path": str(folder / id), **shared}) for id, _ in members]
        with ExitStack() as stack:
            self.servers = stack.enter_context(running(folder, commands))
            for server in self.servers:
                self._wait_ready(server)
            self._stack = stack.pop_all()

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def restart(self, server: Member) -> None:
        """Start a stopped server, and wait until it knows a leader."""
        server.start()
        self._wait_ready(server)

    def _wait_ready(self, server: Member) -> None:
        library = server.receive(60)["library"]
        if self._checkout and not Path(library).is_relative_to(self._checkout):
            raise WrongResultError(
                f"server {server.id} imported {library} instead of the library in {self._checkout}"
            )

    def leader(self) -> Member:
        """Poll until all servers agree on a leader, and return that server."""
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            leaders = {server.call("who_leads") for server in self.servers}
            if len(leaders) == 1 and leaders != {None}:
                id = leaders.pop()
                return next(server for server in self.servers if server.id == id)
            time.sleep(0.02)
        raise RuntimeError("the servers did not agree on a leader within 30 s")

    def run(self, caller: Member, timeout: float = REQUEST_TIMEOUT, **workload_args: Any) -> dict[str, float]:
        """Run a workload on ``caller``, add its commands to ``submitted``, and return its metrics."""
        metrics: dict[str, float] = caller.call("run", timeout, **workload_args)
        if workload_args.get("operation", "apply") == "apply":
            self.submitted += int(metrics["submitted"])
        return metrics

    def check_equal(self, exactly: bool = True, seconds: float = 60) -> int:
        """Check that all servers applied the same commands, and return the number of commands.

        Args:
            exactly: Also require that number to equal ``submitted``.

        Raises:
            WrongResultError: If the check fails.
        """
        index = self.leader().call("last_index")
        states = [
            server.call("applied", seconds + 10, index=index, seconds=seconds) for server in self.servers
        ]
        return check_states(states, self.submitted if exactly else None)


def check_states(states: list[dict[str, int]], submitted: int | None) -> int:
    """Return the command count that all ``states`` share. See ``Cluster.check_equal``."""
    if len({(state["count"], state["digest"]) for state in states}) != 1:
        raise WrongResultError(f"the servers differ: {states}")
    count = states[0]["count"]
    if submitted is not None and count != submitted:
        raise WrongResultError(f"{submitted} commands were acknowledged, but {count} were applied")
    return count


def first_to_write(servers: list[Member], dead: str, timeout: float) -> float:
    """Make all ``servers`` try to write, and return the monotonic time of the first acknowledgment.

    Raises:
        RuntimeError: If no write succeeds within ``timeout`` seconds.
    """
    for server in servers:
        server.send("write_when_leading", dead=dead, seconds=timeout)
    first = math.inf
    waiting = list(servers)
    while waiting:
        for server in select.select(waiting, [], [], timeout + 10)[0] or waiting:
            if server.receive(timeout + 10):
                first = min(first, time.monotonic())
            waiting.remove(server)
    if first == math.inf:
        raise RuntimeError("no server completed a write")
    return first
