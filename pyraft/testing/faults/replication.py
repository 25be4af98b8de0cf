"""Targeted faults for log replication, which watch the cluster and act at the worst possible moment.

While such a fault is active, its thread waits for a specific situation and then acts within a fraction of a
millisecond. The thread can inspect all internal state, including roles, disks and queues.

The *allies* of a leader are the followers on its side of a partition. ``script.hold`` suspends threads, which the
faults find by name: ``net-`` begins the name of a transport's thread, and ``user-`` that of an application's thread.
"""

import random
from contextlib import suppress
from functools import partial
from typing import Any

from ...messages import AnyRequest, AnyResponse, AppendEntriesRequest
from .base import any_server
from .disk import ask_for_snapshot
from .targeted import (
    FaultHealed,
    FaultScript,
    TargetedFault,
    _first_uncommitted,
    _has_taken_over,
    _has_uncommitted,
    _is_ahead_of,
    _last_term,
    _leader_after,
    _others,
    _term,
    _term_at,
    _uncommitted,
    _wait_for_leader,
    leads,
)
lazy from ..cluster import SimCluster, SimServer
lazy from ..sim.scheduler import Scheduler
lazy from ..sim.tasks import SimTask


class CrashWithUncommitted(TargetedFault):
    """The leader crashes while its disk holds uncommitted entries."""

    name = "crash with uncommitted"
    _needs_peers = False

    def act(self, script: FaultScript, rng: random.Random) -> None:
        leader = _wait_for_leader(script)
        if not script.wait(lambda: leads(leader) and _has_uncommitted(leader), 0.5):
            return
        script.record("crashed with uncommitted entries", leader.id)
        script.crash(leader, power_loss=rng.random() < 0.5)
        script.sleep(rng.choice([0.02, 0.3, 2.0]))
        script.revive(leader)


class CrashBeforeAck(TargetedFault):
    """A follower crashes after persisting entries or a vote, but before it responds."""

    name = "crash before ack"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        victim = rng.choice([server for server in script.cluster.servers.values() if not leads(server)])
        disk = victim.disk
        disk.conditions.late_return = rng.choice([0.002, 0.02, 0.1])
        commits = disk.counts["commits"] + rng.randrange(20)
        if script.wait(lambda: disk.counts["commits"] > commits, 5.0):
            script.record("crashes before responding", victim.id)
            script.crash(victim, power_loss=rng.random() < 0.7)
        disk.conditions.late_return = 0.0
        script.sleep(rng.choice([0.05, 1.0]))
        script.revive(victim)
        script.sleep(0.3)

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            server.disk.conditions.late_return = 0.0


class CrashInSnapshot(TargetedFault):
    """A server crashes while it finalizes a snapshot on disk, either its own or one received from the leader."""

    name = "crash in snapshot"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        requested_on = any_server(script.cluster, rng)
        script.sleep(rng.expovariate(1.0) * 0.2)
        ask_for_snapshot(script.cluster, requested_on)
        victim = script.wait(lambda: self._find_server_closing_snapshot(script.cluster), 1.0)
        if victim is None:
            return
        script.record("crashes while finalizing a snapshot", victim.id)
        script.crash(victim, power_loss=rng.random() < 0.5)
        script.sleep(rng.choice([0.05, 1.0]))
        script.revive(victim)
        script.sleep(rng.choice([0.1, 1.0]))

    @staticmethod
    def _find_server_closing_snapshot(cluster: SimCluster) -> SimServer | None:
        return next(
            (server for server in cluster.servers.values() if server.is_up and server.disk.closing), None
        )


class CutNewLeader(TargetedFault):
    """A newly elected leader is partitioned immediately, accepts commands in isolation, and rejoins later."""

    name = "cut new leader"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        servers = script.cluster.servers.values()
        term = max(map(_term, servers))
        former = script.cluster.current_leader()
        if former is not None and rng.random() < 0.7:  # force an election
            script.cut_off(former)
        leader = script.wait(lambda: _leader_after(servers, term), 10.0)
        if leader is None:
            return
        script.cut_off(leader)
        script.record("partitioned when elected", leader.id, term)
        script.wait(lambda: _has_uncommitted(leader), 1.0)
        script.sleep(rng.choice([0.0, 0.1, 1.0]))
        script.reconnect()
        script.sleep(rng.choice([0.0, 0.1, 1.0]))


