"""Targeted faults that control when one request arrives, or how its attempts fail.

Most of them act as a proxy on the clients' links. A proxy runs on the client's thread that sends the request.
"""

import json
from abc import abstractmethod
from collections.abc import Callable
from functools import partial
from random import Random

from pyraft.client.http.transport import Endpoint, HttpRequest, HttpResponse, RequestExpiredError
from pyraft.errors import NotDeliveredError, TransportError
from pyraft.messages import AskRequest, Request, Response
from pyraft.server.gateway.session_expiry import SessionExpiry
from pyraft.store._encoding.codec import unpack
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.cluster import Fault, SimCluster, SimServer
from pyraft.testing.faults.targeted import leads
from pyraft.testing.harness.calls import call_api

from .actors import FAILURE_RATE, Actor, Reader, Worker
from .checkers import MAX_RATE
from .cluster import ServiceCluster
from .frontend import CLIENT_PORT
from .history import DENIAL, PREFIX, SessionPromise
from .link import Attempt

_FASTEST_CLOCK = 1.1  # The bound that lease reads assume.
_ROUNDING = 1e-6  # virtual seconds


def _service(cluster: SimCluster) -> ServiceCluster:
    assert isinstance(cluster, ServiceCluster)
    return cluster


def _endpoint(server: SimServer) -> Endpoint:
    return Endpoint(server.id, CLIENT_PORT)


def _any_follower(cluster: SimCluster, rng: Random) -> SimServer | None:
    followers = [server for server in cluster.servers.values() if server.is_serving and not leads(server)]
    return rng.choice(followers) if followers else None


def _is_for_session(request: HttpRequest) -> bool:
    return request.target.startswith("/v1/sessions")


def _has_commands(request: HttpRequest) -> bool:
    return _is_for_session(request) and bool(request.body) and bool(unpack(request.body)[3])


