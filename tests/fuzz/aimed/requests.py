"""Requests that a fault makes on any server at a moment of its choice, without waiting for the results.

Most of them have no timeout, because a timeout would resolve a future that the library has forgotten.
"""

from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from io import BytesIO
from random import Random
from typing import Any

from pyraft.core.state.problems import WAS_REMOVED
from pyraft.errors import NotAppliedError, OutcomeUnknownError, RaftShutdownError, ResultUnavailableError
from pyraft.futures import ApplyFuture
from pyraft.log import Log, LogType
from pyraft.raft import Raft
from pyraft.testing.checkers.futures import ApiCallKind, _means_not_applied, leader_term, visible_commit
from pyraft.testing.harness.calls import ApiCall
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim.server import SimServer
from pyraft.testing.sim.tasks import TaskGroup
from pyraft.testing.sim.violation import Violation
from pyraft.testing.sim_kv import encode_command, kv_inside

from .waits import WaitingApplication

_LEADERLESS_SECONDS = 25.0  # A forwarded command without a timeout waits longer than this for a leader.
_TIMEOUT_SLACK = 0.5  # virtual seconds
_WAKE_SECONDS = 2.0  # This exceeds the longest pause between two passes of the waiting reads.


class Requests:
    """Starts each request on a new thread of the server's process. A server that is down gets none.

    Attributes:
        padding: The bytes to add to each command.
        served_at: The latest time at which a command was submitted that has succeeded.
        timeouts: The timeouts from which reads and forwarded commands draw theirs.
        errors: The error of each completed command, or None if it succeeded.
    """

    def __init__(self, cluster: BaseCluster, rng: Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._repeats = rng.random() < 0.3  # Equal commands must not be mistaken for each other.
        self._possible: Counter[bytes] = Counter()  # how often each command may be committed
        self._claimed: set[int] = set()  # the indexes that futures have reported
        self._waiting: dict[TaskGroup, WaitingApplication] = {}
        self.padding = 0
        self.served_at = 0.0
        self.timeouts = [*[None] * 9, *(n * cluster.config.election_timeout for n in (0.02, 0.5, 3.0))]
        self.errors: list[BaseException | None] = []

    def write(self, server: SimServer, forward: bool = False, count: int | None = None) -> None:
        """Submit a few commands from one thread, or a barrier if the state machine is not a ``KvFsm``."""
        if server.is_serving:
            work = partial(self._write, server, server.raft, forward, count or self._rng.choice([1, 1, 2, 5]))
            self._cluster.scheduler.spawn(f"user-{server.id}", work, server.group)

    def forward(self, server: SimServer) -> None:
        """Submit a few commands with ``forward=True``."""
        self.write(server, forward=True)

    def forward_burst(self, server: SimServer) -> None:
        """Forward commands from several threads at once, so that one request exceeds a small limit."""
        for _ in range(6):
            self.write(server, forward=True, count=1)

    def read(self, server: SimServer) -> None:
        """Make a linearizable read, and have a leader confirm its role."""
        timeout, checker = self._rng.choice(self.timeouts), self._cluster.checker
        end = visible_commit(self._cluster, checker.observed) + 1

        def check_state() -> None:
            missing = checker.committed[checker.seen(server.id).applied + 1 : end]
            if any(log.type is LogType.COMMAND for log in missing):
                checker.violate("I13", f"{server.id} ran a read function before it applied entry {end - 1}")

        if self._rng.random() < 0.2:
            self._call(server, ApiCallKind.READ_STATE, lambda raft: raft.read(check_state, timeout))
        else:
            self._call(server, ApiCallKind.READ, lambda raft: raft.read_index(timeout))
        if leader_term(server) and self._rng.random() < 0.5:
            self._call(server, ApiCallKind.VERIFY, Raft.verify_leader)
        if self._waiting:
            self.wait(server)  # It may have restarted.

    def wait(self, server: SimServer) -> None:
        """Wait for leaderships, states and the stop of ``server``, until ``check_woken`` is called."""
        if server.is_serving and server.group not in self._waiting:
            read_seconds = self._rng.choice([0.0, 0.0005])
            self._waiting[server.group] = WaitingApplication(self._cluster, server, read_seconds)

    def check_woken(self) -> None:
        """Raise a Violation if a wait has missed its wake-up in an idle cluster, and end the waits."""
        cluster, waiting, self._waiting = self._cluster, self._waiting, {}
        clients_wait, cluster.clients_wait = cluster.clients_wait, True
        for group, application in waiting.items():
            deadline = cluster.now + _WAKE_SECONDS
            while missed := next(application.missed(), None):
                if cluster.now > deadline:
                    raise Violation("rest", f"the cluster is idle, but {missed} on {group.name} still waits")
                cluster.scheduler.sleep(0.01)
            if not group.dead:
                application.close()
        cluster.clients_wait = clients_wait

    def snapshot(self, server: SimServer) -> None:
        """Take a snapshot, which compacts the log."""
        self._call(server, ApiCallKind.SNAPSHOT, Raft.snapshot)

    def backup(self, server: SimServer) -> None:
        """Write a backup, which must be as recent as a snapshot."""
        self._call(server, ApiCallKind.SNAPSHOT, lambda raft: raft.backup(BytesIO()))

    def barrier(self, server: SimServer) -> None:
        """Submit a barrier to the leader, and wait on ``server`` for a leader and for the next entry."""
        cluster, raft = self._cluster, server.raft
        index, timeout = len(cluster.checker.committed), cluster.config.election_timeout

        def wait() -> None:
            with suppress(RaftShutdownError, TimeoutError):
                raft.wait_for_leader(timeout)
                raft.wait_applied(index, timeout)
                if raft.applied_index < index:
                    cluster.checker.violate("I11", f"wait_applied({index}) returned early on {server.id}")

        self._call(cluster.current_leader() or server, ApiCallKind.BARRIER, Raft.barrier)
        if server.is_serving:
            cluster.scheduler.spawn(f"user-{server.id}-wait", wait, server.group)

    def verify_state(self, server: SimServer) -> None:
        """Compare the members' states. The checker fails the run if they differ."""
        timeout = self._rng.choice([0.5, 3.0]) * self._cluster.config.election_timeout
        self._call(server, ApiCallKind.VERIFY_STATE, lambda raft: raft.verify_state(timeout))

    def ask(self, server: SimServer) -> None:
        """Send an application's request to a random server."""
        peer = self._rng.choice(list(self._cluster.servers.values()))
        timeout = self._cluster.config.election_timeout
        if peer.is_serving:
            peer.raft.answer_with(bytes)
        self._call(server, ApiCallKind.ASK, lambda raft: raft.ask(peer.id, b"question", timeout))

    def administer(self, server: SimServer) -> None:
        """Make the calls that concern only this server."""
        threshold = self._rng.choice([1, 10])

        def calls(raft: Raft) -> Any:
            for report in (raft.status, raft.stats, raft.metrics, raft.get_configuration):
                report()
            raft.reload_config(replace(raft.reloadable_config(), snapshot_threshold=threshold))
            return raft.accept_replay()

        self._call(server, ApiCallKind.ACCEPT_REPLAY, calls)

    def campaign(self, server: SimServer) -> None:
        """Start an election."""
        self._call(server, ApiCallKind.CAMPAIGN, Raft.campaign)

    def transfer(self, server: SimServer) -> None:
        """Transfer leadership to ``server``, or away from it if it leads."""
        leader = self._cluster.current_leader() or server
        target = None if leader is server else server.id
        self._call(leader, ApiCallKind.TRANSFER, lambda raft: raft.leadership_transfer(target), target)

    def change(self, server: SimServer, keeps_member: bool = False) -> None:
        """Ask every server that claims to lead to add, promote, demote or remove ``server``."""
        cluster, rng, members = self._cluster, self._rng, self._cluster.checker.members
        options: dict[str, Any] = {
            "timeout": 5 * cluster.config.election_timeout,
            "force": rng.random() < 0.5,
        }
        if not members.is_voter(server.id):
            change = partial(
                rng.choice([Raft.add_voter, Raft.add_voter, Raft.add_nonvoter]), address=server.address
            )
        elif len(members.voters) > 2:
            change = partial(Raft.demote_voter if keeps_member or rng.random() < 0.5 else Raft.remove_server)
        else:
            return
        for leader in filter(leader_term, cluster.servers.values()):
            self._call(leader, ApiCallKind.CHANGE, partial(change, id=server.id, **options))

    def change_members(self, server: SimServer) -> None:
        """Ask ``server`` to make three or four random servers the voters."""
        servers = list(self._cluster.servers.values())
        chosen = self._rng.sample(servers, min(self._rng.choice([3, 4]), len(servers)))
        voters = {voter.id: voter.address for voter in chosen}
        timeout = 5 * self._cluster.config.election_timeout
        call = partial(Raft.change_members, voters=voters, timeout=timeout, dry_run=self._rng.random() < 0.2)
        self._call(server, ApiCallKind.CHANGE_MEMBERS, call)

    def check_committed(self) -> None:
        """Raise a Violation if a command was committed twice, or although it was rejected."""
        committed = Counter(log.data for log in self._cluster.checker.committed)
        for command, possible in self._possible.items():
            if committed[command] > possible:
                raise Violation(
                    "I11",
                    f"{command[:60]!r} is in {committed[command]} committed entries, but only {possible} "
                    "calls submitted it without being rejected",
                )

    def _has_snapshot_of(self, server: SimServer, log: Log) -> bool:
        """Return whether a snapshot proves that ``log`` is committed. One of a later term may cover another entry."""
        positions = self._cluster.checker.seen(server.id).disk.snapshots
        return any(index >= log.index and term == log.term for index, term in positions)

    def _call(self, server: SimServer, kind: ApiCallKind, call: ApiCall, target: str | None = None) -> None:
        raft, calls = server.raft, self._cluster.checker.api_calls

        def work() -> None:
            with suppress(RaftShutdownError):
                calls.track(calls.prepare(server, kind, target), call(raft))

        if server.is_serving:
            self._cluster.scheduler.spawn(f"user-{server.id}-{kind.value}", work, server.group)

    def _write(self, server: SimServer, raft: Raft, forward: bool, count: int) -> None:
        cluster, rng = self._cluster, self._rng
        if kv_inside(server.fsm) is None:
            raft.barrier()
            return
        indexes = [0] * count
        for position in range(count):
            value = "same" if self._repeats else str(len(self._possible))
            command = encode_command("aimed", ("put", value + " " * self.padding))
            entry = Log(data=command, extensions=rng.choice([b"", b"", b"extension"]))
            self._possible[command] += 1
            self._submit(server, raft, entry, forward, indexes, position)
            if rng.random() < 0.4:  # The next command then needs a request of its own.
                cluster.scheduler.sleep(rng.choice([0.001, 0.005, 0.3 * cluster.config.election_timeout]))

    def _submit(
        self, server: SimServer, raft: Raft, entry: Log, forward: bool, indexes: list[int], position: int
    ) -> None:
        """Submit a thread's command, and store its index in ``indexes[position]`` once it is applied."""
        cluster, checker, group = self._cluster, self._cluster.checker, server.group
        timeout = self._rng.choice(self.timeouts) if forward and not self.padding else None
        started_at, first, term, led_in = cluster.now, len(checker.committed), raft.term, leader_term(server)

        def problem(future: ApplyFuture, error: BaseException | None) -> str | None:
            if error is None or isinstance(error, ResultUnavailableError):
                index = indexes[position] = future._index
                is_own = (
                    first <= index < len(checker.committed) and checker.committed[index].data == entry.data
                )
                if not is_own or index in self._claimed:
                    return f"was reported as entry {index}, which belongs to another call"
                if error is not None and not self._has_snapshot_of(server, checker.committed[index]):
                    return f"was reported as applied, but no snapshot of its term covers entry {index}"
                self._claimed.add(index)
                self.served_at = max(self.served_at, started_at)
                known = list(filter(None, indexes))
                return (
                    None if known == sorted(known) else f"is out of order: its thread got the entries {known}"
                )
            self._possible[entry.data] -= _means_not_applied(error)
            if timeout is not None:
                is_late = checker.timing.could_act_for(server.id, started_at + 1.2 * timeout) > _TIMEOUT_SLACK
                return f"failed long after its timeout of {timeout:g} s" if is_late else None
            must_wait = (isinstance(error, NotAppliedError) and WAS_REMOVED not in str(error)) or (
                isinstance(error, OutcomeUnknownError) and raft.term == term
            )
            if forward and must_wait and cluster.now < started_at + _LEADERLESS_SECONDS:
                return f"was forwarded without a timeout, but failed with {error!r}"
            return None

        def check(future: Any) -> None:
            self.errors.append(future.exception(0))
            if not group.dead and (text := problem(future, future.exception(0))):
                checker.violate("I11", f"{entry.data[:60]!r} on {server.id} {text}")

        future = raft.apply_log(entry, timeout, forward=forward)
        checker.command_submitted(server, group, entry.data, future, led_in, entry.extensions)
        future.add_done_callback(check)