class ThawAtCommit(TargetedFault):
    """The leader freezes with requests in flight and resumes when the next leader commits its first entry."""

    name = "thaw at commit"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        if old_leader.is_frozen or not script.wait(
            lambda: leads(old_leader) and _has_uncommitted(old_leader), 0.5
        ):
            return
        term = _term(old_leader)
        cluster.freeze(old_leader)
        others = _others(cluster, old_leader)
        early = rng.random() < 0.3  # resume at the election, before the new leader has committed
        script.wait(lambda: any([_has_taken_over(server, term, early) for server in others]), 10.0)
        cluster.thaw(old_leader)
        script.sleep(rng.choice([0.05, 0.5]))

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            cluster.thaw(server)


class TwoLogs(TargetedFault):
    """Figure 8 of the Raft paper: two servers take turns as leader, each with entries that the other lacks.

    The first leader accepts commands that reach only a minority, and crashes. A second leader is elected and
    crashes before replicating its first entry. The first server returns, replicates its old entries, and
    crashes when a majority has them but not the entry from its new term. Then the second server returns.

    The fault does not run while a user restore is uncommitted. A server that received a restore which is
    later discarded has lost its log, and here that could happen to a majority, which no cluster survives.
    """

    name = "two logs"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        self._run_figure_8(script, rng, _wait_for_leader(script))
        script.reconnect()
        self.repair(script.cluster)
        script.revive(*script.cluster.servers.values())
        script.sleep(0.05)

    def _run_figure_8(self, script: FaultScript, rng: random.Random, first: SimServer) -> None:
        cluster = script.cluster
        others = rng.sample(_others(cluster, first), len(cluster.servers) - 1)
        ally_count = (len(cluster.servers) - 1) // 2 - 1  # The leader and its allies must remain a minority.
        allies, rest = others[:ally_count], others[ally_count:]
        # (a) The first leader's entries reach only a minority.
        script.cut_off(first, *allies)
        if not script.wait(lambda: leads(first) and _is_ahead_of(first, rest), 1.0):
            return
        script.sleep(rng.choice([0.0, 0.0, 0.2]))  # accumulate more entries than fit in one request
        if not cluster.checker.can_lose_disk():
            return
        index, term = _first_uncommitted(first), _term(first)
        script.wait(lambda: all(_term_at(server, index) == term for server in allies), 0.2)
        script.record(
            "(a)", first.id, "has entry", index, "of term", term, "with", [server.id for server in allies]
        )
        script.crash(first)
        # (b) The remaining servers elect a second leader, which crashes before replicating its first entry.
        second = script.wait(lambda: _leader_after(rest, term), 8.0)
        if second is None:
            return
        script.cut_off(second)
        script.wait(lambda: _last_term(second) > term, 0.5)
        script.record("(b)", second.id, "has entry", second.disk.last_index, "of its own")
        script.crash(second)
        # (c) The first leader or one of its allies is elected and replicates the old entries.
        alive = _others(cluster, second)
        script.reconnect()
        script.revive(first)
        third = script.wait(lambda: _leader_after(alive, term), 8.0)
        if third is None:
            return
        holders = [server for server in (first, *allies) if server is not third]
        self._replicate_old_entries(script, rng, third, holders, index)
        # (d) That leader crashes and the second returns, with a last term higher than that of the old
        # entries. Servers that stored the third leader's own entry are partitioned, and those about to store
        # it lose power.
        script.record("(d)", third.id, "crashes and", second.id, "restarts")
        script.crash(third, power_loss=rng.random() < 0.5)
        for holder in holders:
            script.crash(holder, power_loss=True)
        self.repair(cluster)
        script.let_win(
            second,
            [server for server in cluster.servers.values() if _last_term(server) <= _last_term(second)],
        )
        script.revive(second, *holders)
        script.wait(lambda: leads(second, term), 6.0)
        script.sleep(0.2)

    def _replicate_old_entries(
        self, script: FaultScript, rng: random.Random, leader: SimServer, holders: list[SimServer], index: int
    ) -> None:
        """Let the old entries of ``holders`` reach a majority, while the entry from the leader's own term does not."""
        cluster = script.cluster
        # These servers acknowledge the old entries but are too slow to store newer ones.
        for holder in holders:
            cluster.slow_disk(holder, 1.0, lasting=2.0)
        lacking = [server for server in _others(cluster, leader, *holders) if server.is_up] or [leader]
        if not holders:  # Without holders, the window is only the time between two requests, so widen it.
            cluster.slow_disk(lacking[0], 0.02, lasting=2.0)
        needed = (len(cluster.servers) + 1) // 2 - len(holders) - 1
        if len(lacking) > needed and rng.random() < 0.8:
            script.cut_off(leader, *holders, *lacking[:needed])
        voters = _others(cluster)

        def is_on_majority() -> bool:
            old_term = _term_at(leader, index)
            return 2 * sum(1 for server in voters if _term_at(server, index) == old_term) > len(voters)

        script.wait(is_on_majority, 1.0)
        script.sleep(rng.choice([0.0, 0.005, 0.05]))  # let the responses arrive
        script.record("(c)", leader.id, "has replicated entry", index)

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            cluster.slow_disk(server, 0.0)


