"""Measures the latency of a healthy cluster, to find lost wake-ups."""

from collections.abc import Callable
from functools import partial

from pyraft.core.state.node_state import RaftState
from pyraft.errors import RaftError
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim.policies import Policy, PriorityPolicy
from pyraft.testing.sim.server import SimServer

from .latency import LatencyScenarios, LoadChecks

_ROUNDS = 30
_PATTERNS = ((1, 1, 0.00003), (1, 1, 0.003), (4, 1, 0.002), (1, 6, 0.001))
"""Load patterns: batches per caller, barriers per batch, and seconds over which the callers start.

A wake-up is most easily lost when it arrives while an earlier one is being handled.
"""
_PRIORITY_CHANGE_STEPS = (8, 20, 60)
"""The number of steps after which the running thread drops to the lowest priority."""
_TIMEOUT = 5.0  # Seconds to wait for a barrier.
_MAX_STREAMS_PER_PEER = 3  # Streams that a leader may open to each peer, which may have just restarted.
_LATENCY = 0.02  # Seconds, with a network and disks that take about a millisecond.
_LONGER_LATENCY = 0.06  # Seconds, under line preemption or when commands wait for the state machine.
_AMPLE_BYTES = 1 << 20  # More bytes than the check ever has in flight.
_ATTEMPTS = 5


