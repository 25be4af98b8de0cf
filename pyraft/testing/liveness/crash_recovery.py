"""Crashes servers between two durable steps, to check that startup completes the interrupted work.

Random faults also crash servers at these points, but later entries and snapshots then hide anything that
startup left undone. Here, no client traffic follows the crash. ``FinalChecks`` runs this check at the end of a run.

A *durable step* is one write to a server's disk: a transaction, or a snapshot. While it is being written, a
transaction is in ``disk.in_flight``, and a snapshot is in ``disk.closing``.
"""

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

_TIMEOUT = 2.0  # Virtual seconds.
_ELECTIONS = 10  # Election timeouts allowed for electing a new leader.
_SNAPSHOT_TIMEOUT = 0.5  # Virtual seconds to wait for a snapshot write to start.
_STEP_TIMEOUT = 0.05  # Virtual seconds to wait for the next durable step, if there is one.
_MAX_ENTRIES = 6  # The most entries that ``_commit_some`` commits.
# A trailing_logs value that is small compared with the hundreds of entries in a run.
_SMALL_TRAILING_LOGS = 50
_STEPS = (0, 1, 1, 2)
"""The choices for ``step`` in ``_maybe_crash``. 1 is listed twice, to make it more likely."""
_STEPS_OR_NO_CRASH = (*_STEPS, None, None)
"""None means no crash: the running server must then do the work that startup would have done."""


