"""Faults that act as operators and readers: membership changes, leadership transfers and reads.

Each injection of a ``RequestFault`` starts threads that send requests until the fault is healed. The targeted
faults in this module send requests to a deposed leader, or demote voters and then partition the leader
together with the non-voters. Their ``act`` runs repeatedly, and ``script`` has the actions (targeted.py).
``CutWithChange._change`` asks the leader to demote a server if it is a voter, and to promote it otherwise.
"""

import random
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from ...configuration import Configuration, Suffrage
from ...errors import NotLeaderError, RaftShutdownError, TransportError, VerificationFailedError
from ..checkers.futures import ApiCallKind
from ..checkers.linearizability import Operation
from ..harness.calls import ApiCall, ApiCallResult, call_api, spawn_call
from ..sim_kv import kv_inside
from .base import Fault, _RunFlag
from .replication import ThawAtCommit
from .targeted import FaultScript, _has_taken_over, _others, _wait_for_leader, leads
from .threads import CutWithChange
lazy from ...raft import Raft
lazy from ..cluster import SimCluster, SimServer

_MAX_EXTRA_SERVERS = 3  # maximum number of servers that Churn adds
_RESPONSE_TIMEOUT = 4.0  # virtual seconds that an operator waits for a response


class RequestFault(Fault):
    """The base class of faults whose injections start threads that repeatedly send requests."""

    max_threads = 2
    intervals: tuple[float, ...] = (0.05, 0.3, 1.0)  # possible mean intervals between requests, in seconds

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._injection = _RunFlag()
        self._count = 0

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        self._injection = injection = _RunFlag()
        for _ in range(rng.randint(1, self.max_threads)):
            self._count += 1
            name = f"{self.name}-{self._count}"
            interval, thread_rng = rng.choice(self.intervals), random.Random(rng.random())
            work = partial(self._work, cluster, injection, name, interval, thread_rng)
            cluster.askers.append(cluster.scheduler.spawn(name, work))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        self._injection.on = False

    def _work(
        self, cluster: SimCluster, injection: _RunFlag, name: str, interval: float, rng: random.Random
    ) -> None:
        while True:
            cluster.scheduler.sleep(rng.expovariate(1.0) * interval)
            if not injection.on:
                return
            self.send_request(cluster, name, rng)

    @abstractmethod
    def send_request(self, cluster: SimCluster, name: str, rng: random.Random) -> None:
        """Send one request and wait for the response. Runs on the thread called ``name``."""


def _any_target(cluster: SimCluster, rng: random.Random) -> SimServer:
    """Return the leader most of the time, and a random server otherwise."""
    leader = cluster.current_leader()
    if leader is not None and rng.random() < 0.85:
        return leader
    return rng.choice(list(cluster.servers.values()))


def forces_change(cluster: SimCluster) -> bool:
    """Decide whether an operator skips the quorum check. Raft must stay safe either way."""
    return cluster.scheduler.fresh_random("force").random() < 0.5


