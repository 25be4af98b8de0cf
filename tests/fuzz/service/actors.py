"""The applications that use the service, each with a real ``Client`` in a simulated process of its own.

Each operation has its own random stream, so skipping some operations does not change the draws of the others.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable
from functools import partial
from math import inf
from random import Random
from typing import Any, ClassVar

from pyraft.client.client import Client
from pyraft.client.http.retry import response_error
from pyraft.client.http.transport import Endpoint, HttpRequest
from pyraft.client.recipes.grants import Hold
from pyraft.client.recipes.mapping import ReplicatedDict
from pyraft.client.recipes.watch import Watch
from pyraft.errors import (
    ClusterUnavailableError,
    CommandFailedError,
    ConfigError,
    LockLostError,
    LockTimeoutError,
    NotAppliedError,
    NotDeliveredError,
    OutcomeUnknownError,
    ReadTimeoutError,
    SessionEndedError,
    StateFullError,
    TransportError,
)
from pyraft.futures import RaftFuture
from pyraft.store import Entry, Store, commands
from pyraft.store._sessions.internals import StoreInternals
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim.runtime import SimClock, SimRuntime
from pyraft.testing.sim.tasks import TaskGroup
from pyraft.testing.sim_kv import encode_command

from .clients import deterministic_client
from .frontend import CLIENT_PORT, Frontend
from .history import (
    DENIAL,
    JOBS,
    LOCKS,
    PREFIX,
    QUEUE,
    History,
    Holding,
    Keys,
    Read,
    SessionPromise,
    TtlRead,
    View,
    Write,
)
from .link import Link, SimHttpTransport

EXPECTED_ERRORS = (
    NotAppliedError,
    OutcomeUnknownError,
    SessionEndedError,
    ReadTimeoutError,
    ClusterUnavailableError,
    LockTimeoutError,
    LockLostError,
    StateFullError,
)
"""The errors that faults can cause. Any other error fails the run."""

FAILURE_RATE = 0.2
"""The probability that a worker requeues an item, unless a fault changes it."""

_SETTINGS = f"{PREFIX}settings/"
_CHECK_INTERVAL = 0.1  # virtual seconds between two readings of Hold.remaining


def is_denial(error: BaseException | None) -> bool:
    """Return whether ``error`` reports a denial of access that a fault injected."""
    return isinstance(error, ConfigError) and DENIAL in str(error)


def is_version_too_low(error: BaseException | None) -> bool:
    """Return whether a command was rejected because the cluster version cannot rise while a member is down."""
    return isinstance(error, CommandFailedError) and error.kind == "ClusterVersionTooLow"


class _ClientRuntime(SimRuntime):
    def enter(self) -> None:
        self.scheduler.switch()  # The client's finalizers still use the runtime after the simulation.


class Actor(ABC):
    """An application that performs operations until it is stopped.

    Attributes:
        client: The application's client.
        ttl: The TTL of the client's sessions.
        timeout: The timeout of the client's calls.
        session: The client's session.
        link: The conditions between the client and the servers.
        runtime: The runtime of the application's process, with its own drifting clock.
        task: The application's thread.
        last_started: The number of the most recently started operation, or 0.
        busy_until: The time until which the application keeps its current grant. Faults may postpone it.
    """

    role: ClassVar[str]

    def __init__(
        self,
        cluster: BaseCluster,
        history: History,
        resolve: Callable[[str], Frontend | None],
        number: int,
        rate: float,
        keys: int,
        burst: int,
        left_out: Container[int],
        haste: float,
    ) -> None:
        """Start the application.

        Args:
            resolve: A function that returns the frontend that listens on a host, if there is one.
            number: The number of the client, counted from 1.
            rate: The mean number of operations per second, assuming immediate results.
            keys: The number of keys to use.
            burst: The maximum number of writes to submit before waiting for a result.
            left_out: The numbers of the operations to skip, counted from 1.
            haste: The probability that the client has a timeout that is too short for a leader change.
        """
        self.name = f"{self.role}{number}"
        self.last_started = 0
        self.busy_until = 0.0
        self.link = Link()
        self._cluster = cluster
        self._history = history
        self._number, self._rate, self._keys, self._burst = number, rate, keys, burst
        self._left_out = left_out
        self._is_running = True
        self._writes = 0
        self._revisions: dict[str, int] = {}
        # Objects that have finalizers or that the client refers to weakly. The run must not depend on when
        # they are collected, and a finalizer cannot propagate the end of the simulation.
        self._retained: list[object] = []
        scheduler = cluster.scheduler
        rng = scheduler.random(f"settings:{self.name}")
        clock = SimClock(scheduler, rng.random() * 1000, rng.choice([0.955, 1.0, 1.05]))
        self.runtime = _ClientRuntime(scheduler, TaskGroup(self.name), clock)
        self.ttl = rng.choice([1.0, 2.0, 4.0])
        servers = [f"{id}:{CLIENT_PORT}" for id in cluster.servers]
        rng.shuffle(servers)
        self.timeout = rng.choice([0.1, 0.4, 1.0]) if rng.random() < haste else 5.0
        self._resolve = resolve
        self._new_client = partial(
            deterministic_client,
            partial(SimHttpTransport, self.runtime, self.link, resolve),
            self.runtime,
            servers=servers,
            ttl=self.ttl,
            timeout=self.timeout,
            follow=rng.random() < 0.5,
        )
        self._connect()
        self.task = scheduler.spawn(self.name, self._run, self.runtime.group)

    def _connect(self) -> None:
        self.client: Client = self._new_client()
        # The finalizer reaches this client through the cluster, so it would keep both alive forever.
        self.client._finalizer.detach()
        self.session = self.client._context.session
        self.client._context.on_alive.append(self._record_promise)

    def _record_promise(self) -> None:
        session, clock = self.session, self.runtime.clock
        until = self._cluster.now + (session.alive_until - clock.read() - clock.slept) / clock.rate
        served = self.link.session_served
        self._history.promises.append(
            SessionPromise(self.name, session.id, session.session_ttl, clock.rate, served, until)
        )

    def stop(self) -> None:
        """Stop starting new operations."""
        self._is_running = False

    def close(self) -> None:
        """Close the client. Call this method in the application's process."""
        self.client.close()

    def put_without_client(self, key: str, ttl: float) -> bool:
        """Write a key with one HTTP request to the leader, and return whether the write was acknowledged."""
        leader = self._cluster.current_leader()
        if leader is None:
            return False
        transport = SimHttpTransport(self.runtime, Link(), self._resolve)
        request = HttpRequest("PUT", f"/v1/keys/{key}?ttl={ttl}&timeout=5")
        try:
            return transport.request(Endpoint(leader.id, CLIENT_PORT), request, 6.0).status == 204
        except TransportError:
            return False

    def _run(self) -> None:
        while True:
            number = self.last_started + 1
            rng = self._cluster.scheduler.random(f"client:{self.name}:{number}")
            self.runtime.sleep(min(rng.expovariate(self._rate), 3 / self._rate))
            if not self._is_running:
                return
            self.last_started = number
            if number not in self._left_out:
                try:
                    self.operate(rng)
                except EXPECTED_ERRORS:
                    pass
                except ConfigError as error:
                    if not is_denial(error):
                        raise

    def use_state_machine(self) -> None:
        """Send commands to the ``KvFsm`` beside the store, in the session that the store's commands use."""
        name = f"{self.name}-fsm"
        rng = self._cluster.scheduler.random(f"client:{name}")
        while self._is_running:
            command = encode_command(f"k{rng.randrange(3)}", ("put", f"{name} at {self._cluster.now!r}"))
            write = Write(name, command, self._cluster.now)
            self._history.writes.append(write)
            self._finish([(write, self.client.apply(command))])
            self.runtime.sleep(0.01 + rng.random())

    @abstractmethod
    def operate(self, rng: Random) -> None:
        """Perform and record one operation."""

    def _unique(self) -> int:
        self._writes += 1
        return self._writes * 1000 + self._number

    def _draw_key(self, rng: Random) -> str:
        return f"{PREFIX}{rng.randrange(self._keys)}"

    def _submit(self, command: bytes, call: Callable[[], RaftFuture[int]], ttl: float = 0.0) -> _Pending:
        """Record a write, and start it with ``call``, which must send ``command``."""
        write = Write(self.name, command, self._cluster.now, ttl)
        self._history.writes.append(write)
        return write, call()

    def _finish(self, pending: Iterable[_Pending]) -> None:
        for write, future in pending:
            write.error = future.exception()
            write.result = None if write.error else future.result()
            write.returned = self._cluster.now

    def _record_ttls(self, entries: Iterable[Entry | None]) -> Keys:
        """Record the remaining TTLs of the entries that a read has returned, and return them as keys."""
        found, now = [entry for entry in entries if entry is not None], self._cluster.now
        self._history.ttl_reads += [
            TtlRead(self.name, entry.key, entry.revision, entry.ttl, now) for entry in found
        ]
        return as_keys(found)

    def _start_write(self, rng: Random) -> _Pending:
        client, key, unique = self.client, self._draw_key(rng), self._unique()
        value, kind = b"%d" % unique, rng.random()
        if kind < 0.2:
            return self._submit(commands.add(f"{PREFIX}n", unique), partial(client.add, f"{PREFIX}n", unique))
        if kind < 0.35:
            puts = {f"{PREFIX}deleted": value}
            return self._submit(commands.write(puts, [key]), partial(client.write, puts, [key]))
        ttl, is_ephemeral = rng.choice([0.3, 1.0]) if kind < 0.55 else None, kind > 0.85
        if (
            ttl or is_ephemeral
        ) and rng.random() < 0.5:  # A shared key is often overwritten before it expires.
            key = f"{PREFIX}own/{unique}"
        expect = self._revisions.get(key, 0) if rng.random() < 0.25 else None
        command = commands.write(
            {key: value}, expect={} if expect is None else {key: expect}, bound=is_ephemeral or bool(ttl)
        )
        put = partial(client.put, key, value, expect=expect, ttl=ttl, bound=is_ephemeral)
        return self._submit(command, put, ttl or 0.0)

    def process_item(
        self,
        timeout: float,
        seconds: float,
        is_failing: bool,
        name: str = QUEUE,
        max_attempts: int | None = None,
    ) -> None:
        """Wait up to ``timeout`` for a queue item, work on it for ``seconds``, and acknowledge or requeue it."""
        job = self._claim(self.client.queue(name, max_attempts=max_attempts).take(timeout))
        if job is None:
            return
        holding = self._rely_on(job, name, job.item, seconds)
        if is_failing:
            job.requeue(f"failed at {self._cluster.now}" if name == JOBS else None).result()
            return
        holding.acked = self._cluster.now
        job.done().result()
        holding.is_ack_confirmed = True

    def _claim(self, future: RaftFuture[Any]) -> Any:
        self._retained.append(future)
        return future.result()

    def _rely_on(self, hold: Hold, name: str, item: bytes | None, seconds: float) -> Holding:
        """Use a grant for ``seconds`` or until it is lost. The caller must release it next."""
        cluster, rate = self._cluster, self.runtime.clock.rate
        holding = Holding(self.name, name, item, hold.token, self.ttl, rate, cluster.now)
        self._history.holdings.append(holding)

        def give_up() -> None:
            holding.given_up = min(holding.given_up, cluster.now)

        hold.when_lost(give_up)
        self.busy_until = cluster.now + seconds
        while True:
            asked_at, remaining = cluster.now, hold.remaining
            if remaining:
                holding.promised = max(holding.promised, asked_at + remaining / rate)
            if hold.is_lost or cluster.now >= self.busy_until or not self._is_running:
                give_up()
                return holding
            self.runtime.sleep(min(_CHECK_INTERVAL, self.busy_until - cluster.now))