class CrashRecoveryCheck:
    """Runs crash scenarios on a healthy cluster.

    The scenarios crash processes rather than machines, because a server must restart before the leader
    notices, and a machine cannot reboot that quickly.
    """

    def __init__(self, cluster: BaseCluster) -> None:
        self._cluster = cluster

    def check(self) -> None:
        """Run a leadership transfer, two snapshot installations and two local snapshots, with crashes.

        Finally, restart one idle server. The later checks for equal states and quiescence verify the result.
        """
        rng = self._cluster.scheduler.random("half done")
        snapshot_scenarios = (self._with_lagging_log, self._with_complete_log, self._with_diverged_log)
        if self._is_healthy():
            with suppress(RaftError, TimeoutError, ServerDownError):
                self._enable_compaction(rng)
        for scenario in (
            self._during_transfer,
            *rng.sample(snapshot_scenarios, 2),
            self._during_local_snapshot,
            self._during_local_snapshot,
        ):
            if not self._is_healthy():
                return
            try:
                scenario(self._wait_for_leader(), rng)
            except RaftError, TimeoutError, ServerDownError:
                pass  # Leadership changed.
            finally:
                self._cluster.scheduler.unhold(self)
                self._cluster.heal()
                self._cluster.revive_all()
        if self._is_healthy():
            with suppress(RaftError, TimeoutError, ServerDownError):
                self._restart_unnoticed(self._wait_for_leader(), rng)

    def _is_healthy(self) -> bool:
        """Return whether there are at least three voters, all running with their state intact."""
        checker = self._cluster.checker
        voters = [self._cluster.servers[voter.id] for voter in checker.members.voters]
        return len(voters) > 2 and all(voter.is_serving and not checker.is_lost(voter) for voter in voters)

    def _wait_for_leader(self) -> SimServer:
        """Return a leader whose log every voter has applied, so that it can tolerate the loss of one voter.

        Raises:
            TimeoutError: If there is no such leader in time.
        """
        cluster = self._cluster
        voters = [cluster.servers[voter.id] for voter in cluster.checker.members.voters]
        deadline = cluster.now + _TIMEOUT + _ELECTIONS * cluster.config.election_timeout
        while cluster.now < deadline:
            leader = cluster.leader()
            with suppress(RaftError, TimeoutError, ServerDownError):
                leader.raft.barrier(_TIMEOUT).result(_TIMEOUT)
                if self._have_applied(voters, leader.raft.last_index):
                    return leader
            cluster.run(0.01)
        raise TimeoutError("no leader is making progress")

    def _have_applied(self, servers: list[SimServer], index: int) -> bool:
        return self._wait(
            lambda: all(server.is_serving and server.raft.applied_index >= index for server in servers),
            _TIMEOUT,
        )

    def _enable_compaction(self, rng: Random) -> None:
        """Lower ``trailing_logs`` on all servers if it is too high for compaction ever to occur."""
        cluster, servers = self._cluster, list(self._cluster.servers.values())
        all_are_voters = len(servers) == len(cluster.checker.members.voters)
        if cluster.config.trailing_logs <= _SMALL_TRAILING_LOGS or not all_are_voters:
            return
        leader, trailing = self._wait_for_leader(), rng.choice([0, 3])
        last = leader.raft.last_index
        if not self._have_applied(servers, last):
            return
        limits = cluster.limits
        cluster.use_limits(Limits())  # Small limits would compact the entire log one entry at a time.
        for server in servers:
            server.raft.reload_config(replace(server.raft.reloadable_config(), trailing_logs=trailing))
            server.raft.snapshot()
        are_compacted = self._wait(
            lambda: all(
                server.disk.first_index > last - _SMALL_TRAILING_LOGS or not server.disk.first_index
                for server in servers
            ),
            _TIMEOUT,
        )
        cluster.use_limits(limits)
        if are_compacted:
            cluster.config = replace(cluster.config, trailing_logs=trailing)
            return
        for server in servers:  # A server did not finish compacting, so restore the old setting.
            server.raft.reload_config(
                replace(server.raft.reloadable_config(), trailing_logs=cluster.config.trailing_logs)
            )

    # -- elections ----------------------------------------------------------------------------------

    def _during_transfer(self, leader: SimServer, rng: Random) -> None:
        """Crash a server during a leadership transfer.

        If the target's messages are dropped, the target cannot win, and its next write is another hard state.
        Otherwise its next write stores log entries.
        """
        cluster, target = self._cluster, self._random_follower(leader, rng)
        seen, term = cluster.checker.seen(target.id), leader.raft.term
        is_connected = rng.random() < 0.5
        if not is_connected:
            others = [other for other in cluster.servers.values() if other is not target]
            cluster.network.cut(self, [(target.address, other.address) for other in others])
        leader.raft.leadership_transfer(target.id)
        if is_connected:
            self._crash_at_step(rng.choice([leader, target]), rng.choice([0, 1]), _TIMEOUT)
            return
        self._wait(lambda: seen.hard_state.term > term, _TIMEOUT)
        if not self._wait(lambda: target.disk.in_flight, 2 * cluster.config.election_timeout):
            # With pre-vote, the target starts another term only if its requests get through.
            cluster.network.remove_cut(self)
        self._crash_at_step(target, 0, _TIMEOUT)

    # -- installing the leader's snapshot -----------------------------------------------------------

    def _with_lagging_log(self, leader: SimServer, rng: Random) -> None:
        """Send a snapshot to a server whose log ends before the snapshot's last index."""
        server = self._random_follower(leader, rng)
        self._commit_some(leader, rng)
        self._cluster.crash(server)
        self._commit_some(leader, rng)
        self._send_snapshot(leader, server, rng)

    def _with_complete_log(self, leader: SimServer, rng: Random) -> None:
        """Send a snapshot to a restarted server that has the entries but not their commit index."""
        server = self._random_follower(leader, rng)
        self._commit_some(leader, rng)
        self._wait(lambda: server.disk.last_index >= leader.raft.last_index, _TIMEOUT)
        self._cluster.crash(server)
        self._send_snapshot(leader, server, rng)

    def _with_diverged_log(self, leader: SimServer, rng: Random) -> None:
        """Send a snapshot or new entries to a former leader whose log is longer and has diverged."""
        cluster, term = self._cluster, leader.raft.term
        cluster.partition([leader])
        for _ in range(2 * _MAX_ENTRIES):
            with suppress(RaftError):
                leader.raft.barrier(0.0)
        deadline = cluster.now + _TIMEOUT + _ELECTIONS * cluster.config.election_timeout
        while cluster.checker.observed.committed_in[-1] <= term and cluster.now < deadline:
            cluster.run(0.01)
        successor = cluster.leader()
        if successor is leader:
            return
        if rng.random() < 0.6:
            self._send_snapshot(successor, leader, rng)
            return
        cluster.heal()  # The new leader's entries replace the conflicting ones.
        self._crash_at_step(leader, rng.choice([0, 1]), _TIMEOUT)

    def _send_snapshot(self, leader: SimServer, server: SimServer, rng: Random) -> None:
        """Deliver the leader's snapshot before any entries, and possibly crash the receiver."""
        cluster, group, sender = self._cluster, leader.group, f"-repl-{server.id}"
        cluster.scheduler.hold(self, lambda task: task.group is group and sender in task.name)
        cluster.heal()
        if not server.is_up:
            cluster.revive(server)
        spawn_sender(cluster, leader, server)
        self._maybe_crash(server, rng.choice(_STEPS_OR_NO_CRASH))

    # -- taking a local snapshot --------------------------------------------------------------------

    def _during_local_snapshot(self, leader: SimServer, rng: Random) -> None:
        server = rng.choice([leader, self._random_follower(leader, rng)])
        self._commit_some(leader, rng)
        self._have_applied([server], leader.raft.last_index)
        server.raft.snapshot()
        self._maybe_crash(server, rng.choice(_STEPS))

    # -- restarting while idle ----------------------------------------------------------------------

    def _restart_unnoticed(self, leader: SimServer, rng: Random) -> None:
        """Restart a follower before the leader notices its absence, without resetting its connections.

        The follower must recover its volatile state although no later command arrives.
        """
        cluster, server = self._cluster, self._random_follower(leader, rng)
        conditions = cluster.network.conditions
        reset_probability, conditions.reset_probability = conditions.reset_probability, 0.0
        cluster.crash(server)
        conditions.reset_probability = reset_probability
        cluster.revive(server)

    # -- helpers ------------------------------------------------------------------------------------

    def _random_follower(self, leader: SimServer, rng: Random) -> SimServer:
        voters = self._cluster.checker.members.voters
        return self._cluster.servers[rng.choice([voter.id for voter in voters if voter.id != leader.id])]

    def _commit_some(self, leader: SimServer, rng: Random) -> None:
        for _ in range(rng.randint(1, _MAX_ENTRIES)):
            leader.raft.barrier(_TIMEOUT).result(_TIMEOUT)

    def _maybe_crash(self, server: SimServer, step: int | None) -> None:
        """Crash the server while it stores a snapshot (step 0) or during the ``step``-th write after that.

        If ``step`` is None, let the snapshot complete instead.
        """
        disk = server.disk
        has_started = self._wait(lambda: disk.closing, _SNAPSHOT_TIMEOUT)
        if step is None or not has_started:
            self._wait(lambda: not disk.closing, _SNAPSHOT_TIMEOUT)
            self._cluster.run(_STEP_TIMEOUT)
            return
        if step == 2:
            self._append_after_snapshot()
        self._crash_at_step(server, step, _STEP_TIMEOUT)

    def _append_after_snapshot(self) -> None:
        self._cluster.scheduler.unhold(self)
        leader = self._cluster.current_leader()
        if leader is not None:
            with suppress(RaftError):
                leader.raft.barrier(0.0)

    def _crash_at_step(self, server: SimServer, step: int, timeout: float) -> None:
        """Crash the server during the write that follows ``step`` more writes, or after ``timeout`` seconds."""
        disk, seen = server.disk, self._cluster.checker.seen(server.id)
        target_steps = seen.steps + step
        self._wait(lambda: seen.steps >= target_steps and (disk.in_flight or disk.closing), timeout)
        self._cluster.crash(server)

    def _wait(self, condition: Callable[[], object], seconds: float) -> bool:
        """Wait for ``condition``, checking it at every switch point. Return whether it became true in time."""
        return self._cluster.scheduler.wait_until(condition, self._cluster.now + seconds)
