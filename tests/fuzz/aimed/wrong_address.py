"""A member's address that leads to the sender or to another member, as a reused IP address does."""

from dataclasses import replace

from pyraft.messages import AnyRequest, AskRequest, StandingRequest
from pyraft.testing.cluster import SimServer
from pyraft.testing.faults.targeted import _others
from pyraft.testing.sim.violation import Violation
from pyraft.testing.sim_kv import kv_inside

from .base import AimedFault
from .triggers import _kind

_ONSETS = (
    "heartbeat",
    "commit",  # the append with which a new leader probes a log
    "pipeline",
    "snapshot",
    "pre-vote",
    "vote",
    "timeout now",
    "read",
    "ask",  # a forwarded command
    "discovery",
    "verification",
)
_PATIENCE = 10  # heartbeat timeouts; enough for several elections


class WrongAddress(AimedFault):
    """An address goes wrong just as one kind of request is sent to it, and stays wrong.

    A sender that has noticed the wrong server never gets as far as a snapshot or TimeoutNow, so a fault at a
    random time would miss those. The address's owner then stops, and so does the rest of the quorum.
    """

    name = "wrong address"

    def _inject(self, leader: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        if len(cluster.servers) < 3 or kv_inside(leader.fsm) is None:
            return
        cluster.clients_wait, self._requests.timeouts = True, [None]
        self._onset, self._affects_all = rng.choice(_ONSETS), rng.random() < 0.5
        self._route: tuple[SimServer, SimServer, SimServer] | None = None  # sender, owner, receiver
        cluster.network._resolve = self._resolve
        self._provoke(leader, rng.choice(_others(cluster, leader)))
        cluster.scheduler.wait_until(lambda: bool(self._route), cluster.now + _PATIENCE * self._timeout)
        if self._route is not None:
            self._observe(*self._route)
        cluster.network._resolve = None

    def _resolve(self, src: str, dst: str, request: AnyRequest | None) -> str:
        cluster, rng = self._cluster, self._rng
        if self._route is None:
            if src == dst or _onset_of(request) != self._onset:
                return dst
            sender, owner = (cluster.servers[address.partition(":")[0]] for address in (src, dst))
            self._route = sender, owner, rng.choice([sender, rng.choice(_others(cluster, sender, owner))])
            cluster.scheduler.record(self.name, self._onset, *(server.id for server in self._route))
        sender, owner, receiver = self._route
        is_wrong = dst == owner.address and (self._affects_all or src == sender.address)
        return receiver.address if is_wrong else dst

    def _provoke(self, leader: SimServer, follower: SimServer) -> None:
        """Make some server send the kind of request with which the fault begins."""
        cluster, requests = self._cluster, self._requests
        match self._onset:
            case "commit" | "pipeline" | "vote" | "timeout now":
                requests.transfer(follower)
            case "pre-vote":
                cluster.restart(leader)
            case "read":
                requests.read(follower)
            case "ask":
                requests.forward(follower)
            case "verification":
                requests.verify_state(leader)
            case "discovery":
                cluster.wipe(follower)
                cluster.restart(follower)
            case "snapshot":
                cluster.crash(follower)
                cluster.use_limits(cluster.limits._replace(recent_entries=1, chunk_entries=0))
                leader.raft.reload_config(replace(leader.raft.reloadable_config(), trailing_logs=0))
                for request in (requests.write, requests.write, requests.write, requests.snapshot):
                    request(leader)
                    cluster.scheduler.sleep(self._timeout / 4)
                cluster.restart(follower)

    def _observe(self, sender: SimServer, owner: SimServer, receiver: SimServer) -> None:
        cluster, requests = self._cluster, self._requests
        self._situation = f"while the address of {owner.id} leads {sender.id} to {receiver.id}"
        cause = f"expected {owner.id} at {owner.address}, but {receiver.id} responded"
        if self._onset == "discovery":  # The sender takes no part yet, so there may be no quorum.
            cluster.scheduler.sleep(2 * self._timeout)
            if not cluster.checker.has_intact_state(sender):  # An admission makes the response unnecessary.
                self._expect_report(sender, cause)
            return
        self._expect_service()
        if self._onset in ("ask", "read"):
            self._expect_report(sender, cause)
        cluster.crash(owner)
        if self._expect_service() is not sender:
            requests.transfer(sender)
        if self._expect_service() is sender:
            self._expect_report(sender, cause)
        # The rest are a quorum only if the receiver counts twice, which the checkers would report.
        for server in _others(cluster, sender, owner, receiver)[: (len(cluster.servers) - 1) // 2]:
            cluster.crash(server)
        requests.write(sender)
        requests.read(sender)
        cluster.scheduler.sleep(4 * self._timeout)

    def _expect_service(self) -> SimServer:
        """Return the leader once it has committed a command and then kept its role for a heartbeat timeout."""
        cluster, requests = self._cluster, self._requests
        cluster.scheduler.sleep(self._timeout / 2)  # A transfer may be under way.
        since = cluster.now
        while (leader := cluster.current_leader()) is None or requests.served_at < since:
            if cluster.now > since + _PATIENCE * self._timeout:
                raise Violation("I14", f"no command succeeded {self._situation}")
            if leader is not None:
                requests.write(leader, count=1)
            cluster.scheduler.sleep(self._timeout / 4)
        term = leader.raft.term
        requests.read(leader)
        cluster.scheduler.sleep(self._timeout)
        if cluster.current_leader() is not leader or leader.raft.term != term:
            raise Violation("office", f"{leader.id} lost its leadership {self._situation}")
        return leader

    def _expect_report(self, server: SimServer, cause: str) -> None:
        problems = server.raft.status().problems
        if not any(cause in problem for problem in problems):
            raise Violation("health", f"{server.id} reports {problems} {self._situation}")


def _onset_of(request: AnyRequest | None) -> str:
    if isinstance(request, StandingRequest):
        return "discovery"
    if isinstance(request, AskRequest) and request.to.startswith("\0verify"):
        return "verification"
    return "pipeline" if request is None else _kind(request)