class LateEntries(TargetedFault):
    """AppendEntries requests from an earlier term are delivered again after a new leader has been elected."""

    name = "late entries"
    _MAX_RECORDED = 50

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._sent: list[tuple[str, str, Any]] = []
        cluster.network.watchers.append(self)

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Record AppendEntries requests for redelivery. Part of the ``NetworkWatcher`` protocol."""
        if isinstance(request, AppendEntriesRequest) and (request.entries or request.leader_commit_index):
            self._sent.append((src, dst, request))
            del self._sent[: -self._MAX_RECORDED]

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Do nothing. Part of the ``NetworkWatcher`` protocol."""

    def act(self, script: FaultScript, rng: random.Random) -> None:
        servers = script.cluster.servers.values()
        term, recorded = max(map(_term, servers)), list(self._sent)
        if rng.random() < 0.7:
            script.wait(lambda: _leader_after(servers, term), 10.0)
        for src, dst, request in rng.sample(recorded, min(len(recorded), 10)):
            script.cluster.network.deliver_again(src, dst, request, rng.expovariate(1.0) * 0.05)
        script.sleep(rng.choice([0.05, 0.5]))


class OldSessionReplies(TargetedFault):
    """A thread that is processing a follower's response is suspended until the same server is leader again.

    In the meantime, another leader removes the acknowledged entries from both servers' logs.
    """

    name = "old session replies"

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._response_counts: dict[tuple[str, str], int] = {}
        cluster.network.watchers.append(self)

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Do nothing. Part of the ``NetworkWatcher`` protocol."""

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Count the responses to requests with entries, per link. Part of the ``NetworkWatcher`` protocol."""
        if isinstance(request, AppendEntriesRequest) and request.entries:
            self._response_counts[src, dst] = self._response_counts.get((src, dst), 0) + 1

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, leader = script.cluster, _wait_for_leader(script)
        servers = cluster.servers.values()
        peers = rng.sample(_others(cluster, leader), len(servers) - 1)
        allies = peers[: (len(servers) - 1) // 2 - 1]  # The leader and its allies must remain a minority.
        term = _term(leader)
        # Wait for more entries than the next leader will write in their place.
        count = rng.choice([1, 10, 20])
        script.wait(lambda: leads(leader) and _uncommitted(leader) >= count, 1.5)
        if allies:
            script.cut_off(leader, *allies)
        held = self._catch_response_task(script, rng, leader, (allies or peers)[0])
        if held is None:
            script.reconnect()
            return
        script.record("holds", held.name)
        script.hold(lambda task: task is held)
        script.cut_off(leader, *allies)
        script.wait(lambda: _leader_after(_others(cluster, leader, *allies), term), 6.0)
        script.reconnect()
        script.wait(lambda: _last_term(leader) > term, 2.0)
        script.sleep(rng.choice([0.0, 0.0, 0.1]))
        script.let_win(leader, servers)
        if script.wait(lambda: leads(leader, term), 5.0):
            script.record("leads again", leader.id)
        script.sleep(rng.choice([0.0, 0.001, 0.005]))
        script.release()
        script.sleep(rng.choice([0.0, 0.01]))
        script.reconnect()
        script.sleep(rng.choice([0.1, 0.5]))

    def _catch_response_task(
        self, script: FaultScript, rng: random.Random, leader: SimServer, peer: SimServer
    ) -> SimTask | None:
        """Return a thread of the leader that has started to process a response from ``peer``, or None."""
        name, link = f"net-{leader.address}-stream-{peer.address}", (peer.address, leader.address)
        scheduler = script.cluster.scheduler

        def find() -> SimTask | None:
            return next((task for task in scheduler.tasks(leader.group) if task.name == name), None)

        for _ in range(100):
            before = self._response_counts.get(link, 0)
            if not script.wait(lambda: self._response_counts.get(link, 0) > before, 0.5):  # noqa: B023
                return None
            if script.wait(find, 0.005, min_wait=2e-6):  # the thread runs for only three scheduler steps
                script.wait(lambda: None, rng.random() * 4e-6, min_wait=1e-6)
                response_task = find()
                if response_task is not None:
                    return response_task
        return None


class StarveAtQueue(TargetedFault):
    """One kind of thread on a server is starved for a few milliseconds while proposals are queued."""

    name = "starve at queue"
    _needs_peers = False

    def act(self, script: FaultScript, rng: random.Random) -> None:
        servers = script.cluster.servers.values()
        server = script.wait(lambda: next(filter(self._has_queued_proposals, servers), None))
        if server is None:
            return
        group, kind = server.group, rng.choice(["-main", "-fsm", "-repl-", "-notify", "net-", "user-"])
        script.record("starved with proposals queued", server.id, kind)
        script.hold(lambda task: task.group is group and kind in task.name)
        script.sleep(rng.expovariate(1.0) * rng.choice([0.001, 0.01, 0.05]))
        script.release()
        script.sleep(rng.expovariate(1.0) * 0.1)

    @staticmethod
    def _has_queued_proposals(server: SimServer) -> bool:
        raft = server.raft
        return server.is_up and raft is not None and len(raft._proposals) > 0


class StopUnderLoad(TargetedFault):
    """A server is shut down gracefully while the application is calling ``apply``.

    The calling threads are usually suspended mid-call, so they find the server closed when they resume.
    """

    name = "stop under load"
    _needs_peers = False

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster = script.cluster
        server = cluster.current_leader() if rng.random() < 0.6 else any_server(cluster, rng)
        script.sleep(rng.expovariate(1.0) * 0.3)
        if server is None or server.fsm_delay or server.is_frozen:
            return
        callers = script.wait(lambda: _callers(cluster.scheduler, server), 1.0)
        if not callers or not server.is_serving or cluster.scheduler.is_holding:
            return
        if rng.random() < 0.8:
            script.hold(lambda task: task in callers)
            cluster.scheduler.spawn("fault-release", partial(self._release_when_down, script, server))
        script.record("stops under load", server.id, len(callers))
        cluster.stop(server)
        script.sleep(rng.choice([0.1, 1.0]))
        script.revive(server)
        script.sleep(rng.choice([0.1, 1.0]))

    def _release_when_down(self, script: FaultScript, server: SimServer) -> None:
        with suppress(FaultHealed):
            script.wait(lambda: not server.is_serving, 5.0)
            script.sleep(0.05)
        script.cluster.scheduler.unhold(self)


def _callers(scheduler: Scheduler, server: SimServer) -> list[SimTask]:
    """Return the server's runnable application threads, which are the ones that are calling ``apply``."""
    if not server.is_serving:
        return []
    tasks = scheduler.tasks(server.group)
    return [task for task in tasks if task.name.startswith("user-") and task.slot >= 0]


REPLICATION_FAULTS: tuple[type[TargetedFault], ...] = (
    CrashWithUncommitted,
    CrashBeforeAck,
    CrashInSnapshot,
    CutNewLeader,
    ThawAtCommit,
    TwoLogs,
    LateEntries,
    OldSessionReplies,
    StarveAtQueue,
    StopUnderLoad,
)