_Pending = tuple[Write, RaftFuture[int]]


def as_keys(entries: Iterable[Entry | None]) -> Keys:
    """Return the value and the revision of each entry, by key."""
    return {entry.key: (entry.value, entry.revision) for entry in entries if entry is not None}


class KeyUser(Actor):
    """An application that writes and reads keys, including counters, ephemeral keys and keys with a TTL."""

    role = "keys"

    def operate(self, rng: Random) -> None:
        if rng.random() < 0.5:
            self._finish([self._start_write(rng) for _ in range(rng.randint(1, self._burst))])
            return
        key = self._draw_key(rng) if rng.random() < 0.3 else None
        max_age, called = rng.choice([0.0, 0.0, 0.2, 1.0]), self._cluster.now
        if key is None:
            found = self._record_ttls(self._claim(self.client.list(PREFIX, max_age=max_age)))
        else:
            found = self._record_ttls([self.client.get(key, max_age=max_age).result()])
        self._history.reads.append(Read(self.name, key, max_age, called, self._cluster.now, found))
        self._revisions.update({key: revision for key, (_, revision) in found.items()})


class Reader(Actor):
    """An application that only reads, so that nothing but ``max_age`` limits the age of its results.

    It makes several reads at a time, which the client may combine into one request.
    """

    role = "reader"

    def operate(self, rng: Random) -> None:
        called = self._cluster.now
        limits = [rng.choice([0.0, 0.05, 0.3, 0.3, 1.5]) for _ in range(rng.choice([1, 3]))]
        futures = [self.client.list(PREFIX, max_age=max_age) for max_age in limits]
        for max_age, future in zip(limits, futures, strict=True):
            if not isinstance(future.exception(), EXPECTED_ERRORS):
                found = self._record_ttls(future.result())
                self._history.reads.append(Read(self.name, None, max_age, called, self._cluster.now, found))


