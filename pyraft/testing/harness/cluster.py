"""The servers of a simulated cluster, and the operations on them: run, partition, crash and restart.

``SimCluster`` inherits these operations, and tests and faults call them. ``scheduler.record`` adds an event to the
failure report, and ``checker`` observes the run and checks the invariants.
"""

import itertools
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from time import perf_counter
from typing import Any

from ...config import Config
from ...configuration import Configuration
from ...core.state.node_state import RaftState
from ...errors import ConfigError, CorruptStoreError, RaftError
from ...fsm import FSM
from ...log import Log
from ...runtime.limits import Limits
from ..checkers.invariants import InvariantChecker
from ..checkers.linearizability import Operation, Restored
from ..checkers.shutdown import ErrorLog
from ..checkers.state import ObservedServer
from ..sim.arguments import (
    check_callable,
    check_count,
    check_seconds,
)
from ..sim.determinism import guarded
from ..sim.disk import CRASH_POINTS, DiskImage, SimDisk
from ..sim.network import SimNetwork
from ..sim.policies import Policy
from ..sim.runtime import SimClock, SimRuntime, SimSignal
from ..sim.scheduler import Scheduler
from ..sim.server import SimServer
from ..sim.stores import MinimalSimStore, SimStore
from ..sim.tasks import SimTask, SimulationError, TaskGroup
from ..sim.threads import one_cpu
from ..sim.violation import Violation
from ..sim_kv import CommandRefused, KvFsm, OnDiskKvFsm, on_disk_with_sessions
from .boot import boot, bootstrap
from .on_disk import comparable_state, restored_copy
from .trace import Recorder

_POLL_INTERVAL = 0.01  # virtual seconds between two polls of a condition
_EVENTS_IN_NOTE = 60

EVENTS_HEADING = "\nlatest events:"
"""The heading that separates the cluster's state from the events in a failure's note."""

FsmFactory = Callable[[], FSM]


