"""``Stage``, through which the script of a simulated episode sends requests, disrupts the cluster and heals it."""

from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from functools import partial
from random import Random
from typing import Any

from ....errors import RaftError
from ....messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    TimeoutNowRequest,
)
from ...checkers.futures import ApiCallKind, leader_term
from ...harness.calls import ApiCall
from ...liveness.episode import EpisodeChecks
from ...sim_kv import encode_command, kv_inside
from ..network import links_between
lazy from ...cluster import SimCluster, SimServer
lazy from ...sim.tasks import SimTask

REQUEST_SECONDS = 0.05
"""Virtual seconds within which a healthy leader completes a request."""

_REDELIVERED_TYPES = AppendEntriesRequest | RequestVoteRequest | RequestPreVoteRequest | TimeoutNowRequest
_MAX_REDELIVERIES = 12
_WRITE_TIMEOUT = 0.05  # virtual seconds
_MAX_CRASHES = 6
_THREAD_DELAYS = 5
_MAX_THREAD_DELAY = 0.015  # virtual seconds


class Outage(Enum):
    """A way in which a server becomes unavailable. The values are recorded in the scheduler's trace."""

    KILLED = "is killed"
    WITHOUT_POWER = "loses power"
    FROZEN = "is paused"
    CUT_OFF = "is partitioned"
    DEAF = "can send but not receive"
    MUTE = "can receive but not send"


TOTAL_OUTAGES = (Outage.KILLED, Outage.WITHOUT_POWER, Outage.FROZEN, Outage.CUT_OFF)
"""The outages in which a server can neither send nor receive."""