class PlainWriter(Actor):
    """An application that writes with plain HTTP requests, so that no session hides a repeated command.

    Faults leave its link alone, because a duplicated request would rightly be applied twice.
    """

    role = "plain"

    def operate(self, rng: Random) -> None:
        key, amount, timeout = f"{PREFIX}n", self._unique(), rng.choice([0.1, 0.5, 2.0])
        endpoint = Endpoint(rng.choice(list(self._cluster.servers)), CLIENT_PORT)
        request = HttpRequest("POST", f"/v1/keys/{key}?add={amount}&timeout={timeout}")
        # Each request counts as a client of its own, because a later one may overtake it.
        write = Write(f"{self.name}-{self.last_started}", commands.add(key, amount), self._cluster.now)
        self._history.writes.append(write)
        transport = SimHttpTransport(self.runtime, Link(), self._resolve)
        try:
            response = transport.request(endpoint, request, timeout + 0.5)
        except TransportError as error:
            kind = NotAppliedError if isinstance(error, NotDeliveredError) else OutcomeUnknownError
            write.error = kind(str(error))
        else:
            if response.status == 200:
                write.result = int(response.body)
            elif response.status == 507:  # Without a session, only the size of the store can be at its limit.
                write.error = StateFullError()
            else:
                write.error = response_error(endpoint, response)
        write.returned = self._cluster.now


