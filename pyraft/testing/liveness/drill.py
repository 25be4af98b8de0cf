"""Measures the latency of a healthy cluster, to find lost wake-ups."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ...core.state.node_state import RaftState
from ...errors import RaftError
from ..harness.cluster import BaseCluster
from ..sim.policies import Policy, PriorityPolicy
from ..sim.server import SimServer
from .latency import Crowds, Exercises

_ROUNDS = 30  # of the drill
_PATTERNS = ((1, 1, 0.00003), (1, 1, 0.003), (4, 1, 0.002), (1, 6, 0.001))
"""How often in a row a caller asks, for how many barriers at once, and within how many seconds all
callers begin.  News gets lost when it comes while older news is being looked at."""
_CHANGES = (8, 20, 60)
"""Every how many steps the thread that runs has to let all others go first, until nothing is left to do."""
_LONGEST = 5.0  # seconds that anybody waits for one
_STREAMS_EACH = 3  # that a leader may open to a peer meanwhile: it may have just come back
_LATENCY = 0.02  # on a network and disks that take about a millisecond
_LONGER_LATENCY = 0.06  # where threads are held between lines, or commands wait for the state machine
_ROOMY = 1 << 20  # bytes; more than the drill ever has under way
_ATTEMPTS = 5


class Drill:
    """Runs rounds of barriers against the leader, and then the checks in latency.py."""

    def __init__(self, cluster: BaseCluster, broken: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._broken = broken
        self._exercises = Exercises(cluster, broken)
        self._crowds = Crowds(cluster, broken)

    def check_latency(self) -> None:
        """Ask for barriers while nothing is wrong at all; each must be through within a few round trips.

        A wake-up that gets lost is made up for by the next event or timer, so it does no lasting
        harm; it shows only in how long things take.
        """
        cluster = self._cluster
        cluster.run(cluster.held_for() + 0.1)
        before = cluster.network.conditions.jitter
        cluster.network.conditions.jitter = 0.0
        for server in cluster.servers.values():
            server.disk.conditions.commit_time = 0.0002
        for attempt in range(_ATTEMPTS):
            leader = cluster.leader()
            if self._drill(leader, attempt):
                cluster.network.conditions.jitter = before
                self._exercises.check_barrier(leader)
                self._exercises.check_catching_up(leader)
                self._exercises.check_failed_transfer(leader)
                self._exercises.check_needless_candidate(cluster.leader())
                self._crowds.check_crowd(cluster.leader())
                self._crowds.check_snapshots(cluster.leader())
                self._crowds.check_programs(cluster.leader())
                self._exercises.check_readmission(cluster.leader())
                return
        self._broken("latency", "nothing is wrong, and no leader keeps its office for a second")
        cluster.run(0)

    def check_end_at_work(self) -> None:
        """Let the leader end in the middle of its work, if there is one."""
        leader = self._cluster.current_leader()
        if leader is not None:
            self._exercises.check_end_at_work(leader)

    @property
    def _latency(self) -> float:
        has_room = self._cluster.config.max_uncommitted_bytes >= _ROOMY
        return _LATENCY if self._cluster.scheduler.lines is None and has_room else _LONGER_LATENCY

    def _drill(self, leader: SimServer, attempt: int) -> bool:
        """Return False if somebody else leads now."""
        scheduler = self._cluster.scheduler
        policy = scheduler.policy
        try:
            return self._rounds(leader, attempt, policy)
        finally:
            scheduler.policy = policy

    def _rounds(self, leader: SimServer, attempt: int, own_policy: Policy) -> bool:
        cluster = self._cluster
        rng = cluster.scheduler.random(f"drill:{attempt}")
        opened = cluster.network.streams_opened[leader.address]
        for number in range(_ROUNDS):
            if number % 4:
                cluster.scheduler.policy = hasty = PriorityPolicy(rng.choice(_CHANGES))
                hasty.seed(cluster.scheduler.random(f"drill:{attempt}:{number}"))
            else:
                cluster.scheduler.policy = own_policy
            took: list[float] = []
            errors: list[BaseException] = []
            callers = 2 + int(rng.random() * 3)
            in_a_row, at_once, spread = rng.choice(_PATTERNS)
            if leader.raft is not None:
                self._exercises.await_applied(leader, leader.raft.last_index + callers * in_a_row * at_once)
            for _ in range(callers):
                work = partial(self._ask, leader, rng.random() * spread, in_a_row, at_once, took, errors)
                cluster.scheduler.spawn(f"drill-{leader.id}", work, leader.group)
            deadline = cluster.now + _LONGEST
            while len(took) < callers * in_a_row and not errors and cluster.now < deadline:
                cluster.run(0.002)
            if leader.raft is None or leader.raft.state is not RaftState.LEADER or errors:
                return False
            longest = max(took) if len(took) == callers * in_a_row else _LONGEST
            if longest > self._latency:
                self._broken(
                    "latency", f"nothing is wrong, and {leader.id} took {longest:.3f} s for a barrier"
                )
            self._check_followers(leader, leader.raft.last_index)
            self._exercises.check_woken()
            cluster.run(rng.choice([0.0, 0.0, 0.003, 0.05]))
        self._check_streams(leader, cluster.network.streams_opened[leader.address] - opened)
        return True

    def _check_streams(self, leader: SimServer, opened: int) -> None:
        """A stream goes on while nothing is wrong: what it is to carry is at hand, and nobody ends it."""
        if opened > _STREAMS_EACH * (len(self._cluster.servers) - 1):
            self._broken("latency", f"nothing is wrong, and {leader.id} began {opened} streams to its peers")
            self._cluster.run(0)

    def _ask(
        self,
        leader: SimServer,
        after: float,
        in_a_row: int,
        at_once: int,
        took: list[float],
        errors: list[BaseException],
    ) -> None:
        """Ask for barriers ``in_a_row`` times, ``at_once`` so many.  On a thread of the leader's process."""
        scheduler, raft = self._cluster.scheduler, leader.raft
        assert raft is not None
        scheduler.sleep(after)
        try:
            for _ in range(in_a_row):
                began = scheduler.time
                for future in [raft.barrier(_LONGEST) for _ in range(at_once)]:
                    future.result(_LONGEST)
                took.append(scheduler.time - began)
        except TimeoutError:
            took.append(_LONGEST)
        except RaftError as error:
            errors.append(error)

    def _check_followers(self, leader: SimServer, last: int) -> None:
        """Entries reach every follower at once, and news of the commit after ``commit_timeout``."""
        patience = {
            "last_index": self._latency,
            "applied_index": 2.2 * self._cluster.config.commit_timeout + self._latency,
        }
        for what, seconds in patience.items():
            behind = self._behind(what, last)
            deadline = self._cluster.now + seconds
            while behind and self._cluster.now < deadline:
                self._cluster.run(0.002)
                behind = self._behind(what, last)
            if leader.raft is None or leader.raft.state is not RaftState.LEADER:
                return
            if behind:
                self._broken(
                    "latency",
                    f"nothing is wrong, and the {what} of {', '.join(behind)} is not {last} after {seconds:.3f} s",
                )
                self._cluster.run(0)

    def _behind(self, what: str, last: int) -> list[str]:
        return [
            server.id
            for server in self._cluster.judge.roster.member_servers()
            if server.raft is None or getattr(server.raft, what) < last
        ]