class Churn(RequestFault):
    """Operators change the cluster's membership, sometimes with invalid requests.

    Servers are added, promoted, demoted, removed, moved to other addresses, and added again with either their
    old disk or an empty one.
    """

    name = "churn"

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._max_servers = len(cluster.servers) + _MAX_EXTRA_SERVERS
        # The number of changes that may still be in flight, by server id.
        self._pending_changes: dict[str, int] = {}
        self._read_indexes = [0]  # indexes of the configurations that operators have read

    def send_request(self, cluster: SimCluster, name: str, rng: random.Random) -> None:
        members = cluster.checker.members
        actions: list[tuple[int, Callable[[SimCluster, Configuration, random.Random], None]]] = [
            (3 if len(cluster.servers) < self._max_servers else 0, self._add_new),
            (4, self._add_again),
            (2, self._promote),
            (2 if len(members.voters) > 2 else 0, self._demote),
            (4 if len(members.voters) > 2 else 1, self._remove),
            (2, self._move),
            (1, self._request_invalid_change),
        ]
        action = rng.choices([action for _, action in actions], [weight for weight, _ in actions])[0]
        action(cluster, members, rng)

    def _add_new(self, cluster: SimCluster, members: Configuration, rng: random.Random) -> None:
        self._add(cluster, cluster.add_server(), rng)

    def _add_again(self, cluster: SimCluster, members: Configuration, rng: random.Random) -> None:
        non_members = [server for server in cluster.servers.values() if members.find(server.id) is None]
        if not non_members:
            return
        server = rng.choice(non_members)
        if rng.random() < 0.5 and self._can_wipe(cluster, server):
            cluster.renew(server)
        elif not server.is_serving and not server.is_frozen:
            cluster.revive(server)
        self._add(cluster, server, rng)

    def _can_wipe(self, cluster: SimCluster, server: SimServer) -> bool:
        """Return whether the server's disk can be wiped: no server depends on it, and no change is in flight."""
        if server.is_frozen or self._pending_changes.get(server.id):
            return False
        return cluster.checker.voter_sets.is_forgotten(server.id)

    def _add(self, cluster: SimCluster, server: SimServer, rng: random.Random) -> None:
        add = Raft.add_voter if rng.random() < 0.7 else Raft.add_nonvoter
        self._request_addition(cluster, rng, add, server.id, server.address)

    def _promote(self, cluster: SimCluster, members: Configuration, rng: random.Random) -> None:
        nonvoters = [member for member in members.servers if member.suffrage is not Suffrage.VOTER]
        if nonvoters:
            chosen = rng.choice(nonvoters)
            self._request_addition(cluster, rng, Raft.add_voter, chosen.id, chosen.address)

    def _demote(self, cluster: SimCluster, members: Configuration, rng: random.Random) -> None:
        self._request_removal(cluster, rng, Raft.demote_voter, self._any_voter(cluster, members, rng))

    def _remove(self, cluster: SimCluster, members: Configuration, rng: random.Random) -> None:
        nonvoters = [member.id for member in members.servers if member.suffrage is not Suffrage.VOTER]
        if len(members.voters) > 2 and (not nonvoters or rng.random() < 0.7):
            id = self._any_voter(cluster, members, rng)
        elif nonvoters:
            id = rng.choice(nonvoters)
        else:
            return
        self._request_removal(cluster, rng, Raft.remove_server, id)

    def _request_addition(
        self, cluster: SimCluster, rng: random.Random, add: Callable[..., Any], id: str, address: str
    ) -> None:
        self._change(cluster, rng, id, lambda raft, *limits: add(raft, id, address, *limits))

    def _request_removal(
        self, cluster: SimCluster, rng: random.Random, remove: Callable[..., Any], id: str
    ) -> None:
        force = forces_change(cluster)
        self._change(cluster, rng, id, lambda raft, *limits: remove(raft, id, *limits, force=force))

    def _any_voter(self, cluster: SimCluster, members: Configuration, rng: random.Random) -> str:
        leader = cluster.current_leader()
        if leader is not None and members.is_voter(leader.id) and rng.random() < 0.3:
            return leader.id
        return rng.choice(members.voters).id

    def _move(self, cluster: SimCluster, members: Configuration, rng: random.Random) -> None:
        """Restart a member at a different address, then report the new address to the cluster."""
        server = cluster.servers[rng.choice(members.servers).id]
        if server.is_frozen or not server.is_up:
            return
        cluster.crash(server)
        server.address = f"{server.id}:{7000 + rng.randrange(3)}"
        cluster.scheduler.record("move", server.id, server.address)
        cluster.revive(server)
        id, address = server.id, server.address
        for _ in range(5):  # retry, because the member is unreachable until the change succeeds
            reply = self._change(
                cluster,
                rng,
                id,
                lambda raft, prev_index, timeout: raft.add_nonvoter(
                    id, address, prev_index, timeout, force=True
                ),
            )
            if reply.error is None:
                return

    def _request_invalid_change(
        self, cluster: SimCluster, members: Configuration, rng: random.Random
    ) -> None:
        chosen = rng.choice(members.servers)
        stale = rng.choice([1, 1 << 40])  # an outdated or impossible prev_index
        changes: list[tuple[Callable[[Raft, int, float], Any], int | None]] = [
            (lambda raft, prev_index, timeout: raft.remove_server("nobody", prev_index, timeout), None),
            (lambda raft, prev_index, timeout: raft.demote_voter("nobody", prev_index, timeout), None),
            (lambda raft, prev_index, timeout: _add_duplicate_address(raft, chosen.id, timeout), None),
            (
                lambda raft, prev_index, timeout: raft.remove_server(
                    members.servers[0].id, prev_index, timeout
                ),
                stale,
            ),
        ]
        change, expected_index = rng.choice(changes)
        self._change(cluster, rng, "nobody", change, expected_index)

    def _change(
        self,
        cluster: SimCluster,
        rng: random.Random,
        id: str,
        change: Callable[[Raft, int, float], Any],
        expected_index: int | None = None,
    ) -> ApiCallResult:
        """Request a membership change for server ``id`` and wait for the result.

        If ``expected_index`` is given, the change applies only while the configuration with that index is the
        current one.
        """
        is_conditional = rng.random() < 0.3  # make the change conditional on a configuration read earlier
        seconds = rng.choice([0.1, 1.0, 3.0])
        transfers_first = rng.random() < 0.1  # another operator has just requested a leadership transfer

        def call(raft: Raft) -> Any:
            nonlocal expected_index
            if transfers_first:
                raft.leadership_transfer()
            if is_conditional:
                self._read_indexes.append(raft.get_configuration().index)
            if expected_index is None:  # half of the operators act on an older read
                expected_index = self._read_indexes[-1 - len(self._read_indexes) % 2] if is_conditional else 0
            return change(raft, expected_index, seconds)

        self._pending_changes[id] = self._pending_changes.get(id, 0) + 1
        reply = call_api(cluster, _any_target(cluster, rng), ApiCallKind.CHANGE, call, _RESPONSE_TIMEOUT)
        # After a timeout, the change may still be appended, so it stays counted.
        if type(reply.error) is not TimeoutError:
            self._pending_changes[id] -= 1
        if reply.error is None and expected_index:
            cluster.checker.check_prev_index(reply.future.index, expected_index)
        return reply


