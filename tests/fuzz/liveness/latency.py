"""Latency and load checks for a healthy cluster.

Waiters must wake promptly, returning servers must catch up, and concurrent calls must all complete correctly
and on time.
"""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from pyraft.errors import EnqueueTimeoutError, LeadershipTransferInProgressError, RaftError
from pyraft.futures import ApplyFuture
from pyraft.log import LogType
from pyraft.raft import Raft
from pyraft.testing.checkers.futures import ApiCallKind, leader_term
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim.server import SimServer
from pyraft.testing.sim_kv import encode_command, kv_inside

_LATENCY = 0.02  # Virtual seconds for a woken thread to run, even if other threads run first.
_POLL_INTERVAL = 0.00002
_RETURNS = 2  # Outages after which a server must catch up.
_REPLAY_SECONDS = 0.2  # Seconds that a restarted server spends replaying its log.
_SHORT_LOG = 500  # Entries that an empty server can receive in time, even in small batches.
_COMMANDS_IN_FLIGHT = 6  # Commands in flight when a server is shut down.
_SNAPSHOT_SECONDS = 0.1
_TIMEOUT = 2.0  # Virtual seconds, in addition to the time that a leader needs to detect a dead stream.

_READS = 15  # Consecutive reads.
_READ_INTERVAL = 0.002  # Virtual seconds.
_LINK_DELAY = 0.01  # Virtual seconds.
_STEADY_CALLS = 60  # Calls to make while the first ones are pending.
_SHORT_TIMEOUT = 0.004  # A timeout in virtual seconds that is too short for any response.
_OVERLOAD_RPCS = 40  # More concurrent application RPCs than a server allows.
_MAX_RPCS = 32  # The number of concurrent application RPCs that a server must allow.
_NEW_PORT = 7009
_ELECTIONS = 15  # Election timeouts allowed for electing a new leader.


