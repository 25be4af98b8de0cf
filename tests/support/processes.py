"""Test clusters whose servers run as subprocesses. No subprocess outlives its cluster."""

import json
import shutil
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.pacing import Pace
from tests.support.ports import free_addresses
from tests.support.process_driver import Process, ServerExitedError


class ServerProcess(Process):
    """A handle to a server subprocess. See server_process.py for the supported commands."""

    def __init__(self, settings: dict[str, Any], log: Path) -> None:
        command = [sys.executable, "-m", "tests.support.server_process", json.dumps(settings)]
        super().__init__(settings["id"], command, log)
        self.address: str = settings["address"]

    def ask(self, do: str, *arguments: Any) -> Any:
        """Run the command ``do`` in the server and return its result.

        Raises:
            ServerExitedError: If the process exited before it responded.
            OperationError: If the command raised an exception in the server.
        """
        return self.send(do, arguments=arguments).result(2 * WAIT_TIMEOUT)


class Processes:
    """A cluster of server subprocesses. Leaving the ``with`` block kills all of them."""

    def __init__(self, root: Path, *, fsm: str = "ledger", transport: str = "grpc", **config: Any) -> None:
        self.running: dict[str, ServerProcess] = {}
        self._root = root
        self._common = {"fsm": fsm, "transport": transport, "config": config}
        self._addresses: dict[str, str] = {}
        self._first: dict[str, str] = {}

    def __enter__(self) -> Processes:
        return self

    def __exit__(self, *error: object) -> None:
        for server in self.running.values():
            server.kill()

    def begin(self, *ids: str) -> None:
        """Bootstrap a new cluster with the members ``ids``, and wait until it is settled."""
        self._first = {id: self._address(id) for id in ids}
        for id in ids:
            self.start(id)
        servers = list(self.running.values())
        self.eventually(lambda: all(server.ask("status")["last"] for server in servers), "discovery ends")
        servers[0].ask("change", "campaign")
        for server in servers:
            server.ask("catch_up")

    def start(self, id: str, *, joins: bool = False) -> ServerProcess:
        """Start server ``id`` on its data directory. With ``joins``, start it without bootstrapping."""
        settings = {
            **self._common,
            "id": id,
            "path": str(self._root / id),
            "address": self._address(id),
            "bootstrap": self._first if id in self._first and not joins else None,
        }
        self.running[id] = ServerProcess(settings, self._root / f"{id}.log")
        return self.running[id]

    def kill(self, id: str) -> None:
        self.running.pop(id).kill()

    def stop(self, id: str) -> None:
        self.running.pop(id).stop()

    def wipe(self, id: str) -> None:
        shutil.rmtree(self._root / id)

    def leader(self) -> ServerProcess:
        """Wait for a leader and return it. If there are several, return the one with the highest term."""

        def look() -> ServerProcess | None:
            terms = []
            for server in list(self.running.values()):
                try:
                    terms.append((server.ask("leads"), server.id, server))
                except ServerExitedError:
                    continue
            term, _, server = max(terms, default=(0, "", None))
            return server if term else None

        return self.eventually(look, "a leader is elected", pause=0.05)

    def change(self, what: str, *arguments: str) -> None:
        """Run a membership or leadership change on the leader, retrying if the leader changes."""
        deadline = time.monotonic() + WAIT_TIMEOUT
        may_be_made = False
        while (answer := self.leader().ask("change", what, *arguments)) != "ok":
            if answer == "ConfigError":
                assert may_be_made, f"{what}{arguments} is illegal\n{self.said()}"
                return  # an earlier attempt succeeded
            assert time.monotonic() < deadline, f"{what}{arguments}: {answer}\n{self.said()}"
            may_be_made |= answer == "LeadershipLostError"

    def join(self, id: str, what: str = "add_voter") -> ServerProcess:
        """Start ``id`` without a configuration and add it to the cluster."""
        server = self.start(id, joins=True)
        server.wait_ready()
        self.change(what, id, server.address)
        return server

    def eventually(self, holds: Callable[[], Any], what: str, pause: float = 0.02) -> Any:
        """Wait like ``eventually``, but fail as soon as a server exits, and report the servers' logs."""

        def look() -> Any:
            if found := holds():
                return found
            dead = [id for id, server in list(self.running.items()) if server.has_ended]
            assert not [id for id in dead if id in self.running], f"{dead} exited unexpectedly"
            return None

        try:
            return eventually(look, what, pause=pause)
        except AssertionError as error:
            error.add_note(self.said())
            raise

    def said(self) -> str:
        return "\n".join(f"--- {id}\n{server.log_tail()}" for id, server in self.running.items())

    def _address(self, id: str) -> str:
        if id not in self._addresses:
            self._addresses[id] = free_addresses(1)[0]
        return self._addresses[id]


class Writer:
    """A thread that writes increasing numbers through the current leader until it is stopped.

    A write with an unknown outcome is never retried.

    Attributes:
        acknowledged: The acknowledged numbers, each of which must be in the state exactly once.
    """

    def __init__(self, cluster: Processes) -> None:
        self.acknowledged: list[int] = []
        self._cluster = cluster
        self._over = threading.Event()
        self._pace = Pace()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="writer")

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()
        if error[0] is None and self._failure is not None:
            raise self._failure

    def stop(self) -> None:
        """Stop writing and wait for the last write to finish."""
        self._over.set()
        self._thread.join()

    def goes_on(self, count: int = 10) -> None:
        """Wait until ``count`` more writes are acknowledged."""
        target = len(self.acknowledged) + count
        with self._pace.full_speed():
            self._cluster.eventually(
                lambda: self._failure or len(self.acknowledged) >= target, "more writes are acknowledged"
            )
        if self._failure is not None:
            raise self._failure

    def _run(self) -> None:
        leader = None
        number = 1
        try:
            while not self._over.is_set():
                leader = leader or self._cluster.leader()
                try:
                    outcome = leader.ask("write", number)
                except ServerExitedError:
                    outcome = "unknown"
                if outcome == "ok":
                    self.acknowledged.append(number)
                else:
                    leader = None
                if outcome != "not applied":
                    number += 1
                self._pace.pause()
        except BaseException as error:
            self._failure = error