class LockUser(Actor):
    """An application that acquires locks and holds them for a while."""

    role = "locks"

    def operate(self, rng: Random) -> None:
        name = rng.choice(["lock", "lock", *LOCKS])
        lock = self.client.lock(name, slots=LOCKS[name])
        hold = self._claim(lock.acquire(rng.choice([0.0, 0.5, 3.0, 3.0])))
        pending = [self._start_write(rng)] if rng.random() < 0.3 else []
        self._rely_on(hold, name, None, rng.choice([0.05, 0.5, 2.0]))
        released = hold.release()
        self._finish(pending)
        released.result()


class Producer(Actor):
    """An application that adds items to the queue."""

    role = "producer"

    def operate(self, rng: Random) -> None:
        item = b"%d" % self._unique()
        put = partial(self.client.queue(QUEUE).put, item)
        self._finish([self._submit(commands.enqueue(QUEUE, item), put)])


class Worker(Actor):
    """An application that takes items from the queue, and acknowledges or requeues them."""

    role = "worker"
    failure_rate = FAILURE_RATE

    def operate(self, rng: Random) -> None:
        is_failing = rng.random() < self.failure_rate
        seconds = rng.choice([0.01, 0.01, 0.3] if is_failing else [0.01, 0.3, 1.5])
        self.process_item(rng.choice([0.0, 3.0, 3.0]), seconds, is_failing)


class JobUser(Actor):
    """An application that puts and takes items with delays and limits, and manages their dead letters."""

    role = "jobs"

    def operate(self, rng: Random) -> None:
        try:
            self._operate(rng)
        except CommandFailedError as error:
            if not is_version_too_low(error):
                raise

    def _operate(self, rng: Random) -> None:
        roll = rng.random()
        queue = self.client.queue(JOBS, max_attempts=rng.choice([1, 2, 4]), max_size=rng.choice([3, 20]))
        if roll < 0.4:
            item = b"job %d" % self._unique()
            queue.put(item, delay=rng.choice([0.0, 0.0, 0.5, 3.0])).result()
            self._history.jobs.append(item)
        elif roll < 0.92:
            timeout, seconds = rng.choice([0.0, 0.5]), rng.choice([0.01, 0.01, 1.0])
            self.process_item(timeout, seconds, rng.random() < 0.7, JOBS, rng.choice([None, None, 2]))
        else:
            rng.choice([queue.requeue_dead, queue.requeue_dead, queue.purge_dead, queue.purge])().result()


