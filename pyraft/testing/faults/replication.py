"""Targeted faults for log replication, which watch the cluster and act at the worst possible moment.

While such a fault is active, its thread waits for a specific situation and then acts within a fraction of a
millisecond. The thread can inspect all internal state, including roles, disks and queues.
"""

from __future__ import annotations

import random
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from ...messages import AnyRequest, AnyResponse, AppendEntriesRequest
from .base import any_server
from .disk import ask_for_snapshot
from .targeted import (
    Adversary,
    Plot,
    Relented,
    _first_uncommitted,
    _has_uncommitted,
    _holds_alone,
    _last_term,
    _leader_after,
    _next_leader,
    _others,
    _term,
    _term_at,
    _uncommitted,
    leads,
)

if TYPE_CHECKING:
    from ..cluster import SimCluster, SimServer
    from ..sim.scheduler import Scheduler
    from ..sim.tasks import SimTask


class CrashWithUncommitted(Adversary):
    """The leader crashes while its disk holds uncommitted entries."""

    name = "crash with uncommitted"

    def act(self, plot: Plot, rng: random.Random) -> None:
        leader = _next_leader(plot)
        if not plot.wait(lambda: leads(leader) and _has_uncommitted(leader), 0.5):
            return
        plot.note("crashed with uncommitted entries", leader.id)
        plot.crash(leader, power_loss=rng.random() < 0.5)
        plot.pause(rng.choice([0.02, 0.3, 2.0]))
        plot.revive(leader)


class CrashBeforeAck(Adversary):
    """A follower crashes after persisting entries or a vote, but before it responds."""

    name = "crash before ack"

    def act(self, plot: Plot, rng: random.Random) -> None:
        victim = rng.choice([one for one in plot.cluster.servers.values() if not leads(one)])
        disk = victim.disk
        disk.conditions.late_return = rng.choice([0.002, 0.02, 0.1])
        commits = disk.counts["commits"] + rng.randrange(20)
        if plot.wait(lambda: disk.counts["commits"] > commits, 5.0):
            plot.note("dies before its answer", victim.id)
            plot.crash(victim, power_loss=rng.random() < 0.7)
        disk.conditions.late_return = 0.0
        plot.pause(rng.choice([0.05, 1.0]))
        plot.revive(victim)
        plot.pause(0.3)

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            server.disk.conditions.late_return = 0.0


class CrashInSnapshot(Adversary):
    """A server crashes while it finalizes a snapshot on disk, either its own or one received from the leader."""

    name = "crash in snapshot"

    def act(self, plot: Plot, rng: random.Random) -> None:
        asked = any_server(plot.cluster, rng)
        plot.pause(rng.expovariate(1.0) * 0.2)
        ask_for_snapshot(plot.cluster, asked)
        victim = plot.wait(lambda: self._that_closes_one(plot.cluster), 1.0)
        if victim is None:
            return
        plot.note("dies in a snapshot", victim.id)
        plot.crash(victim, power_loss=rng.random() < 0.5)
        plot.pause(rng.choice([0.05, 1.0]))
        plot.revive(victim)
        plot.pause(rng.choice([0.1, 1.0]))

    @staticmethod
    def _that_closes_one(cluster: SimCluster) -> SimServer | None:
        return next((one for one in cluster.servers.values() if one.is_up and one.disk.closing), None)


class CutNewLeader(Adversary):
    """A newly elected leader is partitioned immediately, accepts commands in isolation, and rejoins later."""

    name = "cut new leader"

    def act(self, plot: Plot, rng: random.Random) -> None:
        servers = plot.cluster.servers.values()
        term = max(map(_term, servers))
        former = plot.cluster.current_leader()
        if former is not None and rng.random() < 0.7:  # force an election
            plot.cut_off(former)
        leader = plot.wait(lambda: _leader_after(servers, term), 10.0)
        if leader is None:
            return
        plot.cut_off(leader)
        plot.note("cut off when elected", leader.id, term)
        plot.wait(lambda: _has_uncommitted(leader), 1.0)
        plot.pause(rng.choice([0.0, 0.1, 1.0]))
        plot.mend()
        plot.pause(rng.choice([0.0, 0.1, 1.0]))


