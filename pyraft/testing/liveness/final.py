"""The checks at the end of a run, after all faults have healed.

They require progress, equal states, quiescence and a clean shutdown. A quiescent cluster has compacted logs,
counters at zero and no pending calls. ``SimCluster.check`` calls the checks, which raise ``Violation``. Strings such as
"I14" and "rest" are the IDs of invariants in docs/design/simulator.md.
"""

from collections.abc import Callable, Iterator

from ...core.rules.bootstrap import is_caught_up
from ...core.rules.election import LogPosition, predates_catch_up
from ...errors import RaftError
from ..checkers.futures import ApiCallKind
from ..harness.cluster import BaseCluster
from ..harness.on_disk import comparable_state
from ..sim.server import SimServer
from ..sim.tasks import ServerDownError
from ..sim.violation import Violation
from .crash_recovery import CrashRecoveryCheck

_READ_TIMEOUT = 10.0  # Virtual seconds, on a healthy cluster.

# Virtual seconds. A log may have thousands of entries that are compacted one at a time.
_QUIESCENCE_TIMEOUT = 10.0
_POLL_INTERVAL = 0.02


class FinalChecks:
    def __init__(self, cluster: BaseCluster) -> None:
        self._cluster = cluster
        self._checker = cluster.checker
        self._quiescence = QuiescenceCheck(cluster, cluster.checker.violate)

    def check_liveness(self, timeout: float) -> None:
        """Check that a leader is elected and a new command succeeds within ``timeout`` seconds."""
        cluster = self._cluster
        cluster.run(min(cluster.held_for(), timeout))
        deadline = cluster.now + timeout
        while cluster.now < deadline:
            cluster.revive_all()  # A server may still stop when it reads a record that was corrupted earlier.
            leader = cluster.current_leader()
            if leader is not None and leader.raft is not None:
                try:
                    leader.raft.barrier(1.0).result(2.0)
                    self._checker.healthy_since = cluster.now
                    return
                except RaftError, TimeoutError, ServerDownError:
                    pass  # An earlier fault may still crash a server.
            cluster.run(0.05)
        raise Violation(
            "I14",
            f"no new command succeeded within {timeout:g} s after the faults ended\n{cluster.describe()}",
        )

    def check_equal_states(self, timeout: float) -> None:
        """Check that every server applies the entire log within ``timeout`` seconds, and reaches the same state."""
        cluster = self._cluster
        try:
            cluster.run_until(self._all_caught_up, timeout)
        except TimeoutError as error:
            raise Violation("I14", "not every server caught up after the faults ended") from error
        states: dict[bytes, str] = {}
        for server in self._checker.voter_sets.member_servers():
            if server.fsm is not None:
                states.setdefault(comparable_state(server.fsm), server.id)
        if len(states) > 1:
            raise Violation(
                "I5", f"the states of {' and '.join(states.values())} differ after applying the same log"
            )

    def _all_caught_up(self) -> bool:
        self._cluster.revive_all()
        leader = self._cluster.current_leader()
        if leader is None or leader.raft is None:
            return False
        if self._cluster.network.has_dead_snapshots:  # A snapshot is being sent over a dead connection.
            if self._cluster._is_short:  # Waiting for its timeout would cost as much as ten short runs.
                self._cluster.network.reset_dead_snapshots()
            # The leader cannot use a caught-up peer while it awaits that peer's snapshot response.
            return False
        last = leader.raft.last_index
        return all(
            server.is_serving and server.raft is not None and server.raft.applied_index == last
            for server in self._checker.voter_sets.member_servers()
        )

    def check_reads(self) -> None:
        """Check that a linearizable read succeeds on every member."""
        for server in self._checker.voter_sets.member_servers():
            if server.raft is None:
                continue
            call = self._checker.api_calls.prepare(server, ApiCallKind.READ)
            future = server.raft.read_index(_READ_TIMEOUT)
            self._checker.api_calls.track(call, future)
            try:
                future.result(_READ_TIMEOUT + 1.0)
            except (RaftError, TimeoutError, ServerDownError) as error:
                raise Violation(
                    "I14", f"a read on {server.id} failed on a healthy cluster: {error!r}"
                ) from error

    def check_quiescence(self) -> None:
        self._quiescence.check()

    def check_latency(self) -> None:
        """Do nothing. The project's own fuzzer measures here how quickly the healthy cluster responds."""

    def check_further_failures(self, timeout: float) -> None:
        """Crash servers between durable steps, and check that they restart with equal states."""
        CrashRecoveryCheck(self._cluster).check()
        self.check_equal_states(timeout)
        self.check_quiescence()

    def check_shutdown(self) -> None:
        """Check that every server shuts down on request and leaves no threads or pending futures.

        Raises:
            Violation: If a server leaves any, or had stopped itself without a valid reason.
        """
        for server in self._cluster.servers.values():
            if server.raft is None or not server.is_up:
                continue
            self._checker.shutdowns.check_failure(server)
            server.raft.shutdown().result(60.0)
            self._checker.shutdowns.check_stopped(server, server.group)


