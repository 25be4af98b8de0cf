"""Checks progress, leadership and reported health under a fault that does not heal.

Other faults end after seconds, so a cluster passes their checks even if it serves nothing while they last.
"""

import json
from collections.abc import Callable
from enum import StrEnum
from itertools import permutations
from typing import Any

from pyraft.client.http.transport import HttpRequest, HttpResponse
from pyraft.config import Config
from pyraft.runtime.limits import Limits
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.liveness.final import FinalChecks
from pyraft.testing.sim.server import SimServer
from pyraft.testing.sim.violation import Violation

from ..network import scripted_network

TIMEOUTS: tuple[dict[str, float], ...] = (
    {"heartbeat_timeout": 4.0, "election_timeout": 4.0},
    {"election_timeout": 4.0},
    {"leader_lease_timeout": 1.0},
    {"commit_timeout": 2.0},
)
"""The ways in which an operator raises the timeouts."""

_REPORT_SECONDS = 15.0  # The time within which a stall must be reported, whatever the timeouts.
_ELECTIONS = 5  # Election timeouts allowed for replacing a stalled leader after that.
_WRITE_SECONDS = 5.0
LINK_DELAY = 0.2  # Heartbeat timeouts in each direction.
SLOW_SECONDS = 1.2  # For each disk commit or command. It exceeds the default timeouts.
MAX_MESSAGE_BYTES = 1400
_POLL_INTERVAL = 0.5


class LastingFault(StrEnum):
    """A fault that lasts for an entire check."""

    SLOW_LINKS = "slow links"
    SLOW_DISK = "a slow disk"
    SLOW_FSM = "a slow state machine"
    HUNG_DISK = "a hung disk"
    HUNG_FSM = "a hung state machine"
    LARGE_MESSAGES_LOST = "loss of large messages"


SLOW_FAULTS = (LastingFault.SLOW_LINKS, LastingFault.SLOW_DISK, LastingFault.SLOW_FSM)


def patience_of(config: Config) -> float:
    """Return the seconds within which a stalled leader must be replaced."""
    return _REPORT_SECONDS + _ELECTIONS * config.election_timeout


def inject(cluster: BaseCluster, fault: LastingFault, server: SimServer, seconds: float) -> None:
    """Inject the fault on one server. A disk commit or a command that it affects takes ``seconds``."""
    if fault is LastingFault.SLOW_LINKS:
        for other in cluster.checker.voter_sets.member_servers():
            for src, dst in permutations([server.address, other.address]):
                cluster.network.slow(src, dst, LINK_DELAY * cluster.config.heartbeat_timeout)
    elif fault in (LastingFault.SLOW_DISK, LastingFault.HUNG_DISK):
        cluster.slow_disk(server, seconds)
    elif fault is LastingFault.LARGE_MESSAGES_LOST:
        scripted_network(cluster).drop_large(server.address, MAX_MESSAGE_BYTES)
    else:
        server.fsm_delay = seconds