class CarefulChurn(Churn):
    """Operators add, promote, demote and remove members, but keep three voters and force nothing.

    Such a cluster survives a lost disk at any moment without a manual recovery.
    """

    name = "careful churn"

    def send_request(self, cluster: SimCluster, name: str, rng: random.Random) -> None:
        members = cluster.checker.members
        actions = [self._add_again, self._promote, self._shrink, self._shrink]
        rng.choice(actions + [self._add_new] * (len(cluster.servers) < self._max_servers))(
            cluster, members, rng
        )

    def _shrink(self, cluster: SimCluster, members: Configuration, rng: random.Random) -> None:
        if len(members.voters) > 3:
            id, change = (
                self._any_voter(cluster, members, rng),
                rng.choice([Raft.demote_voter, Raft.remove_server]),
            )
            # The condition keeps two operators from each removing one of four voters.
            index = cluster.checker.membership.index
            self._change(cluster, rng, id, lambda raft, *limits: change(raft, id, *limits), index)


def _add_duplicate_address(raft: Raft, member_id: str, seconds: float) -> Any:
    """Try to add a server at an address that is already in use.

    The request is conditional on the current configuration, because the address may be freed in the meantime.
    """
    current = raft.get_configuration()
    servers = current.configuration.servers
    if not servers:
        raise TransportError("cannot pick an address that is in use: this server has an empty configuration")
    owner = next((server for server in servers if server.id == member_id), servers[0])
    return raft.add_nonvoter("twin", owner.address, current.index, seconds)


class Transfers(RequestFault):
    """Operators transfer leadership to random servers and force servers to campaign."""

    name = "transfers"
    intervals = (0.1, 0.5, 2.0)

    def send_request(self, cluster: SimCluster, name: str, rng: random.Random) -> None:
        server = _any_target(cluster, rng)
        if rng.random() < 0.2:
            call_api(
                cluster,
                rng.choice(list(cluster.servers.values())),
                ApiCallKind.CAMPAIGN,
                _campaign,
                _RESPONSE_TIMEOUT,
            )
            return
        target = rng.choice([None, *cluster.servers])
        call: ApiCall = lambda raft: raft.leadership_transfer(target)  # noqa: E731
        call_api(cluster, server, ApiCallKind.TRANSFER, call, _RESPONSE_TIMEOUT, target)