class QuiescenceCheck:
    """Checks that the members of an idle cluster have no work left."""

    def __init__(self, cluster: BaseCluster, on_violation: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._on_violation = on_violation

    def check(self) -> None:
        """Wait until the cluster is quiescent, and report the first unmet condition on timeout."""
        cluster = self._cluster
        deadline = cluster.now + _QUIESCENCE_TIMEOUT + 2 * cluster.config.election_timeout
        while (problem := next(self._cluster_problems(), None)) is not None:
            if cluster.now >= deadline:
                self._on_violation("rest", f"the cluster is idle, but {problem}")
            cluster.run(_POLL_INTERVAL)

    def _cluster_problems(self) -> Iterator[str]:
        members = self._cluster.checker.voter_sets.member_servers()
        for server in members:
            if server.is_serving:
                yield from self.server_problems(server)
        if all(server.is_serving for server in members):
            yield from self._wiped_disk_problems()

    def _wiped_disk_problems(self) -> Iterator[str]:
        """Yield a message for each member that lost its disk and cannot vote yet.

        Catching up requires all other members to be reachable, but must not require a new command.
        """
        checker = self._cluster.checker
        for server in checker.voter_sets.member_servers():
            catch_up = checker.seen(server.id).hard_state.catch_up
            if catch_up is not None and not catch_up.is_joining:
                yield f"{server.id} lost its disk and cannot vote yet"

    def server_problems(self, server: SimServer) -> Iterator[str]:
        """Yield a message for each sign that the server is not quiescent."""
        yield from self.outstanding_writes(server)
        yield from self._counter_problems(server)
        yield from self.pending_calls(server)

    def outstanding_writes(self, server: SimServer) -> Iterator[str]:
        """Yield a message for each outstanding write that the server can complete without its peers."""
        yield from self._compaction_problems(server)
        yield from self._catch_up_problems(server)

    def pending_calls(self, server: SimServer) -> Iterator[str]:
        """Yield messages for the calls and commands that are still pending on the server."""
        for label in self._cluster.checker.api_calls.pending_kinds(server.group):
            yield f"a {label} call on {server.id} is still pending"
        if commands := self._cluster.checker.futures.pending(server.group):
            yield f"{commands} commands on {server.id} are still pending"

    def _compaction_problems(self, server: SimServer) -> Iterator[str]:
        """Yield a message if the log retains more than ``trailing_logs`` entries that the snapshot covers."""
        first, snapshot = server.disk.first_index, server.raft._node.context.state.log.snapshot.index
        if first and first <= snapshot - self._cluster.config.trailing_logs:
            yield (
                f"{server.id} has not compacted its log, which starts at entry {first} although its "
                f"snapshot ends at {snapshot}"
            )

    def _catch_up_problems(self, server: SimServer) -> Iterator[str]:
        """Yield a message if the server has reached its catch-up target but has not resumed voting."""
        state = server.raft._state
        catch_up, log = state.hard_state.catch_up, state.log
        committed = LogPosition(log.term_at(state.commit_index) or 0, state.commit_index)
        if predates_catch_up(catch_up, log.last.term):
            return
        if catch_up is not None and is_caught_up(catch_up, committed, log.last):
            yield f"{server.id} has reached its catch-up target and still cannot vote"

    def _counter_problems(self, server: SimServer) -> Iterator[str]:
        context = server.raft._node.context
        log, chunks = context.state.log, context.state.log._recent
        counters = {
            "bytes of queued commands": context.proposals.waiting_bytes,
            "bytes of queued requests": context.rpc_backlog.size,
            "awaited entries": len(context.fsm.waits.awaited),
            "excess entries in memory": log._recent_count - sum([len(chunk.logs) for chunk in chunks]),
            "excess bytes of entries in memory": log._recent_size - sum([chunk.size for chunk in chunks]),
            **{
                f"requests in flight to {peer}": replication.in_flight
                for peer, replication in server.sessions.items()
                if self._cluster.checker.members.find(peer) is not None
            },
            **{
                f"bytes in flight to {peer}": replication.in_flight_bytes()
                for peer, replication in server.sessions.items()
                if self._cluster.checker.members.find(peer) is not None
            },
        }
        for description, count in counters.items():
            if count:
                yield f"{server.id} counts {count} {description}"
