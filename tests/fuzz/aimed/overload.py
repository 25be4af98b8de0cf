"""Forwarded commands that arrive much faster than the state machines can apply them."""

from pyraft.errors import OutcomeUnknownError
from pyraft.testing.cluster import SimServer
from pyraft.testing.faults.targeted import _others
from pyraft.testing.sim.violation import Violation
from pyraft.testing.sim_kv import kv_inside

from .base import AimedFault

_COMMAND_SECONDS = 0.1
_LOAD_SECONDS = 5.0
_TIMEOUT = 2.0
_MAX_BACKLOG_SECONDS = 1.35


class Overload(AimedFault):
    """All state machines are equally slow. Most of their capacity must go to commands that succeed."""

    name = "overload"

    def _inject(self, leader: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        if kv_inside(leader.fsm) is None:
            return
        term = cluster.checker.last_term
        for server in cluster.servers.values():
            server.fsm_delay = _COMMAND_SECONDS
        senders = rng.choices(_others(cluster), k=2)
        self._check_load(leader, senders, rng.choice([2.0, 3.0, 5.0]))
        if rng.random() < 0.3:  # Below the capacity, no command may fail.
            self._check_load(self._settle(), senders, 0.8)
        self._check_share(self._settle(), senders[0])
        if cluster.checker.last_term > term:
            raise Violation("office", f"{leader.id} was replaced, although all members are equally slow")

    def _check_load(self, leader: SimServer, senders: list[SimServer], load: float) -> None:
        """Forward commands at ``load`` times the capacity, and check how many succeed."""
        cluster, rng, requests = self._cluster, self._rng, self._requests
        cluster.clients_wait = True
        requests.errors.clear()
        capacity = _LOAD_SECONDS / _COMMAND_SECONDS
        for _ in range(round(load * capacity)):
            requests.timeouts = [None if rng.random() < 0.05 else _TIMEOUT]
            requests.write(rng.choice(senders), forward=True, count=1)
            cluster.scheduler.sleep(_COMMAND_SECONDS / load)
        backlog = (leader.raft.last_index - leader.raft.applied_index) * _COMMAND_SECONDS
        if backlog > _MAX_BACKLOG_SECONDS:
            raise Violation("latency", f"forwarded commands have built a backlog of {backlog:g} s in the log")
        cluster.scheduler.sleep(_TIMEOUT)
        succeeded = requests.errors.count(None)
        unknown = sum(isinstance(error, OutcomeUnknownError) for error in requests.errors)
        cluster.scheduler.record("overload", load, succeeded, unknown)
        if succeeded < round(min(load, 1) * capacity) or unknown > 0.1 * capacity:
            raise Violation(
                "I14",
                f"at {load:g} times the capacity of {capacity:g} commands, {succeeded} succeeded and {unknown} "
                "timed out in the log",
            )

    def _check_share(self, leader: SimServer, sender: SimServer) -> None:
        """Check that a forwarded command enters the log, although plain commands keep the backlog high."""
        cluster, requests = self._cluster, self._requests
        cluster.clients_wait, requests.timeouts = True, [None]
        for _ in range(20):
            requests.write(leader, count=1)
        cluster.scheduler.sleep(3 * _COMMAND_SECONDS)
        last_index = leader.raft.last_index
        requests.write(sender, forward=True, count=1)
        cluster.scheduler.sleep(5 * _COMMAND_SECONDS)
        if leader.raft.last_index == last_index:
            raise Violation("I14", f"plain commands keep a command from {sender.id} out of the log")
