"""Checks that leadership is stable and transferable, and that a quorum survives the loss of a minority."""

from collections.abc import Callable
from contextlib import suppress
from random import Random

from pyraft.core.state.node_state import RaftState
from pyraft.errors import RaftError
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim.server import SimServer
from pyraft.testing.sim.tasks import ServerDownError

_ATTEMPTS = 4  # The scheduler may starve a thread during one attempt, but not during all of them.
# Terms by which an isolated server must get ahead, so that others cannot reach its term by chance.
_TERMS_AHEAD = 2
_CAMPAIGN_ELECTION_TIMEOUTS = 12  # Election timeouts allowed for an isolated server to get that far ahead.
_TIMEOUT = 2.0  # Virtual seconds.

_ELECTIONS = 30
"""Election timeouts allowed for electing a leader. Split votes are rare, and each costs two timeouts."""
_SLACK = 2.0  # Virtual seconds.
_CALL_TIMEOUT = 1.0
_MEMBERSHIP_TIMEOUT = 3.0
# Leaders allowed before one is stable, because the scheduler may occasionally starve a thread.
_MAX_LEADERS = 4


class LeadershipChecks:
    """Checks leadership on an idle cluster whose members are all running."""

    def __init__(self, cluster: BaseCluster, on_violation: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._on_violation = on_violation

    def check(self) -> None:
        """Check that no server campaigns, then run one scenario, which may remove a server."""
        cluster, rng = self._cluster, self._cluster.scheduler.random("offices")
        self._check_no_campaigns()
        voters = [
            server
            for server in cluster.checker.voter_sets.member_servers()
            if cluster.checker.members.is_voter(server.id)
        ]
        if len(voters) < 3 or not all(server.is_serving for server in voters):
            return
        if cluster.config.pre_vote:  # Without pre-vote, an isolated server keeps increasing its term.
            self.check_transfer(rng)
        elif rng.random() < 0.5:
            self._check_one_way_partition(rng)
        else:
            self._check_removed_meanwhile(rng)

    def _check_no_campaigns(self) -> None:
        """Check that no server with a leader campaigns or requests pre-votes."""
        cluster = self._cluster
        for _ in range(_ATTEMPTS):
            before = self._election_counts()
            cluster.run(3 * cluster.config.heartbeat_timeout)
            if self._election_counts() == before:
                return
        self._fail(
            "office",
            f"the cluster is idle, but a server campaigned in each of {_ATTEMPTS} consecutive intervals",
        )

    def _election_counts(self) -> tuple[int, int]:
        """Return the number of elections that members have lost, and the latest term with a leader.

        Non-members are excluded, because a server that never learns of its removal campaigns indefinitely.
        """
        checker = self._cluster.checker
        return sum(
            checker.seen(member.id).lost_elections for member in checker.members.servers
        ), checker.last_term

    def check_transfer(self, rng: Random, to_any_voter: bool = False) -> None:
        """Check that a leadership transfer succeeds, to a random voter or to one that the leader chooses."""
        cluster, error = self._cluster, ""
        for _ in range(_ATTEMPTS):
            leader = cluster.leader()
            target = None if to_any_voter else rng.choice(self._other_voters(leader)).id
            call = cluster.checker.api_calls.prepare(leader, ApiCallKind.TRANSFER, target)
            future = leader.raft.leadership_transfer(target)
            cluster.checker.api_calls.track(call, future)
            try:
                future.result(_TIMEOUT + 4 * cluster.config.election_timeout)
                return
            except (RaftError, TimeoutError) as raised:
                error = f"from {leader.id} to {target or 'any voter'}: {raised!r}"
        self._fail(
            "transfer", f"{_ATTEMPTS} leadership transfers failed on a healthy cluster; the last was {error}"
        )

    def _check_one_way_partition(self, rng: Random) -> None:
        """Check that servers with a leader ignore a candidate that can send but not receive (§4.2.3)."""
        cluster, leader = self._cluster, self._cluster.leader()
        isolated = rng.choice(self._other_voters(leader))
        cluster.scheduler.record("deaf", isolated.id)
        servers = cluster.servers.values()
        cluster.network.cut(
            self, [(server.address, isolated.address) for server in servers if server is not isolated]
        )
        self._check_term_is_ignored(leader, isolated, "cannot receive messages")
        cluster.network.remove_cut(self)

    def _check_removed_meanwhile(self, rng: Random) -> None:
        """Check that the leader ignores the higher term of a server that was removed during a partition."""
        cluster, leader = self._cluster, self._cluster.leader()
        server = rng.choice(self._other_voters(leader))
        cluster.partition([server])
        if not self._wait_for_higher_term(leader, server):
            cluster.heal()
            return
        # Crash the server so that no request to it stays pending and it is reachable as soon as it restarts.
        cluster.crash(server)
        cluster.heal()
        cluster.run(2 * cluster.config.heartbeat_timeout)
        try:
            leader.raft.remove_server(server.id).result(_TIMEOUT + 4 * cluster.config.election_timeout)
        except RaftError, TimeoutError:
            return  # Leadership changed.
        cluster.revive(server)
        self._check_term_is_ignored(leader, server, "was removed while it was unavailable")

    def _wait_for_higher_term(self, leader: SimServer, server: SimServer) -> bool:
        """Wait until the term of ``server`` is ahead of the leader's. Return whether that happened in time."""
        cluster, config = self._cluster, self._cluster.config
        target_term = leader.raft.term + _TERMS_AHEAD
        deadline = cluster.now + _TIMEOUT + _CAMPAIGN_ELECTION_TIMEOUTS * config.election_timeout
        while cluster.checker.seen(server.id).hard_state.term < target_term and cluster.now < deadline:
            cluster.run(config.heartbeat_timeout / 10)
        return cluster.checker.seen(server.id).hard_state.term >= target_term

    def _check_term_is_ignored(self, leader: SimServer, server: SimServer, condition: str) -> None:
        """Check that the leader does not adopt the higher term of ``server``."""
        cluster = self._cluster
        if not self._wait_for_higher_term(leader, server):
            return
        term = cluster.checker.seen(server.id).hard_state.term
        cluster.run(2 * cluster.config.election_timeout)
        if leader.raft.term >= term:
            self._fail("office", f"{server.id} {condition}, but {leader.id} adopted its term {term}")

    def _other_voters(self, leader: SimServer) -> list[SimServer]:
        checker = self._cluster.checker
        servers = checker.voter_sets.member_servers()
        return [server for server in servers if server is not leader and checker.members.is_voter(server.id)]

    def _fail(self, invariant: str, description: str) -> None:
        self._on_violation(invariant, description)
        self._cluster.run(0)


class MinorityLossChecks:
    """Checks that the remaining quorum keeps working after the loss of a minority."""

    def __init__(self, cluster: BaseCluster, on_violation: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._on_violation = on_violation
        self._leadership = LeadershipChecks(cluster, on_violation)

    def check_one_way_partition(self) -> None:
        """Check for progress while one server, in any role, can send but not receive."""
        cluster, rng = self._cluster, self._cluster.scheduler.random("deaf")
        healthy = self._healthy()
        has_enough_servers = (
            len(cluster.checker.members.voters) > 2 and healthy == cluster.checker.voter_sets.member_servers()
        )
        if not has_enough_servers or rng.random() < 0.5:
            return
        leader = cluster.leader()
        isolated = leader if rng.random() < 0.5 else rng.choice(healthy)
        # A membership change may still be uncommitted after its leader failed.
        if not self._may_lose(isolated):
            return
        cluster.scheduler.record("deaf", isolated.id)
        cluster.network.cut(
            self, [(server.address, isolated.address) for server in healthy if server is not isolated]
        )
        cluster.run(rng.choice([0.0, 1.0, 4.0]) * cluster.config.election_timeout)
        self._check_progress(f"while {isolated.id} could send but not receive")
        cluster.network.remove_cut(self)

    def check_permanent_failures(self) -> None:
        """Permanently crash successive leaders, as many as the cluster can tolerate, and check for progress."""
        cluster, rng = self._cluster, self._cluster.scheduler.random("dead")
        if rng.random() < 0.5:
            return
        for _ in range((len(cluster.checker.members.voters) - 1) // 2):
            leader = cluster.leader()
            if rng.random() < 0.5:
                self._start_demotion(leader, rng)
            if not self._may_lose(leader):
                return
            cluster.crash(leader, power_loss=True)
            cluster.checker.coverage_observer.reached("leader lost for good")
            when = f"after {leader.id} failed permanently"
            self._check_progress(when)
            self._check_keeps_leader(when)
            self._trigger_compaction()
            if rng.random() < 0.5:
                self._leadership.check_transfer(rng, to_any_voter=True)
            elif not self._check_removal(leader.id):
                return

    def _trigger_compaction(self) -> None:
        """Take a snapshot. ``TimingChecker`` verifies that the failed servers do not prevent compaction."""
        with suppress(RaftError, TimeoutError, ServerDownError):  # Leadership may have changed.
            self._cluster.leader().raft.snapshot().result(_CALL_TIMEOUT)
        self._cluster.run(_SLACK)

    def _check_removal(self, lost: str) -> bool:
        """Remove the failed server from the configuration, and return whether that succeeded."""
        cluster = self._cluster
        deadline = cluster.now + _SLACK + _ELECTIONS * cluster.config.election_timeout
        error: BaseException | None = None
        while cluster.now < deadline:
            if cluster.checker.members.find(lost) is None:
                return True
            try:
                cluster.leader().raft.remove_server(lost, timeout=_MEMBERSHIP_TIMEOUT).result(
                    _MEMBERSHIP_TIMEOUT
                )
            except (RaftError, TimeoutError, ServerDownError) as raised:
                error = raised
            cluster.run(0.01)
        self._on_violation(
            "I14", f"{lost} failed permanently, and the remaining servers cannot remove it: {error!r}"
        )
        cluster.run(0)
        return False

    def _start_demotion(self, leader: SimServer, rng: Random) -> None:
        """Start demoting another voter, and return shortly after the change is in the leader's log."""
        cluster, raft = self._cluster, leader.raft
        others = [voter for voter in cluster.checker.members.voters if voter.id != leader.id]
        if len(others) < 4 or not all(cluster.servers[voter.id].is_serving for voter in others):
            return  # The remaining servers would not be a quorum of the new configuration.
        before = raft._state.configurations.latest_index
        with suppress(RaftError):
            raft.demote_voter(rng.choice(others).id, timeout=_MEMBERSHIP_TIMEOUT)
        deadline = cluster.now + _MEMBERSHIP_TIMEOUT
        while raft._state.configurations.latest_index == before and cluster.now < deadline:
            cluster.run(0.0002)
        cluster.run(rng.choice([0.0, 0.001, 0.01]))

    def _may_lose(self, server: SimServer) -> bool:
        """Return whether a quorum remains without ``server`` in every configuration that any server has."""
        checker = self._cluster.checker
        remaining = [other for other in self._healthy() if other is not server]
        # The remaining servers may still receive this configuration.
        latest = server.raft._state.configurations.latest
        configurations = [
            checker.members,
            latest,
            *(checker.seen(other.id).disk.members for other in remaining),
        ]
        return all(
            2 * sum(configuration.is_voter(other.id) for other in remaining) > len(configuration.voters)
            for configuration in configurations
        )

    def _healthy(self) -> list[SimServer]:
        """Return the running members whose durable state is intact."""
        checker = self._cluster.checker
        return [
            server
            for server in checker.voter_sets.member_servers()
            if server.is_serving and not checker.is_lost(server)
        ]

    def _check_keeps_leader(self, when: str) -> None:
        """Check that the new leader stays in place, because its lease does not depend on the failed servers."""
        cluster = self._cluster
        for _ in range(_MAX_LEADERS):
            raft = cluster.leader().raft
            term = raft.term
            cluster.run(3 * cluster.config.heartbeat_timeout)
            if raft.term == term and raft.state is RaftState.LEADER:
                return
        self._on_violation("office", f"{when}, {_MAX_LEADERS} consecutive leaders lost leadership")
        cluster.run(0)

    def _check_progress(self, when: str) -> None:
        cluster = self._cluster
        timeout = _SLACK + _ELECTIONS * cluster.config.election_timeout
        deadline = cluster.now + timeout
        while cluster.now < deadline:
            leader = cluster.current_leader()
            if leader is not None:
                with suppress(RaftError, TimeoutError, ServerDownError):
                    leader.raft.barrier(_CALL_TIMEOUT).result(_CALL_TIMEOUT)
                    return
            cluster.run(0.01)
        self._on_violation(
            "I14",
            f"{when}, the remaining servers committed no command for {timeout:g} s\n{cluster.describe()}",
        )
        cluster.run(0)