class LatencyCheck:
    """Runs rounds of barriers against the leader, and then the checks in latency.py."""

    def __init__(self, cluster: BaseCluster, on_violation: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._on_violation = on_violation
        self._scenarios = LatencyScenarios(cluster, on_violation)
        self._load = LoadChecks(cluster, on_violation)

    def check_latency(self) -> None:
        """Check that barriers on a healthy cluster complete within a few round trips.

        The next event or timer compensates for a lost wake-up, so increased latency is its only symptom.
        """
        cluster = self._cluster
        cluster.run(cluster.held_for() + 0.1)
        jitter = cluster.network.conditions.jitter
        cluster.network.conditions.jitter = 0.0
        for server in cluster.servers.values():
            server.disk.conditions.commit_time = 0.0002
        for attempt in range(_ATTEMPTS):
            leader = cluster.leader()
            if self._run_attempt(leader, attempt):
                cluster.network.conditions.jitter = jitter
                self._scenarios.check_barrier(leader)
                self._scenarios.check_catching_up(leader)
                self._scenarios.check_failed_transfer(leader)
                self._scenarios.check_needless_candidate(cluster.leader())
                self._load.check_concurrent_reads(cluster.leader())
                self._load.check_snapshots(cluster.leader())
                self._load.check_app_rpcs(cluster.leader())
                self._scenarios.check_readmission(cluster.leader())
                return
        self._on_violation("latency", "no leader stayed in place for a second on a healthy cluster")
        cluster.run(0)

    def check_shutdown_under_load(self) -> None:
        """Shut down the leader, if there is one, while it has commands in flight."""
        leader = self._cluster.current_leader()
        if leader is not None:
            self._scenarios.check_shutdown_under_load(leader)

    @property
    def _latency(self) -> float:
        has_capacity = self._cluster.config.max_uncommitted_bytes >= _AMPLE_BYTES
        return _LATENCY if self._cluster.scheduler.lines is None and has_capacity else _LONGER_LATENCY

    def _run_attempt(self, leader: SimServer, attempt: int) -> bool:
        """Run all rounds against ``leader``. Return False if it loses leadership."""
        scheduler = self._cluster.scheduler
        policy = scheduler.policy
        try:
            return self._rounds(leader, attempt, policy)
        finally:
            scheduler.policy = policy

    def _rounds(self, leader: SimServer, attempt: int, original_policy: Policy) -> bool:
        cluster = self._cluster
        rng = cluster.scheduler.random(f"drill:{attempt}")
        opened = cluster.network.streams_opened[leader.address]
        for number in range(_ROUNDS):
            if number % 4:
                cluster.scheduler.policy = priority_policy = PriorityPolicy(
                    rng.choice(_PRIORITY_CHANGE_STEPS)
                )
                priority_policy.seed(cluster.scheduler.random(f"drill:{attempt}:{number}"))
            else:
                cluster.scheduler.policy = original_policy
            latencies: list[float] = []
            errors: list[BaseException] = []
            callers = 2 + int(rng.random() * 3)
            batches, batch_size, spread = rng.choice(_PATTERNS)
            if leader.raft is not None:
                self._scenarios.await_applied(leader, leader.raft.last_index + callers * batches * batch_size)
            for _ in range(callers):
                work = partial(
                    self._submit_barriers,
                    leader,
                    rng.random() * spread,
                    batches,
                    batch_size,
                    latencies,
                    errors,
                )
                cluster.scheduler.spawn(f"drill-{leader.id}", work, leader.group)
            deadline = cluster.now + _TIMEOUT
            while len(latencies) < callers * batches and not errors and cluster.now < deadline:
                cluster.run(0.002)
            if leader.raft is None or leader.raft.state is not RaftState.LEADER or errors:
                return False
            longest = max(latencies) if len(latencies) == callers * batches else _TIMEOUT
            if longest > self._latency:
                self._on_violation(
                    "latency", f"a barrier on {leader.id} took {longest:.3f} s on a healthy cluster"
                )
            self._check_followers(leader, leader.raft.last_index)
            self._scenarios.check_woken()
            cluster.run(rng.choice([0.0, 0.0, 0.003, 0.05]))
        self._check_streams(leader, cluster.network.streams_opened[leader.address] - opened)
        return True

    def _check_streams(self, leader: SimServer, opened: int) -> None:
        """Check that the leader kept its replication streams open while the cluster was healthy."""
        if opened > _MAX_STREAMS_PER_PEER * (len(self._cluster.servers) - 1):
            self._on_violation(
                "latency", f"{leader.id} opened {opened} streams to its peers on a healthy cluster"
            )
            self._cluster.run(0)

    def _submit_barriers(
        self,
        leader: SimServer,
        delay: float,
        batches: int,
        batch_size: int,
        latencies: list[float],
        errors: list[BaseException],
    ) -> None:
        """Submit batches of barriers from a thread of the leader's process, and record each latency."""
        scheduler, raft = self._cluster.scheduler, leader.raft
        assert raft is not None
        scheduler.sleep(delay)
        try:
            for _ in range(batches):
                started_at = scheduler.time
                for future in [raft.barrier(_TIMEOUT) for _ in range(batch_size)]:
                    future.result(_TIMEOUT)
                latencies.append(scheduler.time - started_at)
        except TimeoutError:
            latencies.append(_TIMEOUT)
        except RaftError as error:
            errors.append(error)

    def _check_followers(self, leader: SimServer, last: int) -> None:
        """Check that followers receive entries immediately and apply them after about ``commit_timeout``."""
        timeouts = {
            "last_index": self._latency,
            "applied_index": 2.2 * self._cluster.config.commit_timeout + self._latency,
        }
        for attribute, seconds in timeouts.items():
            behind = self._behind(attribute, last)
            deadline = self._cluster.now + seconds
            while behind and self._cluster.now < deadline:
                self._cluster.run(0.002)
                behind = self._behind(attribute, last)
            if leader.raft is None or leader.raft.state is not RaftState.LEADER:
                return
            if behind:
                self._on_violation(
                    "latency",
                    f"the {attribute} of {', '.join(behind)} did not reach {last} within {seconds:.3f} s on a "
                    "healthy cluster",
                )
                self._cluster.run(0)

    def _behind(self, attribute: str, last: int) -> list[str]:
        return [
            server.id
            for server in self._cluster.checker.voter_sets.member_servers()
            if server.raft is None or getattr(server.raft, attribute) < last
        ]