class BaseCluster:
    """A simulated cluster without clients, faults or final checks.

    ``SimCluster`` adds those, validates the arguments and documents the attributes.
    """

    _has_builtin_fsm = False  # True if the FSM uses no threading.local, so that tasks may be greenlets.
    _has_mixed_code = False  # Set if the servers run releases that may encode equal results differently.
    _is_short = False  # Whether ``check`` omits the checks that add load and further failures.
    _network_class = SimNetwork  # The project's own tests put a subclass here.
    store_class: type[MinimalSimStore] = SimStore

    def __init__(
        self,
        servers: int,
        seed: int,
        fsm: FsmFactory,
        config: Config | None,
        policy: Policy | None,
        preempt_lines: float,
        recorder: Recorder | None,
        limits: Limits | None,
    ) -> None:
        self.seed = seed
        may_share_thread = self._has_builtin_fsm or fsm in (KvFsm, OnDiskKvFsm, on_disk_with_sessions)
        self.scheduler = Scheduler(seed, policy, preempt_lines, may_share_thread=may_share_thread)
        self.checker = InvariantChecker(self)
        # A lambda, because a workload may later replace ``logged_error`` to accept the errors that it provokes.
        self._error_log = ErrorLog(self.scheduler, lambda *error: self.checker.logged_error(*error))
        self._error_log.install()
        self.network = self._network_class(self.scheduler, [self.checker])
        self.world = SimRuntime(self.scheduler)
        self.history: list[Operation] = []
        self.config = config or Config()
        self.limits = limits or Limits()
        self.real_seconds = 0.0
        self.make_fsm = fsm
        factory = getattr(fsm, "func", fsm)  # It may be a ``partial``.
        sources = getattr(factory, "__mro__", [factory])
        self.scheduler.simulate_locks(getattr(source, "__module__", "") for source in sources)
        self.commands: list[Operation] = []
        self.restores: list[Restored] = []
        self.askers: list[SimTask] = []  # The tasks that make API calls on behalf of faults.
        self._is_closed = False
        self._faults_active = True
        self.is_recovering = False
        self.clients_wait = False
        self.strikes: list[tuple[int, int]] = []
        self.refusal: Callable[[bytes], CommandRefused | None] = lambda command: None
        self.servers: dict[str, SimServer] = {}
        for number in range(1, servers + 1):
            self._make_server(f"n{number}")
        self.configuration = Configuration.of_voters({s.id: s.address for s in self.servers.values()})
        self._recorder = recorder
        if recorder is not None:
            recorder.attach(self)
        with one_cpu():
            for server in self.servers.values():
                self._bootstrap(server)
                self._start(server)

    def _bootstrap(self, server: SimServer) -> None:
        bootstrap(self, server)

    def _new_fsm(self, server: SimServer) -> FSM:
        return self.make_fsm()

    # -- time ------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """The virtual seconds elapsed since the cluster was created."""
        return self.scheduler.time

    def run(self, seconds: float) -> None:
        """Advance the simulation by ``seconds`` of virtual time.

        Raises:
            Violation: If an invariant is violated.
            SimulationError: If a thread dies or the simulation deadlocks.
        """
        check_seconds("seconds", seconds)
        self._check_open()
        started = perf_counter()
        try:
            with one_cpu():
                self.scheduler.sleep(seconds)
        except BaseException as failure:
            self._explain(failure)
            raise
        finally:
            self.real_seconds += perf_counter() - started

    def run_until(self, condition: Callable[[], Any], timeout: float = 30.0) -> None:
        """Advance the simulation until ``condition()`` is true.

        Raises:
            TimeoutError: If the condition is still false after ``timeout`` virtual seconds.
        """
        check_callable("condition", condition, "whether to stop")
        check_seconds("timeout", timeout)
        deadline = self.now + timeout
        with one_cpu(), guarded():
            while not condition():
                if self.now >= deadline:
                    name = getattr(condition, "__qualname__", condition)
                    raise TimeoutError(
                        f"seed {self.seed}: condition not met within {timeout:g} virtual s: {name}\n"
                        f"{self.describe()}"
                    )
                self.run(_POLL_INTERVAL)

    # -- inspection ------------------------------------------------------------------------------

    @property
    def is_on_disk(self) -> bool:
        """Whether the state machine keeps its state on disk."""
        return any(server.disk.state is not None for server in self.servers.values())

    def current_leader(self) -> SimServer | None:
        """Return the server that reports being the leader in the highest term, or None if there is none."""
        leaders = [
            server
            for server in self.servers.values()
            if server.is_serving and server.raft is not None and server.raft.state is RaftState.LEADER
        ]
        return max(leaders, key=lambda s: s.raft.term if s.raft else 0, default=None)

    def leader(self, timeout: float = 60.0) -> SimServer:
        """Return the leader, advancing the simulation until there is one.

        Raises:
            TimeoutError: If no leader is elected within ``timeout`` virtual seconds.
        """
        self.run_until(self.current_leader, timeout)
        leader = self.current_leader()
        assert leader is not None
        return leader

    def describe(self) -> str:
        """Return a summary of the cluster's state, with one line per server."""
        lines = [f"virtual time {self.now:.3f} s, step {self.scheduler.steps}"]
        for server in self.servers.values():
            raft = server.raft
            if raft is None or not server.is_up:
                lines.append(
                    f"  {server.id}: down, last index on disk {server.disk.last_index} "
                    f"{server.boot_error or ''}"
                )
                continue
            lines.append(
                f"  {server.id}: {raft.state} term={raft.term} leader={raft.leader_id} last={raft.last_index} "
                f"commit={raft.commit_index} applied={raft.applied_index}"
                f"{' frozen' if server.is_frozen else ''}{f' failure={raft.failure}' if raft.failure else ''}"
            )
        if self.current_leader() is None:
            lines += self.checker.messages.explain_no_leader()
        return "\n".join(lines)

    # -- operations ------------------------------------------------------------------------------

    def partition(self, *groups: Iterable[SimServer | str] | SimServer | str) -> None:
        """Partition the network so that servers reach only their own group.

        Servers that are not listed form one additional group.

        Raises:
            ConfigError: If a server is unknown or is listed more than once.
        """
        listed = [[group] if isinstance(group, str | SimServer) else list(group) for group in groups]
        ids = [self._server(server).id for group in listed for server in group]
        for id in ids:
            if ids.count(id) > 1:
                raise ConfigError(f"{id} is listed more than once; put each server in only one group")
        self.network.partition(*[[self._server(server).address for server in group] for group in listed])
        self.scheduler.record(
            "partition", [[self._server(server).id for server in group] for group in listed]
        )

    def block(self, src: SimServer | str, dst: SimServer | str) -> None:
        """Drop messages from ``src`` to ``dst``. The opposite direction is unaffected."""
        self.network.block(self._server(src).address, self._server(dst).address)
        self.scheduler.record("block", self._server(src).id, self._server(dst).id)

    def heal(self) -> None:
        """Remove all partitions, one-way blocks and link delays."""
        self._check_open()
        self.network.heal()
        self.scheduler.record("heal")

    def crash(self, server: SimServer | str, power_loss: bool = False) -> None:
        """Kill a server's process. Do nothing if the server is already down.

        With ``power_loss``, the machine fails too: unsynced writes may be lost, and peers receive no
        connection reset. An on-disk state machine is closed, and after a power loss its directory goes back
        to a random commit that is no older than its last ``sync``.
        """
        server = self._server(server)
        if not server.is_up:
            return
        self.scheduler.record("power loss" if power_loss else "crash", server.group.name)
        self.checker.crashing(server)
        self.thaw(server)
        transaction, lost_before = server.disk.in_flight, server.disk.counts["cut"]  # "cut" means lost
        if power_loss:
            server.disk.lose_power()
        else:
            server.disk.crash()
        self.checker.coverage_observer.crashed(transaction, landed=server.disk.counts["cut"] == lost_before)
        server.disk.at_point = None
        self._kill(server, power_loss)
        if not power_loss:
            self.network.reset_connections(server.address)
        for caller in list(server.callers):
            caller.set_without_switch()
        server.callers.clear()
        server.raft = None

    def _kill(self, server: SimServer, power_loss: bool) -> None:
        """Kill the server's threads, and leave its on-disk state as the crash would."""
        state = server.disk.state
        # A killed thread still runs its cleanup code, which deletes the state's real files if the server was starting.
        # A real crash would leave those files, so copy them now and put them back below.
        during_start = state.copy() if state is not None and server.raft is None else None
        self.scheduler.kill(server.group)
        if state is None:
            return
        state.crash()
        if during_start is not None:
            state.write(during_start)
        index = state.index
        if power_loss:
            state.lose_power()
        if state.index != index:
            self.scheduler.record("state goes back", server.id, state.index)
            self.checker.coverage_observer.reached("state commits undone")

    def crash_at(
        self, server: SimServer | str, point: str | None = None, *, times: int = 1, power_loss: bool = False
    ) -> None:
        """Arrange for a server to crash just before or after a durable step. The call does not wait.

        If the server is down, this applies to its next start. Any other crash, another call for the same
        server and ``stop_faults`` cancel the arrangement.

        Args:
            server: The server or its ID.
            point: "before" or "after", followed by a step, such as "after sync". The steps are "commit",
                "sync", "restore" and "install" (the commit that follows a restore) of an on-disk state
                machine, "checkpoint", "compaction" (any deletion from the log without replacement),
                "snapshot" (storing one) and "snapshot removal". None matches every point.
            times: The server crashes when it has reached the point this many times.
            power_loss: As in ``crash``.

        Raises:
            ConfigError: If an argument is invalid.
        """
        target, scheduler = self._server(server), self.scheduler
        if point is not None and point not in CRASH_POINTS:
            raise ConfigError(f"unknown crash point {point!r}; the points are {', '.join(CRASH_POINTS)}")
        check_count("times", times, 1)
        passed = itertools.count(1)

        def crash(group: TaskGroup, reached: str) -> None:
            scheduler.unhold(group)
            if not group.dead:
                self.checker.coverage_observer.reached(f"crashed {reached}")
                self.crash(target, power_loss)

        def at_point(reached: str) -> None:
            group = target.group
            if scheduler.current.group is not group or point not in (None, reached) or next(passed) < times:
                return
            # A thread cannot kill its own server, so suspend the server's threads and let a new thread crash it.
            scheduler.record("crash point", reached)
            scheduler.hold(group, lambda task: task.group is group)
            scheduler.spawn(f"crash-{target.id}", partial(crash, group, reached))
            while True:
                scheduler.park()

        target.disk.at_point = at_point

    def add_server(self, id: str | None = None) -> SimServer:
        """Start and return a new server with an empty disk.

        The server is not a member until ``add_voter`` or ``add_nonvoter`` is called on the leader.

        Args:
            id: The server's ID. Defaults to "n" followed by the next unused number.

        Raises:
            ConfigError: If the ID is invalid or already in use.
        """
        self._check_open()
        if id is None:
            numbers = itertools.count(len(self.servers) + 1)
            id = next(f"n{number}" for number in numbers if f"n{number}" not in self.servers)
        if not id or ":" in id:
            raise ConfigError(f"id must be a non-empty name without a colon, such as 'n6', got {id!r}")
        if id in self.servers:
            raise ConfigError(f"server {id} already exists; server IDs cannot be reused")
        server = self._make_server(id)
        if self._recorder is not None:
            server.disk.watchers.append(self._recorder)
        self.scheduler.record("add server", id)
        self._start(server)
        return server

    def renew(self, server: SimServer | str) -> None:
        """Restart a removed server on a new machine with an empty disk.

        The caller must ensure that no other server still relies on this server's votes or log.
        """
        server = self._server(server)
        self.crash(server, power_loss=True)
        self.scheduler.record("renew", server.id)
        server.disk.wipe()
        server.asks_first = server.is_joining = False
        self.checker.renewed(server.id)
        self._start(server)

    def start_with(
        self, server: SimServer | str, logs: Sequence[Log], values: Sequence[tuple[bytes, bytes]]
    ) -> None:
        """Restart a non-member with a disk that contains ``values`` and the foreign log ``logs``."""
        server = self._server(server)
        self.crash(server, power_loss=True)
        self.scheduler.record("start with foreign log", server.id)
        server.asks_first = False
        server.disk.replace_with(logs, values)
        pairs = zip(logs, self.checker.committed[1:], strict=False)
        common_prefix = sum(
            1 for _ in itertools.takewhile(lambda pair: pair[0].encoded == pair[1].encoded, pairs)
        )
        self.checker.foreign_logs.add(server.id, common_prefix)
        self._start(server)

    def restart(self, server: SimServer | str) -> None:
        """Restart a server, crashing it first if it is running.

        Raises:
            StorageError: If the server cannot use its disk.
        """
        server = self._server(server)
        self.crash(server)
        server.disk.reads_until_failure = None  # Only callers of ``revive`` expect a start to fail.
        self._start(server)
        if server.boot_error is not None:
            raise server.boot_error

    def stop(self, server: SimServer | str, timeout: float = 60.0) -> None:
        """Shut a server down gracefully, and check that the shutdown is clean (invariant I12).

        Other threads may still be using the server. Do nothing if the server is already down.

        Raises:
            TimeoutError: If the shutdown does not finish within ``timeout`` virtual seconds.
        """
        check_seconds("timeout", timeout)
        server = self._server(server)
        raft, group = server.raft, server.group
        if raft is None or not server.is_up:
            return
        self.scheduler.record("stop", group.name)
        self.checker.stopping(server)
        errors: list[RaftError] = []

        def work() -> None:
            try:
                raft.shutdown().result()
            except RaftError as error:
                errors.append(error)

        if not self._run_on(server, group, f"stop-{server.id}", work, timeout):
            raise TimeoutError(
                f"{server.id} did not stop within {timeout:g} virtual s of shutdown()\n"
                f"{self.scheduler.stacks()}"
            )
        if not errors and not group.dead:
            self.scheduler.sleep(0.5)  # let the threads that wait on its futures resume
            self.checker.shutdowns.check_stopped(server, group)

    def freeze(self, server: SimServer | str) -> None:
        """Pause all of a server's threads, as SIGSTOP or a long VM pause would.

        Do nothing if the server is down.
        """
        server = self._server(server)
        if not server.is_up:
            return
        server.is_frozen, server.frozen_at, server.frozen_clock = True, self.now, server.clock.read()
        self.scheduler.record("freeze", server.id)
        self.scheduler.hold(("freeze", server.id), lambda task: task.group is server.group)

    def thaw(self, server: SimServer | str) -> None:
        """Resume a frozen server."""
        server = self._server(server)
        if server.is_frozen:
            server.is_frozen = False
            self.checker.coverage_observer.thawed(self.checker.seen(server.id), self.now - server.frozen_at)
            self.scheduler.record("thaw", server.id)
            self.scheduler.unhold(("freeze", server.id))

    def slow_disk(self, server: SimServer | str, seconds: float, lasting: float = float("inf")) -> None:
        """Slow down a server's disk.

        Args:
            server: The server or its ID.
            seconds: The delay to add to each commit. 0 removes the delay.
            lasting: The virtual seconds for which the delay applies.
        """
        check_seconds("seconds", seconds)
        check_seconds("lasting", lasting, maximum=inf)
        disk = self._server(server).disk
        disk.slow_by = seconds
        disk.slow_until = self.now + lasting

    def use_limits(self, limits: Limits) -> None:
        """Apply new batch and buffer limits to every server."""
        self.limits = limits
        for server in self.servers.values():
            if server.raft is not None:
                context = server.raft._node.context
                context.runtime.limits = context.state.log.limits = limits

    def wipe(self, server: SimServer | str, *, joining: bool = False) -> None:
        """Crash a server and replace its disk with an empty one.

        When restarted, the server runs discovery against its peers until it has stored state again.

        Args:
            joining: Whether to restart the server without a member list instead, like
                ``Raft.open(joining=True)``.
        """
        server = self._server(server)
        self.crash(server, power_loss=True)
        self.scheduler.record("wipe", server.id)
        server.disk.wipe()
        server.asks_first, server.is_joining = not joining, joining
        vars(server).pop("_skips_admission", None)  # back to the default of the class

    def _set_disk_aside(self, server: SimServer) -> tuple[DiskImage, ObservedServer]:
        """Crash a server, and return its disk for ``_swap_disk``. The caller must then replace that disk."""
        self.crash(server, power_loss=True)
        return server.disk.image(), self.checker.seen(server.id)

    def _swap_disk(
        self, server: SimServer, earlier: tuple[DiskImage, ObservedServer]
    ) -> tuple[DiskImage, ObservedServer]:
        """Crash a server, give it back an ``earlier`` disk, and return the one that it had."""
        current = self._set_disk_aside(server)
        self.scheduler.record("swap disk", server.id)
        server.disk.put_back(earlier[0])
        self.checker.disk_returned(server.id, earlier[1])
        return current

    def revive(self, server: SimServer | str) -> None:
        """Restart a failed server as an operator would, replacing its disk if it is corrupt."""
        server = self._server(server)
        if self.is_recovering:
            return
        failure = server.raft.failure if server.raft is not None else server.boot_error
        if isinstance(failure, CorruptStoreError):
            self.wipe(server)
        else:
            self.crash(server)
        failures = server.disk.failed_writes, server.disk.counts["failed_reads"]
        self._start(server)
        # Startup may need to write. If the disk is full or failing, leave the server down until the next
        # attempt.
        has_disk_failed = failures != (server.disk.failed_writes, server.disk.counts["failed_reads"])
        if server.boot_error is not None and not has_disk_failed:
            self.checker.shutdowns.check_start_failure(server, server.boot_error)
            self.wipe(server)
            self._start(server)

    def revive_all(self) -> None:
        """Revive every server that is down or has shut itself down, except removed members that have left."""
        if self.is_recovering:
            return
        for server in self.servers.values():
            if not self._faults_active:
                self._restore_address(server)
            if (
                not server.is_serving
                and not server.is_frozen
                and not self.checker.voter_sets.has_left(server)
            ):
                self.revive(server)

    def _restore_address(self, server: SimServer) -> None:
        """Move a server back to the address at which its peers expect it."""
        address = self.checker.voter_sets.expected_address(server.id, server.address)
        if address != server.address:
            self.crash(server)
            server.address = address
            self.scheduler.record("move", server.id, server.address)

    def written_anew(self, state: bytes) -> bytes:
        """Restore the snapshot ``state`` into a new state machine, and return its ``comparable_state``.

        This method is internal. The checkers use it to compare snapshots.
        """
        with restored_copy(self.make_fsm(), state) as fsm:
            return comparable_state(fsm)

    def held_for(self) -> float:
        """Return the virtual seconds until all current disk delays and clock-read delays have ended."""
        tasks = self.scheduler.tasks()
        return max(
            0.0, max((task.held_until for task in tasks if not task.group.dead), default=0.0) - self.now
        )

    # -- internals -------------------------------------------------------------------------------

    def _server(self, server: SimServer | str) -> SimServer:
        self._check_open()
        if isinstance(server, SimServer) and self.servers.get(server.id) is server:
            return server
        match = self.servers.get(server) if isinstance(server, str) else None
        if match is None:
            raise ConfigError(f"unknown server {server!r}; the servers are {', '.join(self.servers)}")
        return match

    def _check_open(self) -> None:
        if self._is_closed:
            raise SimulationError("the cluster is closed; create a new SimCluster")

    def _make_server(self, id: str) -> SimServer:
        disk = SimDisk(self.scheduler, id, [self.checker])
        offset = self.scheduler.random(f"clock:{id}").random() * 1000
        server = SimServer(id, disk, SimClock(self.scheduler, offset))
        # Copy the dict, because a suspended task may be iterating over it.
        self.servers = {**self.servers, id: server}
        return server

    def _start(self, server: SimServer) -> None:
        """Start a new incarnation of the server and wait for it to boot."""
        server.incarnation += 1
        server.group = group = TaskGroup(f"{server.id}#{server.incarnation}")
        server.raft, server.boot_error = None, None
        self.scheduler.record("start", group.name)
        booting = self.scheduler.spawn(f"boot-{server.id}", partial(boot, self, server, group), group)
        booting.join()

    def _run_on(
        self, server: SimServer, group: TaskGroup, name: str, work: Callable[[], None], timeout: float | None
    ) -> bool:
        """Run ``work`` on a new thread of ``group``. Return whether it ended, or the server crashed, in time."""
        done = SimSignal(self.world)
        server.callers[done] = None  # A crash sets the signal.

        def run() -> None:
            work()
            done.set()

        self.scheduler.spawn(name, run, group)
        in_time = done.wait(timeout)
        server.callers.pop(done, None)
        return in_time

    def _explain(self, failure: BaseException) -> None:
        """Add a note to ``failure`` with the seed, the cluster's state and the latest events."""
        has_notes = bool(getattr(failure, "__notes__", None))
        if isinstance(failure, Violation | SimulationError | TimeoutError) and not has_notes:
            latest = [
                f"  {event[0]:.6f} {' '.join(map(str, event[1:]))}"
                for event in list(self.scheduler.events)[-_EVENTS_IN_NOTE:]
            ]
            failure.add_note(
                f"seed {self.seed}, policy {self.scheduler.policy!r}\n{self.describe()}{EVENTS_HEADING}\n"
                + "\n".join(latest)
            )