class _ProxyFault(Fault):
    """A fault that passes the requests of some clients through ``handle``, and may slow down the members."""

    def __init__(self, every: float = 10.0, lasting: float = 3.0) -> None:
        super().__init__(every, lasting)
        self._is_active = False
        self._slow_links: list[tuple[str, str]] = []

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        self._is_active = True
        service = _service(cluster)
        for actor in self.prepare(service, rng):
            actor.link.proxies[self] = partial(self.handle, service, actor, Random(rng.random()))

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        self._is_active = False
        for actor in _service(cluster).actors:
            actor.link.proxies.pop(self, None)
        while self._slow_links:
            cluster.network.slow(*self._slow_links.pop(), 0.0)
        cluster.network.remove_cut(self)

    @abstractmethod
    def prepare(self, cluster: ServiceCluster, rng: Random) -> list[Actor]:
        """Start an injection, and return the clients whose requests it handles."""

    @abstractmethod
    def handle(self, cluster: ServiceCluster, actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
        """Return the response that the client receives, or raise the error of its transport."""

    def _slow_down(self, cluster: SimCluster, src: SimServer, dst: SimServer, seconds: float) -> None:
        cluster.network.slow(src.address, dst.address, seconds)
        self._slow_links.append((src.address, dst.address))


class RequestAtExpiry(_ProxyFault):
    """A client falls silent after a slow response, until the leader has decided to expire its session.

    Its next request, of whatever type, arrives while the leader confirms its leadership, proposes the expiry
    or applies it. Slow links and paused threads prolong each of these steps. The leader's clock runs as fast
    as the TTL allows.
    """

    name = "request at expiry"

    def trouble(self, rng: Random) -> float:
        return super().trouble(rng) + 4.0  # The longest TTL must fit.

    def prepare(self, cluster: ServiceCluster, rng: Random) -> list[Actor]:
        self._silent: dict[Actor, None] = {}
        leader = cluster.current_leader()
        if leader is not None and cluster.actors:
            slowest = min(actor.runtime.clock.rate for actor in cluster.actors)
            leader.clock.drift(min(slowest * MAX_RATE, _FASTEST_CLOCK))
            delay = cluster.config.leader_lease_timeout * rng.choice([0.0, 0.1, 0.3])
            for server in cluster.servers.values():
                self._slow_down(cluster, leader, server, delay)
        return [actor for actor in cluster.actors if rng.random() < 0.7]

    def handle(self, cluster: ServiceCluster, actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
        if not _is_for_session(attempt.request):
            return attempt.send()
        if actor in self._silent:
            del self._silent[actor]
            self._wait_for_decision(cluster, actor, rng)
            # After an error, the client retries with the commands that have queued up.
            if _has_commands(attempt.request) and rng.random() < 0.7:
                raise NotDeliveredError("failed to connect: timed out")
        leader, sent, session = cluster.current_leader(), cluster.now, actor.session
        if leader is None:
            return attempt.send()
        response = attempt.send(_endpoint(leader))
        if response.status == 200 and session.id:  # The TTL counts from the arrival, however late that is.
            ttl, rate = session.session_ttl, leader.clock.rate
            until = sent + ttl / rate - _ROUNDING
            cluster.records.promises.append(
                SessionPromise(actor.name, session.id, ttl, rate / MAX_RATE, cluster.now, until)
            )
        if response.status == 200 and rng.random() < 0.4:
            self._silent[actor] = None
            actor.runtime.sleep(attempt.seconds * rng.choice([0.0, 0.5]))
        return response

    def _wait_for_decision(self, cluster: ServiceCluster, actor: Actor, rng: Random) -> None:
        scheduler, leader, session = cluster.scheduler, cluster.current_leader(), actor.session.id
        expiry = None if leader is None else _session_expiry(cluster, leader)
        if leader is None or expiry is None or not session:
            return

        def has_timed_out() -> bool:
            return session in expiry._tracked and all([id != session for _, id in expiry._queue])

        scheduler.wait_until(lambda: not self._is_active or has_timed_out(), cluster.now + actor.ttl + 0.5)
        if not self._is_active or not has_timed_out():
            return
        scheduler.record("request at expiry", session)
        if rng.random() < 0.07:
            scheduler.spawn(f"fault-{self.name}-transfers", partial(_interrupt_term, cluster, leader, rng))
            return
        deciding, applying = rng.choice([0.0, 0.0, 0.1]), rng.choice([0.0, 0.6, 0.6])
        _pause(cluster, leader, "-keeper", deciding)
        _pause(cluster, leader, "-fsm", applying)
        scheduler.sleep(rng.random() * rng.choice([deciding, applying, applying]))


def _session_expiry(cluster: ServiceCluster, server: SimServer) -> SessionExpiry | None:
    frontend = cluster.resolve(server.id)
    handler = None if frontend is None or frontend.app is None else frontend.app.gateway._sessions
    return None if handler is None else handler._expiry


def _pause(cluster: SimCluster, server: SimServer, thread: str, seconds: float) -> Callable[[], None]:
    """Pause the server's thread whose name ends with ``thread``, and return a function that resumes it early."""
    scheduler, group, rule = cluster.scheduler, server.group, object()
    resume = partial(scheduler.unhold, rule)
    if seconds:
        scheduler.hold(rule, lambda task: task.group is group and task.name.endswith(thread))
        scheduler.call_at(cluster.now + seconds, resume)
    return resume


def _interrupt_term(cluster: SimCluster, leader: SimServer, rng: Random) -> None:
    """Let another server lead for a moment, while the thread that expires sessions is paused."""
    other = _any_follower(cluster, rng)
    if other is None:
        return
    resume = _pause(cluster, leader, "-keeper", 2.0)
    _transfer(cluster, leader, other)
    cluster.scheduler.sleep(0.5)
    if cluster._faults_active:
        _transfer(cluster, other, leader)
    resume()


def _transfer(cluster: SimCluster, leader: SimServer, target: SimServer) -> None:
    id = target.id
    call_api(cluster, leader, ApiCallKind.TRANSFER, lambda raft: raft.leadership_transfer(id), 0.5, id)


_Failure = Callable[[Actor, Random, Attempt], HttpResponse]


def _error(status: int, text: str, *, is_from_server: bool) -> HttpResponse:
    if is_from_server:
        return HttpResponse(status, {}, json.dumps({"error": text}).encode(), has_receipt=True)
    return HttpResponse(status, {}, f"<html><title>{text}</title></html>".encode(), lacks_receipt=True)


def _reject(status: int, text: str, actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
    _connect(attempt)
    actor.runtime.sleep(0.002)
    return _error(status, text, is_from_server=True)


def _reject_large(actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
    """Reject a request that writes keys, as if their values were too large."""
    if PREFIX.encode() not in attempt.request.body:
        return attempt.send()
    return _reject(413, "the request is too large", actor, rng, attempt)


def _connect(attempt: Attempt) -> None:
    if not attempt.request.should_send():
        raise RequestExpiredError("the deadline passed before the request was sent")


def _lose_response(actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
    attempt.send()
    raise TransportError("connection reset")


def _lose_request(actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
    _connect(attempt)
    raise TransportError("connection reset")


def _replace_response(actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
    attempt.send()
    status = rng.choice([502, 503, 504])
    return _error(status, "no response from upstream", is_from_server=status == 504)


def _deliver_late(actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
    _connect(attempt)
    attempt.send_later(rng.random() * rng.choice([0.1, 2.0]))
    raise TransportError("connection reset")


def _refuse_connection(actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
    raise NotDeliveredError("failed to connect: connection refused")


def _connect_slowly(actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
    actor.runtime.sleep(attempt.seconds * rng.random())
    return attempt.send()


_AMBIGUOUS: tuple[_Failure, ...] = (_lose_response, _lose_request, _replace_response, _deliver_late)
_DEFINITE: tuple[_Failure, ...] = (
    _refuse_connection,
    partial(_reject, 503, "there is no leader"),
    _reject_large,
    partial(_reject, 403, DENIAL),
)
_FAILURES = (*_AMBIGUOUS, *_DEFINITE, _connect_slowly)


class MixedFailures(_ProxyFault):
    """The attempts of one request fail in different ways, usually starting with one whose outcome is unknown.

    The failures last for a few attempts, or until the caller has timed out or the session has expired.
    """

    name = "mixed failures"

    def trouble(self, rng: Random) -> float:
        return super().trouble(rng) + 3.0

    def prepare(self, cluster: ServiceCluster, rng: Random) -> list[Actor]:
        self._scripts: dict[Actor, tuple[float, list[_Failure]]] = {}  # The end and the kinds of failure.
        return [actor for actor in cluster.actors if rng.random() < 0.8]

    def handle(self, cluster: ServiceCluster, actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
        if not _is_for_session(attempt.request):
            return attempt.send()
        until, failures = self._scripts.get(actor, (0.0, []))
        if cluster.now < until:
            return rng.choice(failures)(actor, rng, attempt)
        if not _has_commands(attempt.request) or rng.random() < 0.6:
            return attempt.send()
        seconds = rng.choice([0.1, 0.1, 0.5, actor.timeout + 0.1, actor.ttl + 0.5])
        failures = rng.sample(rng.choice([_DEFINITE, _DEFINITE, _FAILURES]), rng.choice([1, 2, 3]))
        self._scripts[actor] = cluster.now + seconds, failures
        first = rng.choice(
            [*_AMBIGUOUS, _replace_response, _replace_response, _connect_slowly, *failures[:1]]
        )
        return first(actor, rng, attempt)


class FailedForwarding(_ProxyFault):
    """Clients write through a follower, whose attempts to reach the leader fail in different ways.

    Sometimes the leader also stops receiving messages, so that it steps down with commands in flight.
    """

    name = "failed forwarding"

    def prepare(self, cluster: ServiceCluster, rng: Random) -> list[Actor]:
        self._follower = _any_follower(cluster, rng)
        cluster.network.call_filter = partial(_fail_rpc, cluster, Random(rng.random()))
        leader = cluster.current_leader()
        if leader is not None and rng.random() < 0.5:
            others = [server.address for server in cluster.servers.values() if server is not leader]
            cluster.network.cut(self, [(address, leader.address) for address in others])
            duration = cluster.config.leader_lease_timeout * rng.uniform(1.0, 3.0)
            cluster.scheduler.call_at(cluster.now + duration, partial(cluster.network.remove_cut, self))
        return [actor for actor in cluster.actors if rng.random() < 0.5]

    def handle(self, cluster: ServiceCluster, actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
        return attempt.send(None if self._follower is None else _endpoint(self._follower))

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        super().relent(cluster, rng)
        cluster.network.call_filter = None


def _fail_rpc(cluster: SimCluster, rng: Random, request: Request, call: Callable[[], Response]) -> Response:
    """Fail some application RPCs before or after their delivery, or delay their responses."""
    kind = rng.random() if isinstance(request, AskRequest) else 1.0
    if kind < 0.2:
        raise NotDeliveredError("connection refused")
    response = call()
    if kind < 0.3:
        raise TransportError("the connection was reset")
    if kind < 0.4:
        cluster.scheduler.sleep(rng.random())
    return response


class StaleReads(_ProxyFault):
    """Readers use a follower that hears from the leader only after a delay, or not at all."""

    name = "stale reads"

    def trouble(self, rng: Random) -> float:
        return super().trouble(rng) + 2.0  # The state must become older than any max_age.

    def prepare(self, cluster: ServiceCluster, rng: Random) -> list[Actor]:
        leader, self._follower = cluster.current_leader(), _any_follower(cluster, rng)
        if leader is None or self._follower is None:
            return []
        if rng.random() < 0.3:
            cluster.network.cut(self, [(leader.address, self._follower.address)])
        else:
            delay = cluster.config.heartbeat_timeout * rng.uniform(0.3, 0.9)
            self._slow_down(cluster, leader, self._follower, delay)
        return [actor for actor in cluster.actors if isinstance(actor, Reader)]

    def handle(self, cluster: ServiceCluster, actor: Actor, rng: Random, attempt: Attempt) -> HttpResponse:
        is_read = attempt.request.target.startswith("/v1/read")
        return attempt.send(_endpoint(self._follower) if is_read and self._follower is not None else None)


class FailingWorkers(Fault):
    """Workers fail most queue items, so the leader raises the cluster version and the items back off."""

    name = "failing workers"

    def trouble(self, rng: Random) -> float:
        return super().trouble(rng) + 3.0

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        self._set_rate(cluster, 0.9)

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        self._set_rate(cluster, FAILURE_RATE)

    def _set_rate(self, cluster: SimCluster, rate: float) -> None:
        for actor in _service(cluster).actors:
            if isinstance(actor, Worker):
                actor.failure_rate = rate


TARGETED_FAULTS: tuple[type[Fault], ...] = (
    RequestAtExpiry,
    MixedFailures,
    FailedForwarding,
    StaleReads,
    FailingWorkers,
)


def with_targeted_faults(rng: Random, faults: list[Fault]) -> list[Fault]:
    """Add some of the faults in this module to ``faults``, or use them instead.

    They replace the others in a third of all runs, because they need a cluster that is mostly available.
    """
    is_focused = rng.random() < 1 / 3
    kinds = rng.sample(TARGETED_FAULTS, 3 if is_focused else rng.choice([0, 1, 2]))
    return [*([] if is_focused else faults), *(kind(0.5, rng.choice([1.0, 3.0])) for kind in kinds)]
