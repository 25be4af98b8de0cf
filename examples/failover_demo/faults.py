"""Inject faults into the cluster and measure how long writes are unavailable after each."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from client import Clients
from cluster import Cluster, ClusterError, ServerProcess
from monitor import StatusMonitor
from screen import GREEN, RED, YELLOW

RECOVERY_TIMEOUT = 60.0  # seconds; much longer than any election
FROZEN_S = 3.0


@dataclass(frozen=True)
class Outage:
    """A fault and the time from its injection to the next acknowledged write."""

    fault: str
    seconds: float


class Faults:
    """A fault injector whose methods return once the cluster accepts writes again.

    Each method raises ClusterError or TimeoutError if the cluster does not recover.

    Args:
        log_event: Called with a message and its terminal style.
        idle_s: Seconds without faults before and after each restart.
    """

    def __init__(
        self,
        cluster: Cluster,
        monitor: StatusMonitor,
        clients: Clients,
        log_event: Callable[[str, str], None],
        idle_s: float,
    ) -> None:
        self.outages: list[Outage] = []
        self._cluster = cluster
        self._monitor = monitor
        self._clients = clients
        self._log_event = log_event
        self._idle_s = idle_s

    def idle(self) -> None:
        """Let the clients write for a while without any fault."""
        time.sleep(self._idle_s)
        self._check_for_failures()

    def kill_leader(self) -> None:
        """Kill the leader with SIGKILL, and restart it after the other servers have elected a new one."""
        leader, name, term = self._leader()
        injected_at = time.monotonic()
        leader.kill()
        self._log_event(f"SIGKILL {name}, leader of term {term}", RED)
        self._wait_for_writes(f"{name}, leader of term {term}, killed", injected_at)
        self.idle()
        self._restart(leader)
        self.idle()

    def freeze_leader(self) -> None:
        """Pause the leader with SIGSTOP. When it resumes, it still believes that it is the leader."""
        leader, name, term = self._leader()
        injected_at = time.monotonic()
        leader.freeze()
        self._log_event(f"SIGSTOP {name}, leader of term {term}", YELLOW)
        self._wait_for_writes(f"{name}, leader of term {term}, frozen for {FROZEN_S:g} s", injected_at)
        time.sleep(max(injected_at + FROZEN_S - time.monotonic(), 0))
        leader.thaw()
        self._log_event(f"SIGCONT {name} after {time.monotonic() - injected_at:.1f} s", YELLOW)
        self._wait_caught_up(leader)
        self.idle()

    def kill_all(self) -> None:
        """Kill all servers at once with SIGKILL, and restart them."""
        injected_at = time.monotonic()
        for server in self._cluster.servers.values():
            server.kill()
        self._log_event("SIGKILL all servers at once", RED)
        down_at = time.monotonic()
        for server in self._cluster.servers.values():
            server.start()
        for server in self._cluster.servers.values():
            server.wait_ready()
        self._wait_for_writes("all servers killed at once and restarted", injected_at, down_at)
        self.idle()

    def _leader(self) -> tuple[ServerProcess, str, int]:
        name, term = self._monitor.wait_for_leader(RECOVERY_TIMEOUT)
        return self._cluster.servers[name], name, term

    def _restart(self, server: ServerProcess) -> None:
        self._log_event(f"restart {server.name}", "")
        server.start()
        server.wait_ready()
        self._wait_caught_up(server)

    def _wait_caught_up(self, server: ServerProcess) -> None:
        """Block until ``server`` has applied the cluster's current commit index."""
        started_at = time.monotonic()
        statuses = [self._monitor.status(name) for name in self._cluster.servers]
        target = max(status["commit_index"] for status in statuses if status is not None)
        while True:
            status = server.status()
            if status is not None and status["applied_index"] >= target:
                break
            if time.monotonic() - started_at > RECOVERY_TIMEOUT:
                raise ClusterError(
                    f"{server.name} failed to catch up to index {target}; its status is {status}"
                )
            self._check_for_failures()
            time.sleep(0.02)
        self._log_event(f"{server.name} caught up to index {target}", GREEN)

    def _wait_for_writes(self, fault: str, injected_at: float, down_at: float | None = None) -> None:
        """Block until a write sent after ``down_at`` is acknowledged, and record the outage."""
        down_at = time.monotonic() if down_at is None else down_at
        while (acknowledged_at := self._clients.first_ack_after(down_at)) is None:
            if time.monotonic() - injected_at > RECOVERY_TIMEOUT:
                raise ClusterError(f"no write was acknowledged within {RECOVERY_TIMEOUT:g} s: {fault}")
            self._check_for_failures()
            time.sleep(0.01)
        self.outages.append(Outage(fault, acknowledged_at - injected_at))
        self._log_event(f"writes resumed after {acknowledged_at - injected_at:.2f} s", GREEN)

    def _check_for_failures(self) -> None:
        exited = [name for name, server in self._cluster.servers.items() if server.exited_unexpectedly()]
        if exited:
            raise ClusterError(f"servers exited unexpectedly: {', '.join(exited)}")
        failures = self._clients.failures()
        if failures:
            raise ClusterError("; ".join(failures))