class ThawAtCommit(Adversary):
    """The leader freezes with requests in flight and resumes when the next leader commits its first entry."""

    name = "thaw at commit"

    def act(self, plot: Plot, rng: random.Random) -> None:
        cluster, old = plot.cluster, _next_leader(plot)
        if old.is_frozen or not plot.wait(lambda: leads(old) and _has_uncommitted(old), 0.5):
            return
        term = _term(old)
        cluster.freeze(old)
        others = _others(cluster, old)
        early = rng.random() < 0.3
        plot.wait(lambda: any([self._has_begun(one, term, early) for one in others]), 10.0)
        cluster.thaw(old)
        plot.pause(rng.choice([0.05, 0.5]))

    @staticmethod
    def _has_begun(server: SimServer, term: int, early: bool) -> bool:
        if not leads(server, term) or server.raft is None:
            return False
        commit = server.raft.commit_index
        return early or _term_at(server, commit) > term

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            cluster.thaw(server)


class TwoLogs(Adversary):
    """Figure 8 of the Raft paper: two servers take turns as leader, each with entries that the other lacks.

    The first leader accepts commands that reach only a minority, and crashes. A second leader is elected and
    crashes before replicating its first entry. The first server returns, replicates its old entries, and
    crashes when a majority has them but not the entry from its new term. Then the second server returns.

    The fault does not run while a user restore is uncommitted. A server that received a restore which is
    later discarded has lost its log, and here that could happen to a majority, which no cluster survives.
    """

    name = "two logs"

    def act(self, plot: Plot, rng: random.Random) -> None:
        self._one_round(plot, rng, _next_leader(plot))
        plot.mend()
        self.repair(plot.cluster)
        plot.revive(*plot.cluster.servers.values())
        plot.pause(0.05)

    def _one_round(self, plot: Plot, rng: random.Random, first: SimServer) -> None:
        cluster = plot.cluster
        others = rng.sample(_others(cluster, first), len(cluster.servers) - 1)
        few = (len(cluster.servers) - 1) // 2 - 1  # still a minority together with the first leader
        helpers, rest = others[:few], others[few:]
        # (a) The first leader's entries reach only a minority.
        plot.cut_off(first, *helpers)
        if not plot.wait(lambda: leads(first) and _holds_alone(first, rest), 1.0):
            return
        plot.pause(rng.choice([0.0, 0.0, 0.2]))  # accumulate more entries than fit in one request
        if not cluster.judge.may_lose_one():
            return
        index, term = _first_uncommitted(first), _term(first)
        plot.wait(lambda: all(_term_at(one, index) == term for one in helpers), 0.2)
        plot.note("(a)", first.id, "has entry", index, "of term", term, "with", [one.id for one in helpers])
        plot.crash(first)
        # (b) The remaining servers elect a second leader, which crashes before replicating its first entry.
        second = plot.wait(lambda: _leader_after(rest, term), 8.0)
        if second is None:
            return
        plot.cut_off(second)
        plot.wait(lambda: _last_term(second) > term, 0.5)
        plot.note("(b)", second.id, "has entry", second.disk.last_index, "of its own")
        plot.crash(second)
        # (c) The first leader or one of its helpers is elected and replicates the old entries.
        alive = _others(cluster, second)
        plot.mend()
        plot.revive(first)
        third = plot.wait(lambda: _leader_after(alive, term), 8.0)
        if third is None:
            return
        holders = [one for one in (first, *helpers) if one is not third]
        self._spread(plot, rng, third, holders, index)
        # (d) That leader crashes and the second returns, with a last term higher than that of the old
        # entries. Servers that stored the third leader's own entry are partitioned, and those about to store
        # it lose power.
        plot.note("(d)", third.id, "dies and", second.id, "comes back")
        plot.crash(third, power_loss=rng.random() < 0.5)
        for holder in holders:
            plot.crash(holder, power_loss=True)
        self.repair(cluster)
        plot.let_win(
            second, [one for one in cluster.servers.values() if _last_term(one) <= _last_term(second)]
        )
        plot.revive(second, *holders)
        plot.wait(lambda: leads(second, term), 6.0)
        plot.pause(0.2)

    def _spread(
        self, plot: Plot, rng: random.Random, leader: SimServer, holders: list[SimServer], index: int
    ) -> None:
        """Let the old entries reach a majority while the entry from the leader's own term does not."""
        cluster = plot.cluster
        for holder in holders:  # they acknowledge the old entries but are too slow to store newer ones
            cluster.slow_disk(holder, 1.0, lasting=2.0)
        lacking = [one for one in _others(cluster, leader, *holders) if one.is_up] or [leader]
        if not holders:  # the window is then only the time between two requests, so widen it
            cluster.slow_disk(lacking[0], 0.02, lasting=2.0)
        most = (len(cluster.servers) + 1) // 2 - len(holders) - 1
        if len(lacking) > most and rng.random() < 0.8:
            plot.cut_off(leader, *holders, *lacking[:most])
        voters = _others(cluster)

        def is_on_majority() -> bool:
            old = _term_at(leader, index)
            return 2 * sum(1 for one in voters if _term_at(one, index) == old) > len(voters)

        plot.wait(is_on_majority, 1.0)
        plot.pause(rng.choice([0.0, 0.005, 0.05]))  # let the responses arrive
        plot.note("(c)", leader.id, "has spread entry", index)

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            cluster.slow_disk(server, 0.0)


