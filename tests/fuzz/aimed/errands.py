"""Single requests to an idle cluster, which must succeed before any timer can make up for a lost wake-up."""

from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from pyraft.errors import RaftError
from pyraft.testing.cluster import SimServer
from pyraft.testing.faults.targeted import _others
from pyraft.testing.sim.violation import Violation
from pyraft.testing.sim_kv import encode_command, kv_inside

from .base import AimedFault

_PROMPT = 0.015  # virtual seconds; several round trips, but less than any interval of polling or retrying
_ERRANDS = 25


class Errands(AimedFault):
    """Makes one request at a time. The leader changes in between, and one member may be down."""

    name = "errands"

    def _inject(self, leader: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        if len(cluster.servers) < 3 or kv_inside(leader.fsm) is None:
            return
        cluster.clients_wait, cluster.network.conditions.jitter = True, 0.0
        for server in cluster.servers.values():
            server.disk.conditions.commit_time = 0.0002
        self._is_degraded = False
        for number in range(_ERRANDS):
            errand = rng.choice(
                [self._forward, self._forward, self._read, self._read, self._transfer, self._change]
            )
            if number == _ERRANDS * 2 // 3:
                errand = self._kill
            leader = cluster.current_leader() or leader
            errand(leader, rng.choice([s for s in _others(cluster, leader) if s.is_up]))
            cluster.scheduler.sleep(rng.choice([_PROMPT, 0.1]))

    def _forward(self, leader: SimServer, follower: SimServer) -> None:
        server, command = self._rng.choice([leader, follower, follower]), encode_command("errand", ("get",))
        futures = []
        for _ in range(self._rng.choice([1, 3])):
            futures.append(server.raft.apply(command, forward=True))
            self._cluster.scheduler.sleep(self._rng.random() * 0.002)
        self._expect(f"a forwarded command on {server.id}", *futures)

    def _read(self, leader: SimServer, follower: SimServer) -> None:
        self._expect("a barrier", leader.raft.barrier())
        futures: list[Future[Any]] = []
        for call in self._rng.choices(
            [leader.raft.verify_leader, leader.raft.read_index, follower.raft.read_index], k=3
        ):
            futures.append(call())
            self._cluster.scheduler.sleep(self._rng.random() * 0.001)
        # A direct round waits in vain for a member that has just failed.
        self._expect("a read after a write", *futures, seconds=_PROMPT * (3 if self._is_degraded else 1))

    def _transfer(self, leader: SimServer, follower: SimServer) -> None:
        self._expect("a barrier", leader.raft.barrier())
        leader.raft.barrier()  # The target may have to catch up.
        target = self._rng.choice([follower.id, None])
        self._expect("a transfer", leader.raft.leadership_transfer(target), seconds=4 * _PROMPT)

    def _change(self, leader: SimServer, follower: SimServer) -> None:
        raft = leader.raft
        if not self._is_degraded:
            futures = raft.demote_voter(follower.id), raft.add_voter(follower.id, follower.address)
            self._expect("a demotion and a promotion", *futures, seconds=4 * _PROMPT)
        elif len(self._cluster.servers) == 3:
            with suppress(RaftError):
                raft.demote_voter(follower.id, timeout=0.2).result()
            self._expect("a barrier after a demotion that would lose the quorum", raft.barrier())

    def _kill(self, leader: SimServer, follower: SimServer) -> None:
        cluster, self._is_degraded = self._cluster, True
        cluster.crash(leader)
        for server in _others(cluster, leader):
            cluster.network.reset(server.address, leader.address)
        seconds = self._timeout * (1.5 if cluster.config.lease_reads else 0.5)
        self._expect("a read after the leader's exit", follower.raft.read_index(), seconds=seconds)

    def _expect(self, request: str, *futures: Future[Any], seconds: float = _PROMPT) -> None:
        deadline = self._cluster.now + seconds
        try:
            for future in futures:
                future.result(max(deadline - self._cluster.now, 0.0))
        except (RaftError, TimeoutError) as error:
            raise Violation(
                "latency", f"{request} did not succeed within {seconds:g} s on an idle cluster: {error!r}"
            ) from error
