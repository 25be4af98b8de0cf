"""Exercises that stop a server between two durable steps: its next start must finish what was begun.

Faults stop servers there, too.  But then the leader goes on, and the next entries and snapshots put right what a
start has left undone; here nobody asks for anything more.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from random import Random

from ...errors import RaftError
from ...runtime.limits import Limits
from ..harness.calls import spawn_sender
from ..harness.cluster import BaseCluster
from ..sim.server import SimServer
from ..sim.tasks import ServerDownError

_PATIENCE = 2.0  # virtual seconds
_ELECTIONS = 10  # election timeouts within which the others have another leader
_SNAPSHOT_WITHIN = 0.5  # virtual seconds until a snapshot is being stored
_STEP_WITHIN = 0.05  # ... and until the next durable step is under way, if there is one
_MOST_ENTRIES = 6
_FEW = 50  # entries that may stay behind a snapshot, of the hundreds in a run
_STEPS = (0, 1, 1, 2)
"""Durable steps, from the first of an exercise on, in which a server may die."""
_OR_NONE = (*_STEPS, None, None)
"""Whoever lives has to do by itself what a start would do for it."""


class HalfDone:
    """Works on a cluster whose members are all well.

    Processes die and not machines: no machine would be back before its leader notices, as these servers are.
    """

    def __init__(self, cluster: BaseCluster) -> None:
        self._cluster = cluster

    def check(self) -> None:
        """One server is told to stand, two get a snapshot of their leader, two take their own; each may die meanwhile.

        At the end one more dies, of nothing.

        What must hold afterwards, the checks of equal states and of the rest say.
        """
        rng = self._cluster.scheduler.random("half done")
        ways = (self._lags, self._has_it_all, self._went_another_way)
        if self._is_well():
            with suppress(RaftError, TimeoutError, ServerDownError):
                self._let_logs_be_cut(rng)
        for way in (self._stands, *rng.sample(ways, 2), self._takes_its_own, self._takes_its_own):
            if not self._is_well():
                return
            try:
                way(self._leader_at_work(), rng)
            except (RaftError, TimeoutError, ServerDownError):
                pass  # somebody else leads
            finally:
                self._cluster.scheduler.unhold(self)
                self._cluster.heal()
                self._cluster.revive_all()
        if self._is_well():
            with suppress(RaftError, TimeoutError, ServerDownError):
                self._is_back_at_once(self._leader_at_work(), rng)

    def _is_well(self) -> bool:
        """Whether every voter is there and holds its past, and the others can do without any one of them."""
        judge = self._cluster.judge
        voters = [self._cluster.servers[voter.id] for voter in judge.members.voters]
        return len(voters) > 2 and all(one.is_serving and not judge.is_lost(one) for one in voters)

    def _leader_at_work(self) -> SimServer:
        """Who leads and has committed something that all voters have applied, so that it can do without one of them.

        Raises:
            TimeoutError: nobody has in time.
        """
        cluster = self._cluster
        voters = [cluster.servers[voter.id] for voter in cluster.judge.members.voters]
        deadline = cluster.now + _PATIENCE + _ELECTIONS * cluster.config.election_timeout
        while cluster.now < deadline:
            leader = cluster.leader()
            with suppress(RaftError, TimeoutError, ServerDownError):
                leader.raft.barrier(_PATIENCE).result(_PATIENCE)
                if self._have_applied(voters, leader.raft.last_index):
                    return leader
            cluster.run(0.01)
        raise TimeoutError("no leader gets on")

    def _have_applied(self, servers: list[SimServer], index: int) -> bool:
        return self._wait(
            lambda: all(one.is_serving and one.raft.applied_index >= index for one in servers), _PATIENCE
        )

    def _let_logs_be_cut(self, rng: Random) -> None:
        """Where more entries stay than there are, let all servers keep a few only, as an operator would."""
        cluster, servers = self._cluster, list(self._cluster.servers.values())
        is_everybody = len(servers) == len(cluster.judge.members.voters)
        if cluster.config.trailing_logs <= _FEW or not is_everybody:
            return
        leader, trailing = self._leader_at_work(), rng.choice([0, 3])
        last = leader.raft.last_index
        if not self._have_applied(servers, last):
            return
        limits = cluster.limits
        cluster.use_limits(Limits())  # small ones would cut entry by entry, all that there ever were
        for server in servers:
            server.raft.reload_config(replace(server.raft.reloadable_config(), trailing_logs=trailing))
            server.raft.snapshot()
        are_cut = self._wait(
            lambda: all(one.disk.first_index > last - _FEW or not one.disk.first_index for one in servers),
            _PATIENCE,
        )
        cluster.use_limits(limits)
        if are_cut:
            cluster.config = replace(cluster.config, trailing_logs=trailing)
            return
        for server in servers:  # one has not got to it
            server.raft.reload_config(
                replace(server.raft.reloadable_config(), trailing_logs=cluster.config.trailing_logs)
            )

    # -- elections ----------------------------------------------------------------------------------

    def _stands(self, leader: SimServer, rng: Random) -> None:
        """A server is told to stand.  If nobody hears that, another ballot follows at once, else entries."""
        cluster, target = self._cluster, self._any_other(leader, rng)
        seen, term = cluster.judge.seen(target.id), leader.raft.term
        is_heard = rng.random() < 0.5
        if not is_heard:
            others = [one for one in cluster.servers.values() if one is not target]
            cluster.network.cut(self, [(target.address, one.address) for one in others])
        leader.raft.leadership_transfer(target.id)
        if is_heard:
            self._die(rng.choice([leader, target]), rng.choice([0, 1]), _PATIENCE)
            return
        self._wait(lambda: seen.ballot.term > term, _PATIENCE)
        if not self._wait(lambda: target.disk.in_flight, 2 * cluster.config.election_timeout):
            cluster.network.mend(self)  # with pre-votes it stands again only when it is heard
        self._die(target, 0, _PATIENCE)

    # -- how a server stands when its leader's snapshot comes -----------------------------------

    def _lags(self, leader: SimServer, rng: Random) -> None:
        """Its log ends before the snapshot."""
        server = self._any_other(leader, rng)
        self._commit_some(leader, rng)
        self._cluster.crash(server)
        self._commit_some(leader, rng)
        self._gets_snapshot(leader, server, rng)

    def _has_it_all(self, leader: SimServer, rng: Random) -> None:
        """Its log has all that the snapshot covers; since its start it does not know that this is committed."""
        server = self._any_other(leader, rng)
        self._commit_some(leader, rng)
        self._wait(lambda: server.disk.last_index >= leader.raft.last_index, _PATIENCE)
        self._cluster.crash(server)
        self._gets_snapshot(leader, server, rng)

    def _went_another_way(self, leader: SimServer, rng: Random) -> None:
        """Its log is longer than the snapshot, and has other entries: it led, and the others went on without it."""
        cluster, term = self._cluster, leader.raft.term
        cluster.partition([leader])
        for _ in range(2 * _MOST_ENTRIES):
            with suppress(RaftError):
                leader.raft.barrier(0.0)
        deadline = cluster.now + _PATIENCE + _ELECTIONS * cluster.config.election_timeout
        while cluster.judge.known.committed_in[-1] <= term and cluster.now < deadline:
            cluster.run(0.01)
        successor = cluster.leader()
        if successor is leader:
            return
        if rng.random() < 0.6:
            self._gets_snapshot(successor, leader, rng)
            return
        cluster.heal()  # the others' entries come, in place of its own
        self._die(leader, rng.choice([0, 1]), _PATIENCE)

    def _gets_snapshot(self, leader: SimServer, server: SimServer, rng: Random) -> None:
        """The leader's snapshot comes before any entry does, and the server may die of it."""
        cluster, group, sender = self._cluster, leader.group, f"-repl-{server.id}"
        cluster.scheduler.hold(self, lambda task: task.group is group and sender in task.name)
        cluster.heal()
        if not server.is_up:
            cluster.revive(server)
        spawn_sender(cluster, leader, server)
        self._may_die(server, rng.choice(_OR_NONE))

    # -- its own snapshot -------------------------------------------------------------------------

    def _takes_its_own(self, leader: SimServer, rng: Random) -> None:
        server = rng.choice([leader, self._any_other(leader, rng)])
        self._commit_some(leader, rng)
        self._have_applied([server], leader.raft.last_index)
        server.raft.snapshot()
        self._may_die(server, rng.choice(_STEPS))

    # -- and without any step -----------------------------------------------------------------------

    def _is_back_at_once(self, leader: SimServer, rng: Random) -> None:
        """A server starts anew before it is missed, and nobody is told that its connections broke.

        What it has forgotten, no next command brings back.
        """
        cluster, server = self._cluster, self._any_other(leader, rng)
        conditions = cluster.network.conditions
        tells, conditions.knows_of_breaks = conditions.knows_of_breaks, 0.0
        cluster.crash(server)
        conditions.knows_of_breaks = tells
        cluster.revive(server)

    # -- what all do --------------------------------------------------------------------------------

    def _any_other(self, leader: SimServer, rng: Random) -> SimServer:
        voters = self._cluster.judge.members.voters
        return self._cluster.servers[rng.choice([voter.id for voter in voters if voter.id != leader.id])]

    def _commit_some(self, leader: SimServer, rng: Random) -> None:
        for _ in range(rng.randint(1, _MOST_ENTRIES)):
            leader.raft.barrier(_PATIENCE).result(_PATIENCE)

    def _may_die(self, server: SimServer, step: int | None) -> None:
        """Stop the server while it stores the snapshot, or while the ``step``-th write after that is under way."""
        disk = server.disk
        came = self._wait(lambda: disk.closing, _SNAPSHOT_WITHIN)
        if step is None or not came:
            self._wait(lambda: not disk.closing, _SNAPSHOT_WITHIN)
            self._cluster.run(_STEP_WITHIN)
            return
        if step == 2:
            self._let_entries_come()
        self._die(server, step, _STEP_WITHIN)

    def _let_entries_come(self) -> None:
        """Behind the snapshot that is being stored."""
        self._cluster.scheduler.unhold(self)
        leader = self._cluster.current_leader()
        if leader is not None:
            with suppress(RaftError):
                leader.raft.barrier(0.0)

    def _die(self, server: SimServer, step: int, within: float) -> None:
        """Stop the server while the write after ``step`` others is under way, or when there is none ``within``."""
        disk, seen = server.disk, self._cluster.judge.seen(server.id)
        aim = seen.steps + step
        self._wait(lambda: seen.steps >= aim and (disk.in_flight or disk.closing), within)
        self._cluster.crash(server)

    def _wait(self, condition: Callable[[], object], seconds: float) -> bool:
        """As exactly as the scheduler can; return whether it came true in time."""
        return self._cluster.scheduler.wait_until(condition, self._cluster.now + seconds)
