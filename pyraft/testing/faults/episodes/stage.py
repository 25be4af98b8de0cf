"""The disruptions that an episode can apply to a cluster and later undo."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from ....errors import RaftError
from ....messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    TimeoutNowRequest,
)
from ...checkers.futures import Kind, leads_in
from ...harness.calls import Question
from ...liveness.episode import Aftermath
from ...sim_kv import KvFsm, encode_command
from ..network import links_between

if TYPE_CHECKING:
    from ...cluster import SimCluster, SimServer
    from ...sim.tasks import SimTask

SOON = 0.05
"""Virtual seconds within which a healthy leader completes a request."""

_ECHOED = AppendEntriesRequest | RequestVoteRequest | RequestPreVoteRequest | TimeoutNowRequest
_ECHOES = 12
_WRITES_WITHIN = 0.05  # virtual seconds
_DEATHS = 6
_STUMBLES = 5
_STUMBLES_FOR = 0.015  # virtual seconds


class Loss(Enum):
    """A way in which a server becomes unavailable. The values are recorded in the scheduler's trace."""

    KILLED = "is killed"
    WITHOUT_POWER = "loses power"
    FROZEN = "stands still"
    CUT_OFF = "is cut off"
    DEAF = "speaks and hears nobody"
    MUTE = "hears and reaches nobody"