class LateEntries(Adversary):
    """AppendEntries requests from an earlier term are delivered again after a new leader has been elected."""

    name = "late entries"
    _KEPT = 50

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._sent: list[tuple[str, str, Any]] = []
        cluster.network.watchers.append(self)

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Record AppendEntries requests for redelivery. Part of the ``NetworkWatcher`` protocol."""
        if isinstance(request, AppendEntriesRequest) and (request.entries or request.leader_commit_index):
            self._sent.append((src, dst, request))
            del self._sent[: -self._KEPT]

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Do nothing. Part of the ``NetworkWatcher`` protocol."""

    def act(self, plot: Plot, rng: random.Random) -> None:
        servers = plot.cluster.servers.values()
        term, old = max(map(_term, servers)), list(self._sent)
        if rng.random() < 0.7:
            plot.wait(lambda: _leader_after(servers, term), 10.0)
        for src, dst, request in rng.sample(old, min(len(old), 10)):
            plot.cluster.network.deliver_again(src, dst, request, rng.expovariate(1.0) * 0.05)
        plot.pause(rng.choice([0.05, 0.5]))


class OldSessionReplies(Adversary):
    """A thread that is processing a follower's response is suspended until the same server is leader again.

    In the meantime, another leader removes the acknowledged entries from both servers' logs.
    """

    name = "old session replies"

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._answers: dict[tuple[str, str], int] = {}
        cluster.network.watchers.append(self)

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Do nothing. Part of the ``NetworkWatcher`` protocol."""

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Count the responses to requests with entries, per link. Part of the ``NetworkWatcher`` protocol."""
        if isinstance(request, AppendEntriesRequest) and request.entries:
            self._answers[src, dst] = self._answers.get((src, dst), 0) + 1

    def act(self, plot: Plot, rng: random.Random) -> None:
        cluster, leader = plot.cluster, _next_leader(plot)
        servers = cluster.servers.values()
        peers = rng.sample(_others(cluster, leader), len(servers) - 1)
        friends = peers[: (len(servers) - 1) // 2 - 1]  # still a minority together with the leader
        term = _term(leader)
        many = rng.choice([1, 10, 20])  # more entries than the next leader will write in their place
        plot.wait(lambda: leads(leader) and _uncommitted(leader) >= many, 1.5)
        if friends:
            plot.cut_off(leader, *friends)
        held = self._catch_answer(plot, rng, leader, (friends or peers)[0])
        if held is None:
            plot.mend()
            return
        plot.note("holds", held.name)
        plot.hold(lambda task: task is held)
        plot.cut_off(leader, *friends)
        plot.wait(lambda: _leader_after(_others(cluster, leader, *friends), term), 6.0)
        plot.mend()
        plot.wait(lambda: _last_term(leader) > term, 2.0)
        plot.pause(rng.choice([0.0, 0.0, 0.1]))
        plot.let_win(leader, servers)
        if plot.wait(lambda: leads(leader, term), 5.0):
            plot.note("leads again", leader.id)
        plot.pause(rng.choice([0.0, 0.001, 0.005]))
        plot.release()
        plot.pause(rng.choice([0.0, 0.01]))
        plot.mend()
        plot.pause(rng.choice([0.1, 0.5]))

    def _catch_answer(
        self, plot: Plot, rng: random.Random, leader: SimServer, peer: SimServer
    ) -> SimTask | None:
        """Return a thread of the leader that has started to process a response from ``peer``, or None."""
        name, link = f"net-{leader.address}-stream-{peer.address}", (peer.address, leader.address)
        scheduler = plot.cluster.scheduler

        def find() -> SimTask | None:
            return next((task for task in scheduler.tasks(leader.group) if task.name == name), None)

        for _ in range(20):
            before = self._answers.get(link, 0)
            if not plot.wait(lambda: self._answers.get(link, 0) > before, 0.5):  # noqa: B023
                return None
            if plot.wait(find, 0.005, look_every=2e-6):  # the thread runs for only three scheduler steps
                plot.wait(lambda: None, rng.random() * 4e-6, look_every=1e-6)
                found = find()
                if found is not None:
                    return found
        return None


class StarveAtQueue(Adversary):
    """One kind of thread on a server is starved for a few milliseconds while proposals are queued."""

    name = "starve at queue"

    def act(self, plot: Plot, rng: random.Random) -> None:
        servers = plot.cluster.servers.values()
        server = plot.wait(lambda: next(filter(self._waits, servers), None))
        if server is None:
            return
        group, kind = server.group, rng.choice(["-main", "-fsm", "-repl-", "-notify", "net-", "user-"])
        plot.note("starves with commands waiting", server.id, kind)
        plot.hold(lambda task: task.group is group and kind in task.name)
        plot.pause(rng.expovariate(1.0) * rng.choice([0.001, 0.01, 0.05]))
        plot.release()
        plot.pause(rng.expovariate(1.0) * 0.1)

    @staticmethod
    def _waits(server: SimServer) -> bool:
        raft = server.raft
        return server.is_up and raft is not None and len(raft._proposals) > 0


class StopUnderLoad(Adversary):
    """A server is shut down gracefully while the application is calling ``apply``.

    The calling threads are usually suspended mid-call, so they find the server closed when they resume.
    """

    name = "stop under load"

    def act(self, plot: Plot, rng: random.Random) -> None:
        cluster = plot.cluster
        server = cluster.current_leader() if rng.random() < 0.6 else any_server(cluster, rng)
        plot.pause(rng.expovariate(1.0) * 0.3)
        if server is None or server.fsm_delay or server.is_frozen:
            return
        callers = plot.wait(lambda: _callers(cluster.scheduler, server), 1.0)
        if not callers or not server.is_serving or cluster.scheduler.is_holding:
            return
        if rng.random() < 0.8:
            plot.hold(lambda task: task in callers)
            cluster.scheduler.spawn("fault-release", partial(self._release_when_down, plot, server))
        plot.note("stops under load", server.id, len(callers))
        cluster.stop(server)
        plot.pause(rng.choice([0.1, 1.0]))
        plot.revive(server)
        plot.pause(rng.choice([0.1, 1.0]))

    def _release_when_down(self, plot: Plot, server: SimServer) -> None:
        with suppress(Relented):
            plot.wait(lambda: not server.is_serving, 5.0)
            plot.pause(0.05)
        plot.cluster.scheduler.unhold(self)


def _callers(scheduler: Scheduler, server: SimServer) -> list[SimTask]:
    """Return the server's runnable application threads, which are the ones that are calling ``apply``."""
    if not server.is_serving:
        return []
    tasks = scheduler.tasks(server.group)
    return [task for task in tasks if task.name.startswith("user-") and task.slot >= 0]


ADVERSARIES: tuple[type[Adversary], ...] = (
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