def _campaign(raft: Raft) -> Any:
    return raft.campaign()


class Reads(RequestFault):
    """Clients request a read index from a random server and then read its state machine."""

    name = "reads"
    max_threads = 3
    intervals = (0.03, 0.1, 0.5)

    def send_request(self, cluster: SimCluster, name: str, rng: random.Random) -> None:
        if rng.random() < 0.15:
            call_api(cluster, _any_target(cluster, rng), ApiCallKind.VERIFY, _verify, _RESPONSE_TIMEOUT)
            return
        server = rng.choice(list(cluster.servers.values()))
        seconds = rng.choice([0.1, 1.0, 3.0])
        fsm, key = kv_inside(server.fsm), rng.choice(["k0", "k1", "k2", "b0", "b1"])

        def read_key() -> str | None:
            return None if fsm is None else fsm.data.get(key)

        if cluster.scheduler.fresh_random(self.name).random() < 0.3:  # read on the FSM thread
            reply = call_api(
                cluster,
                server,
                ApiCallKind.READ_STATE,
                lambda raft: raft.read(read_key, seconds),
                _RESPONSE_TIMEOUT,
            )
            reply.observed = reply.value
        else:
            reply = call_api(
                cluster,
                server,
                ApiCallKind.READ,
                lambda raft: raft.read_index(seconds),
                _RESPONSE_TIMEOUT,
                observe=read_key,
            )
            if reply.raced_with_restore:
                return  # The server cannot know when the caller reads. See docs/how-to/read-consistently.md.
        if reply.error is None and fsm is not None:
            cluster.history.append(
                Operation(name, key, ("get",), reply.observed, reply.called_at, reply.observed_at)
            )


def _verify(raft: Raft) -> Any:
    return raft.verify_leader()


class VerifyStates(RequestFault):
    """Operators call ``verify_state`` on any server. Every call must end, and none may find a divergence."""

    name = "verify states"
    intervals = (0.1, 0.5, 2.0)

    def send_request(self, cluster: SimCluster, name: str, rng: random.Random) -> None:
        server, timeout = _any_target(cluster, rng), rng.choice([0.2, 1.0, _RESPONSE_TIMEOUT])
        raft = server.raft
        if raft is None or not server.is_up:
            return

        def work() -> None:
            with suppress(NotLeaderError, RaftShutdownError, VerificationFailedError):
                raft.verify_state(timeout).result()  # The checker fails the run if it reports a divergence.

        # The final checks wait for this thread, so they detect a call that never ends.
        cluster._run_on(server, server.group, f"user-{server.id}-verify-state", work, None)


class AskAtThaw(ThawAtCommit):
    """The leader freezes until a new leader has committed an entry, and receives reads just before it resumes."""

    name = "ask at thaw"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        raft = old_leader.raft
        if old_leader.is_frozen or raft is None or not leads(old_leader):
            return
        term = raft.term
        # Responses that are in flight during the freeze may confirm this request, but must not confirm later ones.
        spawn_call(cluster, self.name, old_leader, ApiCallKind.VERIFY, _verify)
        script.sleep(rng.choice([0.0, 0.001, 0.002]))
        cluster.freeze(old_leader)
        others = _others(cluster, old_leader)
        script.wait(lambda: any([_has_taken_over(server, term) for server in others]), 10.0)
        for kind, call in self.requests(cluster, old_leader, rng):
            spawn_call(cluster, self.name, old_leader, kind, call)
        script.sleep(0.001)
        cluster.thaw(old_leader)
        script.sleep(rng.choice([0.05, 0.5]))

    def requests(
        self, cluster: SimCluster, old: SimServer, rng: random.Random
    ) -> list[tuple[ApiCallKind, ApiCall]]:
        """Return the requests to send to ``old``, the former leader that is about to resume."""
        return [(ApiCallKind.READ, _read), (ApiCallKind.VERIFY, _verify)] * 2