class LatencyScenarios:
    """The scenarios that ``LatencyCheck`` runs in addition to its rounds of barriers."""

    def __init__(self, cluster: BaseCluster, on_violation: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._on_violation = on_violation
        self._waiting = 0

    def await_applied(self, server: SimServer, index: int) -> None:
        """Start an application thread that measures the delay between committing and applying ``index``."""
        raft = server.raft
        if raft is None or not server.is_serving:
            return
        self._waiting += 1
        self._cluster.scheduler.spawn(
            f"user-{server.id}-waits", partial(self._wait, server, raft, index), server.group
        )

    def check_woken(self) -> None:
        """Give the threads from ``await_applied`` time to finish, without applying further entries."""
        deadline = self._cluster.now + 4 * _LATENCY
        while self._waiting and self._cluster.now < deadline:
            self._cluster.run(0.002)

    def _wait(self, server: SimServer, raft: Raft, index: int) -> None:
        """Check that ``wait_applied`` returns promptly. Runs on a thread of the server's process."""
        scheduler = self._cluster.scheduler
        deadline = scheduler.time + _LATENCY
        try:
            while raft.commit_index < index and scheduler.time < deadline:
                scheduler.sleep(_POLL_INTERVAL)
            if raft.commit_index < index:
                return
            started_at = scheduler.time
            with suppress(TimeoutError, RaftError):
                raft.wait_applied(index, 3 * _LATENCY)
            elapsed = scheduler.time - started_at
        finally:
            self._waiting -= 1
        if elapsed > 2 * _LATENCY and raft.applied_index >= index:
            self._on_violation(
                "latency",
                f"the caller waiting for entry {index} on {server.id} resumed {elapsed:.3f} s after the commit",
            )

    def check_barrier(self, leader: SimServer) -> None:
        """Check that a barrier completes only after all earlier commands are applied, not merely committed."""
        raft = leader.raft
        if raft is None or kv_inside(leader.fsm) is None:
            return
        leader.fsm_delay = 0.002
        earlier = self._submit_commands(leader, raft)
        try:
            raft.barrier(_TIMEOUT).result(_TIMEOUT)
        except RaftError, TimeoutError:
            return  # Leadership changed.
        finally:
            leader.fsm_delay = 0.0
        pending = sum(not future.done() for future in earlier)
        if pending:
            self._on_violation("I11", f"a barrier on {leader.id} completed before {pending} earlier commands")
            self._cluster.run(0)

    def check_catching_up(self, leader: SimServer) -> None:
        """Check that a returning server catches up, with at most one new command during its replay."""
        cluster = self._cluster
        rng = cluster.scheduler.random("returns")
        for _ in range(_RETURNS):
            others = [other for other in cluster.servers.values() if other is not leader and other.is_serving]
            raft = leader.raft
            if not others or raft is None:
                return
            server = rng.choice(others)
            if not raft.get_configuration().result(_TIMEOUT).is_voter(server.id):
                continue
            if rng.random() < 0.5 and self._tolerates_failure(raft):
                self._check_idle_return(server, raft, misses_entry=rng.random() < 0.5)
                continue
            server.fsm_delay = _REPLAY_SECONDS / max(1, self._commands_to_replay(server))
            cluster.crash(server)
            cluster.revive(server)
            cluster.run(rng.random() * _REPLAY_SECONDS)
            try:
                raft.barrier(_TIMEOUT).result(_TIMEOUT)
            except RaftError, TimeoutError:
                return  # Leadership changed. The new leader's first entry brings every server up to date.
            self._check_returned(server, raft)
            server.fsm_delay = 0.0

    @staticmethod
    def _tolerates_failure(leader: Raft) -> bool:
        """Return whether the leader keeps its quorum without one of the voters."""
        return len(leader.get_configuration().result(_TIMEOUT).voters) > 2

    def _check_idle_return(self, server: SimServer, leader: Raft, misses_entry: bool) -> None:
        """Check that a returning server receives and applies the entire log although no new command arrives."""
        cluster, term = self._cluster, leader.term
        # A crash is the only outage that works in every case. Without pre-vote, a partitioned or paused
        # server would return with a higher term. If the server misses no entry, only a crash leaves it with
        # anything to catch up on, because it then forgets its commit index.
        outages = ["crash", "cut", "freeze"] if cluster.config.pre_vote and misses_entry else ["crash"]
        outage = cluster.scheduler.fresh_random("idle return").choice(outages)
        if outage == "crash":
            cluster.crash(server, power_loss=True)
        elif outage == "cut":
            cluster.partition([server])
        else:
            cluster.freeze(server)
        if misses_entry:
            with suppress(RaftError, TimeoutError):
                leader.barrier(_TIMEOUT).result(_TIMEOUT)
        cluster.run(4 * cluster.config.heartbeat_timeout)  # Let heartbeats fail so that the leader notices.
        is_same_term = leader.term == term  # Otherwise another follower timed out in the meantime.
        if outage == "crash":
            cluster.revive(server)
        elif outage == "cut":
            cluster.heal()
        else:
            cluster.thaw(server)
        self._check_returned(server, leader)
        if cluster.config.pre_vote and is_same_term:
            self._check_same_term(leader, term, f"{server.id} was unavailable while {leader} was healthy")

    def _commands_to_replay(self, server: SimServer) -> int:
        """Return the number of committed commands after the server's snapshot."""
        checker = self._cluster.checker
        snapshot = checker.seen(server.id).disk.snapshot
        logs = checker.committed[1 if snapshot is None else snapshot.index + 1 :]
        return sum(log.type is LogType.COMMAND for log in logs)

    def check_failed_transfer(self, leader: SimServer) -> None:
        """Check that a leader accepts commands again after a failed leadership transfer."""
        cluster, raft = self._cluster, leader.raft
        if raft is None:
            return
        voters = raft.get_configuration().result(_TIMEOUT).voters
        ids = [voter.id for voter in voters if voter.id != leader.id and voter.id in cluster.servers]
        if len(voters) < 3 or not ids:
            return  # The leader would lose its quorum without the target.
        rng = cluster.scheduler.random("failed transfer")
        target, term = cluster.servers[rng.choice(ids)], raft.term
        is_held = rng.random() < 0.5  # Either delay the thread that sends TimeoutNow, or crash the target.
        if is_held:
            group = leader.group
            cluster.scheduler.hold(self, lambda task: task.group is group and "-transfer-" in task.name)
        else:
            cluster.crash(target)
        future = raft.leadership_transfer(target.id)
        deadline = cluster.now + 4 * cluster.config.election_timeout + _TIMEOUT
        while not future.done() and cluster.now < deadline:
            cluster.run(0.02)
        if is_held:
            cluster.scheduler.unhold(self)
            self._check_stays(leader, raft, term)
        else:
            cluster.revive(target)
        try:
            raft.barrier(_TIMEOUT).result(_TIMEOUT)
        except LeadershipTransferInProgressError as error:
            self._on_violation(
                "I14", f"{leader.id} still rejects commands after a failed leadership transfer: {error}"
            )
            cluster.run(0)
        except RaftError, TimeoutError:
            pass  # Leadership changed.

    def _check_stays(self, leader: SimServer, raft: Raft, term: int) -> None:
        """Check that a transfer which was reported as failed does not cause an election later."""
        self._cluster.run(2 * self._cluster.config.election_timeout)
        self._check_same_term(raft, term, f"{leader.id} failed to transfer leadership")

    def _check_same_term(self, raft: Raft, term: int, event: str) -> None:
        """Check that ``event``, a description for the message, did not cause an election."""
        if raft.term != term:
            self._on_violation("office", f"the term changed from {term} to {raft.term} after {event}")
            self._cluster.run(0)

    def check_needless_candidate(self, leader: SimServer) -> None:
        """Check that, with pre-vote, ``campaign`` causes no election while the other voters have a leader."""
        cluster, raft = self._cluster, leader.raft
        rng = cluster.scheduler.random("needless candidate")
        others = [
            server
            for server in cluster.checker.voter_sets.member_servers()
            if server is not leader and server.is_serving
        ]
        if raft is None or not others or not cluster.config.pre_vote or rng.random() < 0.5:
            return
        cluster.run(cluster.config.heartbeat_timeout)  # Let recently started servers receive a heartbeat.
        term, candidate = raft.term, rng.choice(others)
        with suppress(RaftError, TimeoutError):
            candidate.raft.campaign().result(_TIMEOUT)
        cluster.run(2 * cluster.config.election_timeout)
        self._check_same_term(raft, term, f"{candidate.id} campaigned while {leader.id} was healthy")

    def check_readmission(self, leader: SimServer) -> None:
        """Check that a removed server that has missed entries can be added back as a voter promptly."""
        cluster, raft = self._cluster, leader.raft
        rng = cluster.scheduler.random("readmission")
        if raft is None or rng.random() < 0.5:
            return
        voters = raft.get_configuration().result(_TIMEOUT).voters
        others = [voter for voter in voters if voter.id != leader.id and voter.id in cluster.servers]
        if len(voters) < 3 or not others:
            return
        if not cluster.checker.can_lose_disk():
            # Sending old entries may expose a corrupt record, and two voters cannot tolerate a failure.
            return
        member = rng.choice(others)
        server, seconds = cluster.servers[member.id], _TIMEOUT + 4 * cluster.config.election_timeout
        try:
            term = raft.term
            raft.remove_server(member.id).result(seconds)
            raft.barrier(_TIMEOUT).result(_TIMEOUT)
            cluster.run(rng.choice([0.0, 0.1, 2 * cluster.config.election_timeout]))
            self._check_same_term(raft, term, f"{leader.id} removed {member.id}")
            is_short = raft.last_index < _SHORT_LOG  # Otherwise an empty server would not catch up in time.
            if is_short and rng.random() < 0.5 and cluster.checker.voter_sets.is_forgotten(server.id):
                self._rejoin_empty(leader, raft, server)
            if not server.is_serving:
                cluster.revive(server)
            raft.add_voter(member.id, member.address, timeout=seconds).result(2 * seconds)
        except EnqueueTimeoutError as error:
            self._on_violation("I14", f"{leader.id} removed {member.id} and failed to add it again: {error}")
            cluster.run(0)
        except RaftError, TimeoutError:
            return  # Leadership changed.
        cluster.crash(server)  # After the restart, the server must take its configuration from its log.
        cluster.revive(server)
        self._check_returned(server, raft)

    def _rejoin_empty(self, leader: SimServer, raft: Raft, server: SimServer) -> None:
        """Give a removed server an empty disk, and partition it once it has received its first entries.

        Those entries may list it as a voter, but it must not campaign.
        """
        cluster = self._cluster
        cluster.renew(server)
        raft.add_voter(server.id, server.address, timeout=_TIMEOUT)
        deadline = cluster.now + _TIMEOUT
        while server.disk.last_index < 1 and cluster.now < deadline:
            cluster.run(0.0002)
        cluster.partition([server])
        cluster.run(4 * cluster.config.election_timeout)
        cluster.heal()

    def check_shutdown_under_load(self, server: SimServer) -> None:
        """Check that a shutdown completes the futures of all queued and partly applied commands."""
        cluster, raft, group = self._cluster, server.raft, server.group
        if raft is None or kv_inside(server.fsm) is None:
            return
        is_half_applied = cluster.scheduler.random("end at work").random() < 0.5
        cluster.scheduler.hold(self, lambda task: task.group is group and task.name.endswith("-main"))
        if is_half_applied:
            server.fsm_delay = 0.005
            self._submit_commands(server, raft)
            before = raft.last_index
            cluster.scheduler.unhold(self)
            deadline = cluster.now + _TIMEOUT
            while raft.applied_index <= before and cluster.now < deadline:
                cluster.run(0.001)
            future = raft.shutdown()
            snapshot = None
        else:
            # The snapshot is taken while the main thread is held, so that thread sees the shutdown first.
            snapshot = raft.snapshot()
            future = raft.shutdown()
            self._submit_commands(server, raft)
            cluster.run(_SNAPSHOT_SECONDS)
            cluster.scheduler.unhold(self)
        future.result(60.0)
        server.fsm_delay = 0.0
        cluster.checker.shutdowns.check_stopped(server, group)
        if snapshot is not None and not snapshot.done():
            self._on_violation("I12", f"{server.id} has shut down, but a snapshot request is still pending")
            cluster.run(0)

    def _submit_commands(self, server: SimServer, raft: Raft) -> list[ApplyFuture]:
        """Submit several read-only commands without waiting, and return their futures."""
        futures = []
        for number in range(_COMMANDS_IN_FLIGHT):
            command = encode_command(f"{server.id}.{number}", ("get",))
            with suppress(RaftError):
                led_in = leader_term(server)
                futures.append(raft.apply(command, 0.0))
                self._cluster.checker.command_submitted(
                    server, server.group, command, futures[-1], led_in, b""
                )
        return futures

    def _check_returned(self, server: SimServer, leader: Raft) -> None:
        cluster, last = self._cluster, leader.last_index
        timeout = _TIMEOUT + 4 * cluster.config.election_timeout
        deadline = cluster.now + timeout
        while cluster.now < deadline:
            if server.raft is not None and server.raft.applied_index >= last:
                return
            cluster.run(0.01)
        if leader.last_index == last and leader.leader_id is not None:
            self._on_violation(
                "latency", f"{server.id} has not applied entry {last} within {timeout:g} s of its return"
            )
            cluster.run(0)


class LoadChecks:
    """Checks that a server handles many concurrent calls."""

    def __init__(self, cluster: BaseCluster, on_violation: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._on_violation = on_violation

    def check_concurrent_reads(self, leader: SimServer) -> None:
        """Issue many reads on a follower with a slow link from the leader, while entries are being committed."""
        cluster, raft = self._cluster, leader.raft
        rng = cluster.scheduler.random("crowd")
        others = [
            other
            for other in cluster.checker.voter_sets.member_servers()
            if other is not leader and other.is_serving
        ]
        others = self._caught_up(leader, others)
        if raft is None or not others:
            return
        if rng.random() < 0.5:
            self._check_steady_calls(leader, others)
            return
        server = rng.choice(others)
        cluster.network.slow(leader.address, server.address, _LINK_DELAY)
        reader = cluster.scheduler.spawn(
            f"user-{server.id}-crowd", partial(self._issue_reads, server), server.group
        )
        while not reader.ended:
            raft.barrier(0.0)
            cluster.run(_READ_INTERVAL)
        cluster.network.slow(leader.address, server.address, 0.0)

    def _caught_up(self, leader: SimServer, others: list[SimServer]) -> list[SimServer]:
        """Wait for ``others`` to apply the committed log, and return those that did.

        Other checks enforce how long catching up may take.
        """
        cluster = self._cluster
        deadline = cluster.now + _TIMEOUT

        def is_behind(server: SimServer) -> bool:
            if server.raft is None or leader.raft is None:
                return False
            return server.raft.applied_index < leader.raft.commit_index

        while cluster.now < deadline and any(map(is_behind, others)):
            cluster.run(_READ_INTERVAL)
        return [server for server in others if not is_behind(server)]

    def _issue_reads(self, server: SimServer) -> None:
        """Issue a series of reads. Runs on a thread of the server's process."""
        api_calls = self._cluster.checker.api_calls
        for _ in range(_READS):
            call = api_calls.prepare(server, ApiCallKind.READ)
            api_calls.track(call, server.raft.read_index(_TIMEOUT))
            self._cluster.scheduler.sleep(_READ_INTERVAL)

    def _check_steady_calls(self, leader: SimServer, others: list[SimServer]) -> None:
        """Check that a steady stream of calls over slow links does not starve the earliest calls."""
        cluster, peer = self._cluster, others[0]
        for other in others:
            cluster.network.slow(leader.address, other.address, _LINK_DELAY)
        verifications, first_read = [], self._call(peer, ApiCallKind.READ, _TIMEOUT)
        for _ in range(_STEADY_CALLS):
            verifications.append(self._call(leader, ApiCallKind.VERIFY))
            self._call(peer, ApiCallKind.READ, _SHORT_TIMEOUT)
            cluster.run(_READ_INTERVAL)
        for other in others:
            cluster.network.slow(leader.address, other.address, 0.0)
        seconds = _STEADY_CALLS * _READ_INTERVAL
        if not any(future.done() for future in verifications[:_READS]):
            self._on_violation(
                "latency",
                f"{leader.id} completed none of its first verify_leader() calls within {seconds} s under a "
                "steady stream of calls",
            )
        elif not first_read.done():
            self._on_violation(
                "latency",
                f"{peer.id} did not complete its first read within {seconds} s under a steady stream of "
                "reads",
            )
        cluster.run(0)

    def _call(self, server: SimServer, kind: ApiCallKind, timeout: float = 0.0) -> Future[Any]:
        """Start a tracked ``read_index`` or ``verify_leader`` call and return its future."""
        api_calls, raft = self._cluster.checker.api_calls, server.raft
        call = api_calls.prepare(server, kind)
        future: Future[Any] = raft.read_index(timeout) if kind is ApiCallKind.READ else raft.verify_leader()
        api_calls.track(call, future)
        return future

    def check_snapshots(self, leader: SimServer) -> None:
        """Check that concurrent snapshot requests all complete."""
        cluster = self._cluster
        server = cluster.scheduler.random("snapshots").choice(
            [member for member in cluster.checker.voter_sets.member_servers() if member.is_serving]
            or [leader]
        )
        if server.raft is None:
            return
        futures = [server.raft.snapshot()]
        cluster.run(0.0001)
        futures += [server.raft.snapshot() for _ in range(2)]
        if waiting := self._wait_for(futures):
            self._on_violation("I11", f"{waiting} of 3 snapshot requests on {server.id} did not complete")
            cluster.run(0)

    def check_app_rpcs(self, leader: SimServer) -> None:
        """Check that application RPCs regain their full capacity after an overload of requests that time out."""
        cluster, raft = self._cluster, leader.raft
        others = [
            server
            for server in cluster.checker.voter_sets.member_servers()
            if server is not leader and server.is_serving
        ]
        if raft is None or not others:
            return
        other = cluster.scheduler.random("programs").choice(others)
        other.raft.answer_with(lambda payload: payload)
        self._wait_for([raft.ask(other.id, b"in haste", _SHORT_TIMEOUT) for _ in range(_OVERLOAD_RPCS)])
        cluster.run(_LINK_DELAY)  # Let the late responses arrive.
        futures = [raft.ask(other.id, str(number).encode(), _TIMEOUT) for number in range(_MAX_RPCS)]
        self._wait_for(futures)
        for number, future in enumerate(futures):
            value: object = "no response"
            if future.done():
                value = future.exception(0) or future.result(0)
            if value != str(number).encode():
                self._on_violation(
                    "I11",
                    f"application RPC {number} of {len(futures)} from {leader.id} to {other.id} returned "
                    f"{value!r}",
                )
                cluster.run(0)

    def check_resumed_leader(self) -> None:
        """Pause the leader until its successor commits an entry, then issue reads to it as it resumes."""
        cluster, leader = self._cluster, self._cluster.leader()
        checker, term = cluster.checker, leader.raft.term
        voters = [cluster.servers[voter.id] for voter in checker.members.voters]
        if len(voters) < 3 or not all(voter.is_serving for voter in voters):
            return
        # These calls are in flight when the leader is paused.
        futures = [self._call(leader, ApiCallKind.VERIFY), self._request_address_change(leader, voters)]
        cluster.run(cluster.scheduler.random("waking").choice([0.0005, 0.001, 0.002]))
        cluster.freeze(leader)
        deadline = cluster.now + _TIMEOUT + _ELECTIONS * cluster.config.election_timeout
        while checker.observed.committed_in[-1] <= term and cluster.now < deadline:
            cluster.run(_LINK_DELAY)
        for _ in range(2):
            futures += [
                self._call(leader, ApiCallKind.READ, _TIMEOUT),
                self._call(leader, ApiCallKind.VERIFY),
            ]
        cluster.thaw(leader)
        if waiting := self._wait_for(futures):
            self._on_violation("I11", f"{waiting} calls on {leader.id} did not complete after it resumed")
            cluster.run(0)

    def _request_address_change(self, leader: SimServer, voters: list[SimServer]) -> Future[Any]:
        """Request an address change for another voter, which makes the leader probe the new address first."""
        moved = next(voter for voter in voters if voter is not leader)
        api_calls = self._cluster.checker.api_calls
        call = api_calls.prepare(leader, ApiCallKind.CHANGE)
        future = leader.raft.add_voter(moved.id, f"{moved.id}:{_NEW_PORT}", timeout=_TIMEOUT, force=True)
        api_calls.track(call, future)
        return future

    def _wait_for(self, futures: list[Any]) -> int:
        """Wait for the futures for a limited time, and return the number that are still pending."""
        deadline = self._cluster.now + 2 * _TIMEOUT
        while not all(future.done() for future in futures) and self._cluster.now < deadline:
            self._cluster.run(_READ_INTERVAL)
        return sum(not future.done() for future in futures)