class LastingFaultCheck:
    """Writes keys and polls the status over HTTP while the leader or every member has a fault."""

    def __init__(
        self, cluster: BaseCluster, request: Callable[[SimServer, HttpRequest], HttpResponse | None]
    ) -> None:
        """Create the check. ``request`` returns a server's response, or None if there is none."""
        self._cluster = cluster
        self._request = request
        self._rng = cluster.scheduler.random("lasting fault")
        self._members = cluster.checker.voter_sets.member_servers
        self._situation = ""

    def check_drawn(self, timeout: float) -> None:
        """Check one fault and one choice of timeouts, both drawn from the seed."""
        rng = self._rng
        if len(self._cluster.checker.members.voters) >= 3:
            self.restart_with(rng.choice([{}, rng.choice(TIMEOUTS)]), timeout)
            self.check(rng.choice(list(LastingFault)), on_all=rng.random() < 0.6)

    def restart_with(self, timeouts: dict[str, Any], timeout: float) -> None:
        """Restart all servers with default limits and the given timeouts, and wait until they have caught up."""
        cluster, checks = self._cluster, FinalChecks(self._cluster)
        cluster.scheduler.record("timeouts", timeouts)
        for server in cluster.servers.values():
            cluster.crash(server)
            server.settings = {}  # A priority would move the leadership.
        cluster.config = Config(**timeouts, lease_reads=cluster.config.lease_reads)
        cluster.use_limits(Limits())
        checks.check_liveness(timeout)
        checks.check_equal_states(timeout)

    def check(self, fault: LastingFault, on_all: bool) -> None:
        """Inject a fault on all members or only on the leader, observe the cluster, and heal the fault.

        Raises:
            Violation: If writes stop or leadership moves without need, or if the status is wrong.
        """
        cluster, leader = self._cluster, self._cluster.leader()
        patience = patience_of(cluster.config)
        is_slow = fault in SLOW_FAULTS
        self._situation = f"with {fault} on {'every member' if on_all else f'the leader {leader.id}'}"
        cluster.scheduler.record("lasting fault", self._situation)
        hang = 2 * patience + _WRITE_SECONDS  # It must outlast the observation, or a second hang would start.
        for server in self._members() if on_all else [leader]:
            inject(cluster, fault, server, SLOW_SECONDS if is_slow else hang)
        elections = self._allowed_elections(fault, on_all)
        # Slowness alone must not interrupt writes for as long as it takes to detect a stall.
        max_gap = patience - _REPORT_SECONDS + _WRITE_SECONDS if is_slow else patience
        self._observe(max_gap, elections, must_progress=is_slow or not on_all)
        if is_slow and not self._is_healthy():
            raise self._violation("health", "writes succeed, but health is not reported")
        if is_slow and on_all:
            cluster.crash(leader, power_loss=True)
            self._await("I14", "no write succeeded after the leader failed", 2 * patience, self._write)
        cluster.heal()
        for server in self._members():
            server.fsm_delay = server.disk.slow_by = 0.0
        cluster.revive_all()
        self._await("I14", "no write succeeded after the fault ended", 2 * patience, self._write)
        self._await("health", "health was not reported after the fault ended", patience, self._is_healthy)

    def _allowed_elections(self, fault: LastingFault, on_all: bool) -> int:
        """Return how many new leaders the fault justifies."""
        if fault is LastingFault.LARGE_MESSAGES_LOST and on_all:
            return len(self._members())  # Only leading shows whether a member's large messages arrive.
        return 0 if on_all or fault in (LastingFault.SLOW_LINKS, LastingFault.SLOW_FSM) else 1

    def _observe(self, max_gap: float, elections: int, must_progress: bool) -> None:
        """Observe the cluster for twice ``max_gap``, the seconds allowed between two successful writes."""
        cluster, leaders = self._cluster, self._cluster.checker.observed.leaders
        end, max_leaders = cluster.now + 2 * max_gap, len(leaders) + elections
        written_at = progressed_at = cluster.now
        writer, applied = None, 0

        def write() -> None:
            nonlocal written_at
            if self._write():
                written_at = cluster.now

        while cluster.now < end:
            if writer is None or writer.ended:
                writer = cluster.scheduler.spawn("lasting-writer", write)
            leader = cluster.current_leader()
            if leader is not None and leader.raft.applied_index > applied:
                progressed_at, applied = cluster.now, leader.raft.applied_index
            if len(leaders) > max_leaders or (leader is None and not elections):
                raise self._violation("office", f"a leader lost its role (elections allowed: {elections})")
            if cluster.now - progressed_at > _REPORT_SECONDS and self._is_healthy():
                raise self._violation("health", f"health is reported {_REPORT_SECONDS:g} s into a stall")
            if must_progress and cluster.now - written_at > max_gap:
                raise self._violation("I14", f"no write succeeded for {max_gap:g} s")
            cluster.run(_POLL_INTERVAL)

    def _write(self) -> bool:
        """Write a value that needs a large message, and return whether the leader acknowledged it."""
        leader = self._cluster.current_leader()
        request = HttpRequest("PUT", f"/v1/keys/lasting?timeout={_WRITE_SECONDS}", bytes(MAX_MESSAGE_BYTES))
        response = None if leader is None else self._request(leader, request)
        return response is not None and response.status == 204

    def _is_healthy(self) -> bool:
        """Return whether a random member reports that the cluster is healthy."""
        server = self._rng.choice(self._members())
        response = self._request(server, HttpRequest("GET", "/v1/status"))
        return response is not None and json.loads(response.body)["healthy"]

    def _await(self, invariant: str, failure: str, seconds: float, condition: Callable[[], bool]) -> None:
        deadline = self._cluster.now + seconds
        while not condition():
            if self._cluster.now > deadline:
                raise self._violation(invariant, f"{failure}, within {seconds:g} s")
            self._cluster.run(_POLL_INTERVAL)

    def _violation(self, invariant: str, description: str) -> Violation:
        return Violation(invariant, f"{self._situation}, {description}")