class ChangeAtThaw(AskAtThaw):
    """Like ``AskAtThaw``, but operators also request membership changes, one of which only sets an address."""

    name = "change at thaw"

    def requests(
        self, cluster: SimCluster, old: SimServer, rng: random.Random
    ) -> list[tuple[ApiCallKind, ApiCall]]:
        members = cluster.checker.members
        others = [server for server in members.servers if server.id != old.id]
        if not others:
            return super().requests(cluster, old, rng)
        moved, other = rng.choice(others), rng.choice(others)
        id, address, seconds = other.id, other.address, rng.choice([0.1, 1.0])
        change: ApiCall = lambda raft: raft.add_voter(id, address, timeout=seconds)  # noqa: E731
        if other.suffrage is Suffrage.VOTER and len(members.voters) > 3:
            change = lambda raft: raft.demote_voter(id, timeout=seconds, force=True)  # noqa: E731
        set_address: ApiCall = lambda raft: raft.add_nonvoter(moved.id, moved.address, timeout=seconds)  # noqa: E731
        return [
            (ApiCallKind.CHANGE, set_address),
            (ApiCallKind.CHANGE, change),
            (ApiCallKind.VERIFY, _verify),
            (ApiCallKind.READ, _read),
        ]


def _read(raft: Raft) -> Any:
    return raft.read_index(1.0)


def _promote_nonvoters(script: FaultScript) -> None:
    cluster = script.cluster
    for server in list(cluster.servers.values()):
        leader = _wait_for_leader(script)
        member = cluster.checker.members.find(server.id)
        if member is not None and not cluster.checker.members.is_voter(server.id):
            CutWithChange._change(script, leader, server)
            script.wait(lambda: cluster.checker.members.is_voter(server.id), 1.0)  # noqa: B023


class CutWithNonvoters(CutWithChange):
    """The leader is partitioned together with enough non-voters to outnumber the voters on the other side."""

    name = "cut with nonvoters"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, leader = script.cluster, _wait_for_leader(script)
        members = cluster.checker.members
        others = rng.sample(_others(cluster, leader), len(cluster.servers) - 1)
        nonvoters = others[: len(others) // 2 + len(others) % 2]
        for server in nonvoters:
            if cluster.checker.members.is_voter(server.id):
                self._change(script, leader, server)
                script.wait(lambda: not cluster.checker.members.is_voter(server.id), 0.5)  # noqa: B023
        if leads(leader) and members is not cluster.checker.members:
            script.cut_off(leader, *nonvoters)
            script.record("partitioned with non-voters", leader.id, [server.id for server in nonvoters])
            script.sleep(cluster.config.leader_lease_timeout * rng.choice([0.5, 2.5]))
            self._read(cluster, script)
            script.sleep(2 * cluster.config.leader_lease_timeout + 0.5)
            script.reconnect()
        _promote_nonvoters(script)
        script.sleep(rng.choice([0.1, 0.5]))

    @staticmethod
    def _read(cluster: SimCluster, script: FaultScript) -> None:
        """Send a read to every server that considers itself the leader."""
        for server in cluster.servers.values():
            if leads(server):
                spawn_call(cluster, "read of nonvoters", server, ApiCallKind.READ, _read)


class DemotesItself(CutWithChange):
    """The leader demotes itself, often while it is one server short of a quorum of the remaining voters."""

    name = "demotes itself"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, leader = script.cluster, _wait_for_leader(script)
        others = rng.sample(_others(cluster, leader), len(cluster.servers) - 1)
        if rng.random() < 0.6:
            script.cut_off(leader, *others[: len(others) // 2])
        script.record("demotes itself", leader.id)
        self._change(script, leader, leader)
        script.sleep(rng.choice([0.05, 0.5]))
        script.reconnect()
        script.sleep(rng.choice([0.2, 1.0]))
        _promote_nonvoters(script)
        script.sleep(rng.choice([0.1, 0.5]))


MEMBERSHIP_FAULTS: tuple[type[CutWithChange], ...] = (CutWithNonvoters, DemotesItself)