class Stage:
    """A cluster and the set of its servers that are currently unavailable. Use only from the fault's thread.

    Attributes:
        checks: The liveness checks to run after a disruption.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.aftermath = Aftermath(cluster)
        self._lost: dict[SimServer, Loss] = {}
        # The latest request of each kind on each link.
        self._said: dict[tuple[str, str, type, bool], Any] = {}
        cluster.network.watchers.append(self)

    # Inspection

    def well(self) -> list[SimServer]:
        """Return the servers that are running and can reach each other."""
        return [one for one in self.cluster.servers.values() if one.is_serving and one not in self._lost]

    def voters(self) -> list[SimServer]:
        """Return the voters of the committed configuration."""
        return [self.cluster.servers[voter.id] for voter in self.cluster.checker.members.voters]

    def followers(self, leader: SimServer) -> list[SimServer]:
        """Return all members other than ``leader``, including non-voters."""
        return [one for one in self.cluster.checker.roster.member_servers() if one is not leader]

    def wait(self, condition: Callable[[], object], seconds: float) -> bool:
        """Wait up to ``seconds`` for ``condition`` to become true, and return whether it did."""
        return bool(condition()) or self.cluster.scheduler.wait_until(condition, self.cluster.now + seconds)

    def pause(self, seconds: float) -> None:
        """Sleep for ``seconds`` of virtual time."""
        self.cluster.scheduler.sleep(seconds)

    # Requests that do not wait for the response

    def ask(self, server: SimServer, kind: Kind, call: Question, target: str | None = None) -> None:
        """Make an API call from an application thread on ``server``. The checker validates the result."""
        raft, call_checker = server.raft, self.cluster.checker.questions

        def ask() -> None:
            asked = call_checker.asking(server, kind, target)
            call_checker.asked(asked, call(raft))

        if server.is_serving:
            self.cluster.scheduler.spawn(f"user-{server.id}-{kind.value}", ask, server.group)

    def command(self, server: SimServer, count: int = 1, interval: float = 0.0) -> None:
        """Submit ``count`` read-only commands from an application thread, ``interval`` seconds apart."""
        if server.is_serving:
            work = partial(self._submit, server, count, interval)
            self.cluster.scheduler.spawn(f"user-{server.id}-commands", work, server.group)

    def _submit(self, server: SimServer, count: int, interval: float) -> None:
        raft, group = server.raft, server.group
        for number in range(count):
            try:
                if isinstance(server.fsm, KvFsm):
                    command = encode_command(f"{server.id}.{number}", ("get",))
                    led_in = leads_in(server)
                    self.cluster.checker.asked(server, group, command, raft.apply(command, 0.0), led_in)
                else:
                    raft.barrier(0.0)
            except RaftError:
                return
            if interval:
                self.pause(interval)

    # Disruptions

    def lose(self, server: SimServer, outage: Loss) -> None:
        """Make the server unavailable until ``bring_back`` is called. Do nothing if it already is."""
        cluster = self.cluster
        if server in self._lost:
            return
        self._lost[server] = outage
        cluster.scheduler.note(server.id, outage.value)
        if outage in (Loss.KILLED, Loss.WITHOUT_POWER):
            cluster.crash(server, power_loss=outage is Loss.WITHOUT_POWER)
        elif outage is Loss.FROZEN:
            cluster.freeze(server)
        self._cut_links()

    def add_server(self) -> SimServer:
        """Add a server to the cluster and apply the current partitions to it."""
        server = self.cluster.add_server()
        self._cut_links()
        return server

    def _cut_links(self) -> None:
        cluster, servers = self.cluster, self.cluster.servers.values()
        for server, outage in self._lost.items():
            inwards = links_between(cluster, servers, [server]) if outage in (Loss.CUT_OFF, Loss.DEAF) else []
            outwards = (
                links_between(cluster, [server], servers) if outage in (Loss.CUT_OFF, Loss.MUTE) else []
            )
            cluster.network.cut(server, inwards + outwards)

    def bring_back(self, server: SimServer) -> None:
        """Make the server available again, regardless of how it was taken down."""
        self._lost.pop(server, None)
        self.cluster.network.mend(server)
        self.cluster.thaw(server)
        if not server.is_up:
            self.cluster.revive(server)

    def bring_all_back(self) -> None:
        """Undo all disruptions, and pause the clients until the episode has been checked."""
        cluster = self.cluster
        cluster.clients_wait = True
        cluster.scheduler.unhold(self)
        cluster.heal()
        for server in list(self._lost):
            self.bring_back(server)
        for server in cluster.servers.values():
            server.fsm_delay = 0.0
        self._keep_lists_in_step()
        cluster.revive_all()

    def replace_the_stranded(self) -> None:
        """Wipe every server that holds a user restore which the rest of the cluster never committed.

        This cannot be left to the next episode, because disks must not be replaced during a membership
        change.
        """
        cluster, checker = self.cluster, self.cluster.checker
        diverged = [
            server
            for server in cluster.servers.values()
            if checker.restores.is_overtaken(checker.seen(server.id).disk, checker.committed)
        ]
        self._keep_lists_in_step()
        # Wipe them together, because each waits for a response from every other voter.
        for server in diverged:
            cluster.wipe(server)
            cluster.revive(server)

    def _keep_lists_in_step(self) -> None:
        """Set each member's initial configuration to the committed one.

        Otherwise a server with a new disk would wait forever for a peer that has left the cluster.
        """
        for server in self.cluster.checker.roster.member_servers():
            server.asks = self.cluster.checker.members

    def stumble(self, server: SimServer, threads: Sequence[str], rng: Random) -> None:
        """Delay one of the server's ``threads`` a few times at random, to widen short race windows."""
        name = f"pyraft-{server.id}-{rng.choice(threads)}"
        for task in self.cluster.scheduler.tasks(server.group):
            if task.name == name:
                self.cluster.scheduler.spawn("fault-stumble", partial(self._trip, task, Random(rng.random())))

    def _trip(self, task: SimTask, rng: Random) -> None:
        scheduler = self.cluster.scheduler
        for _ in range(_STUMBLES):
            turns = task.turns + rng.randint(1, 3)
            if not self.wait(lambda: task.turns >= turns, _WRITES_WITHIN):  # noqa: B023
                return
            scheduler.hold(rng, lambda one: one is task)
            self.pause(rng.random() * _STUMBLES_FOR)
            scheduler.unhold(rng)

    def interrupt(self, server: SimServer, step: int) -> bool:
        """Kill the server mid-write after ``step`` more writes, and restart it while it is partitioned.

        Returns:
            Whether that write happened. If it does not happen in time, the server is killed anyway.
        """
        cluster, disk, seen = self.cluster, server.disk, self.cluster.checker.seen(server.id)
        target_step = seen.steps + step
        # If the server lags, the leader may still be waiting for an earlier response.
        lags = len(seen.logs) < len(cluster.checker.committed)
        seconds = _WRITES_WITHIN + (2 * cluster.config.election_timeout if lags else 0.0)
        in_time = self.wait(lambda: seen.steps >= target_step and (disk.in_flight or disk.closing), seconds)
        if server in self._lost or not server.is_serving:
            return False
        self.lose(server, Loss.CUT_OFF)
        # If the write survived, this would equal a crash in the next write.
        lands, disk.lands = disk.lands, 0.0
        cluster.crash(server)
        disk.lands = lands
        cluster.revive(server)
        self.aftermath.check_start(server)
        self.bring_back(server)
        return in_time

    def interrupt_again_and_again(self, server: SimServer, rng: Random) -> None:
        """Crash the server every few writes until it has nothing left to write."""
        step = rng.randint(0, 2)
        for _ in range(_DEATHS):
            if not self.interrupt(server, step):
                return
            step = rng.choice([0, 1, 1, 1, 2])

    def keep_from(self, leader: SimServer, unreached: Iterable[SimServer], allow_responses: bool) -> None:
        """Drop the leader's messages to ``unreached``, and its incoming ones unless ``allow_responses``."""
        cluster = self.cluster
        back = [] if allow_responses else links_between(cluster, cluster.servers.values(), [leader])
        cluster.network.cut(self, links_between(cluster, [leader], list(unreached)) + back)

    def hold_entries(self, except_to: SimServer | None = None) -> None:
        """Suspend the replicators, so that leaders send heartbeats but no entries, except to ``except_to``."""
        spared = "" if except_to is None else f"-repl-{except_to.id}"
        self.cluster.scheduler.hold(
            self, lambda task: "-repl-" in task.name and not (spared and task.name.endswith(spared))
        )

    def release(self) -> None:
        """Undo ``isolate_from`` and ``hold_entries``."""
        self.cluster.network.mend(self)
        self.cluster.scheduler.unhold(self)

    # Delayed messages

    def echo(self, rng: Random) -> None:
        """Redeliver requests whose term is lower than the receiver's current term."""
        checker = self.cluster.checker
        old = [
            (src, dst, request)
            for (src, dst, _, _), request in self._said.items()
            if request.term < checker.seen(dst.split(":")[0]).ballot.term
        ]
        for src, dst, request in rng.sample(old, min(len(old), _ECHOES)):
            self.cluster.network.deliver_again(src, dst, request, rng.random() * 0.01)

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Record requests for redelivery. Part of the ``NetworkWatcher`` protocol."""
        if isinstance(request, _ECHOED):
            self._said[src, dst, type(request), getattr(request, "is_heartbeat", False)] = request

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Do nothing. Part of the ``NetworkWatcher`` protocol."""