class Stage:
    """A cluster and the set of its servers that are currently unavailable. Use only from the fault's thread."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.checks = EpisodeChecks(cluster)  # The liveness checks to run after a disruption.
        self._outages: dict[SimServer, Outage] = {}
        # The latest request, by source, destination, type and whether it is a heartbeat.
        self._last_requests: dict[tuple[str, str, type, bool], Any] = {}
        cluster.network.watchers.append(self)

    # Inspection

    def healthy(self) -> list[SimServer]:
        """Return the servers that are running and can reach each other."""
        return [
            server
            for server in self.cluster.servers.values()
            if server.is_serving and server not in self._outages
        ]

    def voters(self) -> list[SimServer]:
        """Return the voters of the committed configuration."""
        return [self.cluster.servers[voter.id] for voter in self.cluster.checker.members.voters]

    def followers(self, leader: SimServer) -> list[SimServer]:
        """Return all members other than ``leader``, including non-voters."""
        return [server for server in self.cluster.checker.voter_sets.member_servers() if server is not leader]

    def wait(self, condition: Callable[[], object], seconds: float) -> bool:
        """Wait up to ``seconds`` for ``condition`` to become true, and return whether it did."""
        return bool(condition()) or self.cluster.scheduler.wait_until(condition, self.cluster.now + seconds)

    def sleep(self, seconds: float) -> None:
        self.cluster.scheduler.sleep(seconds)

    # Requests that do not wait for the response

    def call(self, server: SimServer, kind: ApiCallKind, call: ApiCall, target: str | None = None) -> None:
        """Make an API call from an application thread on ``server``. The checker validates the result."""
        raft, call_checker = server.raft, self.cluster.checker.api_calls

        def make_call() -> None:
            prepared = call_checker.prepare(server, kind, target)
            call_checker.track(prepared, call(raft))

        if server.is_serving:
            self.cluster.scheduler.spawn(f"user-{server.id}-{kind.value}", make_call, server.group)

    def command(self, server: SimServer, count: int = 1, interval: float = 0.0) -> None:
        """Submit ``count`` read-only commands from an application thread, ``interval`` seconds apart."""
        if server.is_serving:
            work = partial(self._submit, server, count, interval)
            self.cluster.scheduler.spawn(f"user-{server.id}-commands", work, server.group)

    def _submit(self, server: SimServer, count: int, interval: float) -> None:
        raft, group = server.raft, server.group
        for number in range(count):
            try:
                if kv_inside(server.fsm) is not None:
                    command = encode_command(f"{server.id}.{number}", ("get",))
                    term = leader_term(server)
                    self.cluster.checker.command_submitted(
                        server, group, command, raft.apply(command, 0.0), term, b""
                    )
                else:
                    raft.barrier(0.0)
            except RaftError:
                return
            if interval:
                self.sleep(interval)

    # Disruptions

    def take_down(self, server: SimServer, outage: Outage) -> None:
        """Make the server unavailable until ``bring_back`` is called. Do nothing if it already is."""
        cluster = self.cluster
        if server in self._outages:
            return
        self._outages[server] = outage
        cluster.scheduler.record(server.id, outage.value)
        if outage in (Outage.KILLED, Outage.WITHOUT_POWER):
            cluster.crash(server, power_loss=outage is Outage.WITHOUT_POWER)
        elif outage is Outage.FROZEN:
            cluster.freeze(server)
        self._cut_links()

    def add_server(self) -> SimServer:
        """Add a server to the cluster and apply the current partitions to it."""
        server = self.cluster.add_server()
        self._cut_links()
        return server

    def _cut_links(self) -> None:
        cluster, servers = self.cluster, self.cluster.servers.values()
        for server, outage in self._outages.items():
            incoming = (
                links_between(cluster, servers, [server]) if outage in (Outage.CUT_OFF, Outage.DEAF) else []
            )
            outgoing = (
                links_between(cluster, [server], servers) if outage in (Outage.CUT_OFF, Outage.MUTE) else []
            )
            cluster.network.cut(server, incoming + outgoing)

    def bring_back(self, server: SimServer) -> None:
        """Make the server available again, regardless of how it was taken down."""
        self._outages.pop(server, None)
        self.cluster.network.remove_cut(server)
        self.cluster.thaw(server)
        if not server.is_up:
            self.cluster.revive(server)

    def bring_all_back(self) -> None:
        """Undo all disruptions, and pause the clients until the episode has been checked."""
        cluster = self.cluster
        cluster.clients_wait = True
        cluster.scheduler.unhold(self)
        cluster.heal()
        for server in list(self._outages):
            self.bring_back(server)
        for server in cluster.servers.values():
            server.fsm_delay = 0.0
        self._sync_initial_configurations()
        cluster.revive_all()

    def wipe_diverged(self) -> None:
        """Wipe every server that holds a user restore which the rest of the cluster never committed.

        This cannot be left to the next episode, because disks must not be replaced during a membership
        change.
        """
        cluster, checker = self.cluster, self.cluster.checker
        diverged = [
            server
            for server in cluster.servers.values()
            if checker.restores.has_diverged(checker.seen(server.id).disk, checker.committed)
        ]
        self._sync_initial_configurations()
        # Wipe these servers at the same time, because a wiped server waits for a response from every other voter.
        for server in diverged:
            cluster.wipe(server)
            cluster.revive(server)

    def _sync_initial_configurations(self) -> None:
        """Set the peers that each member asks in discovery to the committed configuration.

        Otherwise a server with a new disk would wait forever for a peer that has left the cluster.
        """
        for server in self.cluster.checker.voter_sets.member_servers():
            server.asks = self.cluster.checker.members

    def delay_thread(self, server: SimServer, threads: Sequence[str], rng: Random) -> None:
        """Delay one of the server's ``threads`` a few times at random, to widen short race windows."""
        name = f"pyraft-{server.id}-{rng.choice(threads)}"
        for task in self.cluster.scheduler.tasks(server.group):
            if task.name == name:
                self.cluster.scheduler.spawn(
                    "fault-stumble", partial(self._delay_task, task, Random(rng.random()))
                )

    def _delay_task(self, task: SimTask, rng: Random) -> None:
        scheduler = self.cluster.scheduler
        for _ in range(_THREAD_DELAYS):
            target_count = task.times_scheduled + rng.randint(1, 3)
            if not self.wait(lambda: task.times_scheduled >= target_count, _WRITE_TIMEOUT):  # noqa: B023
                return
            scheduler.hold(rng, lambda other: other is task)
            self.sleep(rng.random() * _MAX_THREAD_DELAY)
            scheduler.unhold(rng)

    def interrupt(self, server: SimServer, step: int) -> bool:
        """Kill the server mid-write after ``step`` more writes, and restart it while it is partitioned.

        Returns:
            Whether that write happened. If it does not happen in time, the server is killed anyway.
        """
        cluster, disk, observed = self.cluster, server.disk, self.cluster.checker.seen(server.id)
        target_step = observed.steps + step
        # If the server lags, the leader may still be waiting for an earlier response.
        lags = len(observed.logs) < len(cluster.checker.committed)
        seconds = _WRITE_TIMEOUT + (2 * cluster.config.election_timeout if lags else 0.0)
        in_time = self.wait(
            lambda: observed.steps >= target_step and (disk.in_flight or disk.closing), seconds
        )
        if server in self._outages or not server.is_serving:
            return False
        self.take_down(server, Outage.CUT_OFF)
        # Discard the write in flight. If it survived, the result would be the same as a crash during the next write.
        survival_probability, disk.survival_probability = disk.survival_probability, 0.0
        cluster.crash(server)
        disk.survival_probability = survival_probability
        cluster.revive(server)
        self.checks.check_start(server)
        self.bring_back(server)
        return in_time

    def interrupt_repeatedly(self, server: SimServer, rng: Random) -> None:
        """Crash the server every few writes until it has nothing left to write."""
        step = rng.randint(0, 2)
        for _ in range(_MAX_CRASHES):
            if not self.interrupt(server, step):
                return
            step = rng.choice([0, 1, 1, 1, 2])

    def isolate_from(self, leader: SimServer, unreached: Iterable[SimServer], allow_responses: bool) -> None:
        """Drop the leader's messages to ``unreached``.

        Unless ``allow_responses`` is true, also drop all messages to the leader.
        """
        cluster = self.cluster
        incoming = [] if allow_responses else links_between(cluster, cluster.servers.values(), [leader])
        cluster.network.cut(self, links_between(cluster, [leader], list(unreached)) + incoming)

    def hold_entries(self, except_to: SimServer | None = None, only_to: SimServer | None = None) -> None:
        """Suspend the replicators, so that leaders send heartbeats but no entries.

        Args:
            except_to: A server that keeps receiving entries.
            only_to: The only server that stops receiving entries.
        """
        exempt = "" if except_to is None else f"-repl-{except_to.id}"
        suffix = "" if only_to is None else f"-repl-{only_to.id}"
        self.cluster.scheduler.hold(
            self,
            lambda task: (
                "-repl-" in task.name
                and task.name.endswith(suffix)
                and not (exempt and task.name.endswith(exempt))
            ),
        )

    def release_links(self) -> None:
        """Undo ``isolate_from``."""
        self.cluster.network.remove_cut(self)

    def release(self) -> None:
        """Undo ``isolate_from`` and ``hold_entries``."""
        self.release_links()
        self.cluster.scheduler.unhold(self)

    # Delayed messages

    def redeliver_stale_requests(self, rng: Random) -> None:
        """Redeliver requests whose term is lower than the receiver's current term."""
        checker = self.cluster.checker
        stale = [
            (src, dst, request)
            for (src, dst, _, _), request in self._last_requests.items()
            if request.term < checker.seen(dst.split(":")[0]).hard_state.term
        ]
        for src, dst, request in rng.sample(stale, min(len(stale), _MAX_REDELIVERIES)):
            self.cluster.network.deliver_again(src, dst, request, rng.random() * 0.01)

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Record requests for redelivery. Part of the ``NetworkWatcher`` protocol."""
        if isinstance(request, _REDELIVERED_TYPES):
            self._last_requests[src, dst, type(request), getattr(request, "is_heartbeat", False)] = request

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Do nothing. Part of the ``NetworkWatcher`` protocol."""