class RateLimiter(Actor):
    """An application that counts in windows with a TTL, and deletes groups of keys by their prefix."""

    role = "limiter"

    def operate(self, rng: Random) -> None:
        client, unique, roll = self.client, self._unique(), rng.random()
        if roll < 0.7:
            key, ttl = f"{PREFIX}window/{rng.randrange(2)}", rng.choice([0.5, 2.0, 6.0])
            add = partial(client.add, key, unique, ttl=ttl)
            self._finish([self._submit(commands.add(key, unique, bound=True), add, ttl)])
            return
        prefix = f"{PREFIX}group/{unique}/"
        puts = {f"{prefix}{number}": b"" for number in range(rng.randint(1, 3))}
        put = self._submit(commands.write(puts), partial(client.write, puts))
        delete = self._submit(commands.delete_prefix(prefix), partial(client.delete_prefix, prefix))
        self._finish([put, delete])


class Watcher(Actor):
    """An application that maintains a copy of the keys from a watch. Each operation replaces the watch.

    Attributes:
        view: The copy, or None if no watch has delivered anything.
    """

    role = "watcher"
    view: Keys | None = None
    _watch: Watch | None = None
    _consumer: Any = None
    _started = inf

    def operate(self, rng: Random) -> None:
        cursor = None
        if self._watch is not None:
            self._watch.close()
            self._consumer.join()
            cursor = self._watch.cursor if rng.random() < 0.8 else None
        if cursor is None:
            self._started = self._cluster.now
        self._watch = self.client.watch(PREFIX, after=cursor)
        self._retained.append(self._watch)
        consume = partial(self._consume, self._watch, rng.choice([0.0, 0.0, 0.5]))
        self._consumer = self.runtime.spawn_for_program(f"{self.name}-consumer", consume)

    def _consume(self, watch: Watch, pause: float) -> None:
        for changes in watch:
            kept = {} if changes.is_full else self.view or {}
            view = {key: cell for key, cell in kept.items() if key not in changes.deletes}
            self.view = view | as_keys(changes.puts.values())
            self._history.views.append(View(self.name, self._started, self._cluster.now, self.view))
            self.runtime.sleep(pause)

    def close(self) -> None:
        if self._watch is not None:
            self._watch.close()  # The client would close its streams in an order that depends on addresses.
        super().close()

    def has_converged(self, keys: Keys) -> bool:
        """Return whether the copy equals ``keys``, or no watch was ever started."""
        return self._watch is None or self.view == keys


class Registrant(Actor):
    """A service that announces itself with an ephemeral key, and keeps its settings in a mapping.

    It writes the key once. After that, only its expiry callback can bring the key back.
    """

    role = "registrant"
    _settings: ReplicatedDict | None = None
    _is_registered = False

    def operate(self, rng: Random) -> None:
        if self._settings is None:
            self._unsubscribe = self.client.on_session_expired(self._register)
            self._settings = self.client.mapping(_SETTINGS, max_age=rng.choice([0.0, inf]))
        if not self._is_registered:
            self._register()
            self._is_registered = True
        settings, key, value = self._claim(self._settings.load()), rng.choice("ab"), self._unique()
        command = commands.write({_SETTINGS + key: b"%d" % value})
        write, future = self._submit(command, partial(settings.put, key, value))
        self._finish([(write, future)])
        if write.error is None and settings.get(key) != value:
            self._history.unseen_writes.append((write, self._cluster.now))

    def _register(self) -> None:
        try:
            self.client.put(PREFIX + self.name, b"%d" % self._unique(), bound=True).result()
        except ConfigError as error:
            if is_denial(error):  # The client repeats a callback only after a transient error.
                raise NotAppliedError(str(error)) from error
            raise

    def close(self) -> None:
        if self._settings is not None:  # See ``Watcher.close``.
            self._settings.close()
            self._unsubscribe()
        super().close()

    def is_registered(self, store: Store) -> bool:
        """Return whether the ephemeral key belongs to the current session, or was never written."""
        cell = StoreInternals(store).get_cell(PREFIX + self.name)
        return not self._is_registered or (cell is not None and cell[2] == self.session.id)

    def has_converged(self, store: Store) -> bool:
        """Return whether the mapping has the keys of ``store``, or was never created."""
        return self._settings is None or self._settings._cache.snapshot() == store.page(_SETTINGS).entries


ROLES: tuple[type[Actor], ...] = (
    KeyUser,
    LockUser,
    LockUser,
    KeyUser,
    Producer,
    Worker,
    Watcher,
    Worker,
    Reader,
    PlainWriter,
    JobUser,
    JobUser,
    Registrant,
    RateLimiter,
)
"""The application of each client, by position. The sequence repeats for further clients."""
