"""The final checks of the project's own tests and seeds."""

from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any

from pyraft.core.state.node_state import RaftState
from pyraft.errors import CommandTooLargeError, EnqueueTimeoutError, RaftError
from pyraft.log import Log
from pyraft.runtime.limits import Limits
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.liveness.final import _QUIESCENCE_TIMEOUT, FinalChecks, QuiescenceCheck
from pyraft.testing.sim.server import SimServer
from pyraft.testing.sim.tasks import ServerDownError
from pyraft.testing.sim.violation import Violation
from pyraft.transport._snapshot_stream import DEAD_SECONDS

from .drill import LatencyCheck
from .latency import LoadChecks
from .leadership import LeadershipChecks, MinorityLossChecks

# Further election timeouts for recovery. Without pre-votes, servers that cannot win may spoil dozens of terms.
_IDLE_ELECTIONS = 5
_IDLE_ELECTIONS_WITHOUT_PRE_VOTE = 100
_BARRIER_TIMEOUT = 3.0
_MINIMAL_LIMITS: Any = {"max_command_bytes": 1, "max_uncommitted_bytes": 1, "max_uncommitted_entries": 1}


class ThoroughChecks(FinalChecks):
    """Adds the checks of limits, of latency, of the loss of a minority and of leadership."""

    def __init__(self, cluster: BaseCluster) -> None:
        super().__init__(cluster)
        self._quiescence = ThoroughQuiescenceCheck(cluster, cluster.checker.violate)
        self._minority_loss = MinorityLossChecks(cluster, cluster.checker.violate)
        self._leadership = LeadershipChecks(cluster, cluster.checker.violate)
        self._load = LoadChecks(cluster, cluster.checker.violate)
        self._latency = LatencyCheck(cluster, cluster.checker.violate)

    def check_idle(self) -> SimServer:
        """Check that the members catch up and resolve every future without further requests. Return the leader.

        Raises:
            Violation: If they do not.
        """
        cluster = self._cluster
        elections = _IDLE_ELECTIONS if cluster.config.pre_vote else _IDLE_ELECTIONS_WITHOUT_PRE_VOTE
        timeout = _QUIESCENCE_TIMEOUT + elections * cluster.config.election_timeout
        deadline, grace = cluster.now + timeout, 0.0
        while True:
            cluster.scheduler.sleep(cluster.config.heartbeat_timeout / 5)
            problem: str | None = "not every member has caught up with a leader"
            if self._all_caught_up() and (leader := cluster.current_leader()) is not None:
                members = self._checker.voter_sets.member_servers()
                problem = next(chain.from_iterable(map(self._quiescence.pending_calls, members)), None)
                if problem is None:
                    return leader
            if cluster.network.has_dead_snapshots:
                grace = DEAD_SECONDS
            if cluster.now > deadline + grace:
                raise Violation("rest", f"the faults have ended and the cluster is idle, but {problem}")

    def check_latency(self) -> None:
        """Check that requests to a healthy cluster complete within a few round trips."""
        limits = self._cluster.limits
        # Small limits legitimately increase latency, so measure it with the defaults.
        self._cluster.use_limits(Limits())
        self._latency.check_latency()
        self._cluster.use_limits(limits)

    def check_further_failures(self, timeout: float) -> None:
        """Also lose a minority, resume a deposed leader and transfer leadership. This may remove servers."""
        super().check_further_failures(timeout)
        self._minority_loss.check_one_way_partition()
        self._minority_loss.check_permanent_failures()
        self.check_equal_states(timeout)  # includes the servers that the previous check took down
        self._load.check_resumed_leader()
        self.check_equal_states(timeout)
        self._leadership.check()

    def check_shutdown(self) -> None:
        """Begin the shutdown under load, unless the seed is short."""
        if not self._cluster._is_short:
            self._latency.check_shutdown_under_load()
        super().check_shutdown()


class ThoroughQuiescenceCheck(QuiescenceCheck):
    """Also probes the limits of the idle leader."""

    def check(self) -> None:
        super().check()
        self._check_unapplied()
        self._check_command_limit()

    def _check_command_limit(self) -> None:
        """Check that a command is rejected if only its extensions take it over ``max_command_bytes``."""
        cluster = self._cluster
        leader = cluster.leader()
        # apply_log ignores the encoding, and computing it would copy many megabytes.
        command = Log(data=b"?", extensions=bytes(cluster.config.max_command_bytes), encoded=b"")
        with suppress(CommandTooLargeError, ServerDownError):
            leader.raft.apply_log(command, 0.0)
            self._on_violation("limit", f"{leader.id} accepted a command that exceeds max_command_bytes")
            cluster.run(0)

    def _check_unapplied(self) -> None:
        """Check that the leader's counters of unapplied entries are back at zero.

        With the limits set to their minimum, the leader accepts a barrier only if those counters are zero.
        """
        leader = self._cluster.leader()
        context = leader.raft._node.context
        config, context.config = context.config, replace(context.config, **_MINIMAL_LIMITS)
        try:
            leader.raft.barrier(_BARRIER_TIMEOUT).result(_BARRIER_TIMEOUT)
        except TimeoutError, EnqueueTimeoutError:
            if leader.raft.state is RaftState.LEADER:
                self._on_violation(
                    "rest",
                    f"the cluster is idle, but {leader.id} is still waiting for its state machine to "
                    "apply entries",
                )
                self._cluster.run(0)
        except RaftError, ServerDownError:
            pass  # Leadership changed.
        finally:
            context.config = config
