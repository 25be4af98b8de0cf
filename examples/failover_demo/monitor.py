"""Poll the status of each server and report leader changes."""

import threading
import time
from collections.abc import Callable, Mapping

from cluster import ProcessState, ServerProcess, Status

POLL_INTERVAL = 0.1  # seconds


class StatusMonitor:
    """The most recent status of each server.

    Each server is polled by its own thread, so a frozen server does not delay the others.
    """

    def __init__(
        self, servers: Mapping[str, ServerProcess], on_new_leader: Callable[[str, int], None]
    ) -> None:
        """Create the monitor. ``on_new_leader(name, term)`` is called from the polling threads."""
        self._servers = servers
        self._on_new_leader = on_new_leader
        self._latest: dict[str, Status | None] = dict.fromkeys(servers)
        self._lock = threading.Lock()
        self._highest_term = 0
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._poll, args=(server,), daemon=True) for server in servers.values()
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def status(self, name: str) -> Status | None:
        """Return the server's most recent status, or None if it did not respond."""
        return self._latest[name]

    def leader(self) -> tuple[str, int] | None:
        """Return the name and term of the running leader with the highest term, or None."""
        leaders = [
            (status["term"], name)
            for name, status in self._latest.items()
            if status is not None
            and status["role"] == "leader"
            and self._servers[name].process is ProcessState.RUNNING
        ]
        if not leaders:
            return None
        term, name = max(leaders)
        return name, term

    def wait_for_leader(self, timeout: float) -> tuple[str, int]:
        """Block until there is a leader, and return its name and term.

        Raises:
            TimeoutError: If no leader is elected within ``timeout`` seconds.
        """
        deadline = time.monotonic() + timeout
        while (leader := self.leader()) is None:
            if time.monotonic() > deadline:
                raise TimeoutError(f"no leader was elected within {timeout:g} s; statuses: {self._latest}")
            time.sleep(0.01)
        return leader

    def _poll(self, server: ServerProcess) -> None:
        while not self._stopped.wait(POLL_INTERVAL):
            status = self._latest[server.name] = server.status()
            if status is not None and status["role"] == "leader":
                self._record_leader(server.name, status["term"])

    def _record_leader(self, name: str, term: int) -> None:
        with self._lock:
            is_new_term = term > self._highest_term
            self._highest_term = max(term, self._highest_term)
        if is_new_term:
            self._on_new_leader(name, term)
