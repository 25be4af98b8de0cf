"""The workloads, which run in the leader's process. benchmarks/go/workloads.go mirrors them.

Each workload takes an object whose ``apply(command)`` returns a future. It returns a dict of metrics:
``submitted`` counts all operations, and the other metrics exclude the warm-up. Times are in seconds unless a
name gives another unit.
"""

import asyncio
import contextlib
import math
import random
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

TIMEOUT = 60.0
_RELEASE_BATCH = 64
"""The number of blocking clients that are released together."""
_RELEASE_INTERVAL = 0.005
_STACK_BYTES = 256 * 1024
"""The stack size of each client thread. It is small because there can be 4,096 threads."""

Metrics = dict[str, float]


class UnsupportedError(Exception):
    """The library under test does not support the operation."""


def commands(client: int, size: int) -> Callable[[], bytes]:
    """Return a factory for unique commands, so that loss, duplication or reordering changes the
    checksum.
    """
    head = client.to_bytes(8, "big")
    tail = bytes(size - 16)
    number = 0

    def make() -> bytes:
        nonlocal number
        number += 1
        return head + number.to_bytes(8, "big") + tail

    return make


def operation(raft: Any, name: str, client: int, size: int) -> Callable[[], Any]:
    """Return a callable that starts one operation for ``client`` and returns its future."""
    if not hasattr(raft, name):
        raise UnsupportedError(name)
    if name != "apply":
        call: Callable[[], Any] = getattr(raft, name)
        return call
    make = commands(client, size)
    apply = raft.apply
    return lambda: apply(make())


class ClientStats:
    """Counts and latencies per client. Each client writes only its own slots, so no lock is needed."""

    def __init__(self, clients: int) -> None:
        self.counts = [0] * clients
        self.times: list[list[float]] = [[] for _ in range(clients)]
        self.failures: list[BaseException] = []
        self.is_counting = False
        self.is_stopped = False
        self._total = 0
        self._since = 0.0
        self._rate = 0.0

    def start_measuring(self) -> None:
        self.is_counting = True
        self._total, self._since = sum(self.counts), time.perf_counter()

    def stop(self) -> None:
        self._rate = (sum(self.counts) - self._total) / (time.perf_counter() - self._since)
        self.is_stopped = True  # operations still in flight are recorded too, or the slowest would be missed

    def metrics(self) -> Metrics:
        """Return the combined metrics of all clients.

        Raises:
            BaseException: The first exception that any client raised.
        """
        if self.failures:
            raise self.failures[0]
        return {
            "submitted": sum(self.counts),
            "per_second": self._rate,
            **percentiles([seconds for times in self.times for seconds in times]),
        }


def percentiles(times: list[float]) -> Metrics:
    """Return p50, p99 and p99.9 in microseconds for latencies in seconds, or an empty dict if there are none."""
    if not times:
        return {}
    times.sort()
    shares = {"p50_us": 0.5, "p99_us": 0.99, "p999_us": 0.999}
    return {name: 1e6 * times[math.ceil(share * len(times)) - 1] for name, share in shares.items()}


def clients(
    raft: Any,
    *,
    size: int,
    seconds: float,
    warm_up: float,
    clients: int,
    operation: str = "apply",
    busy: bool = False,
    switch_interval: float | None = None,
) -> Metrics:
    """Run threads that each wait for one operation at a time. With one client, this measures latency.

    Args:
        busy: Whether another thread runs CPU-bound Python code during the workload.
        switch_interval: The value for ``sys.setswitchinterval`` during the workload.
    """
    stats = ClientStats(clients)
    calls = [globals()["operation"](raft, operation, number, size) for number in range(clients)]

    gates = [threading.Event() for _ in range(0, clients, _RELEASE_BATCH)]

    def client(number: int) -> None:
        call, times, clock = calls[number], stats.times[number], time.perf_counter
        gates[number // _RELEASE_BATCH].wait()
        try:
            while not stats.is_stopped:
                start = clock()
                call().result(TIMEOUT)
                stats.counts[number] += 1
                if stats.is_counting:
                    times.append(clock() - start)
        except BaseException as error:
            stats.failures.append(error)

    before = threading.stack_size(_STACK_BYTES)
    threads = [threading.Thread(target=client, args=(number,)) for number in range(clients)]
    with busy_thread() if busy else contextlib.nullcontext(), thread_switch_interval(switch_interval):
        # Start all threads before releasing any: next to busy threads, each start takes 10 ms.
        for thread in threads:
            thread.start()
        threading.stack_size(before)
        # Releasing all clients at once would starve the leader's threads for a second, and it would step
        # down.
        for gate in gates:
            gate.set()
            time.sleep(_RELEASE_INTERVAL)
        time.sleep(warm_up)
        stats.start_measuring()
        time.sleep(seconds)
        stats.stop()
        for thread in threads:
            thread.join()
    return stats.metrics()


def tasks(raft: Any, *, size: int, seconds: float, warm_up: float, clients: int) -> Metrics:
    """Run asyncio tasks on one event loop, each awaiting one command at a time."""
    stats = ClientStats(clients)

    async def client(number: int) -> None:
        call, times, clock = operation(raft, "apply", number, size), stats.times[number], time.perf_counter
        try:
            while not stats.is_stopped:
                start = clock()
                future = call()
                if future.done():  # Awaiting it need not yield, and the task that ends the run would starve.
                    await asyncio.sleep(0)
                await awaitable(future)
                stats.counts[number] += 1
                if stats.is_counting:
                    times.append(clock() - start)
        except BaseException as error:
            stats.failures.append(error)

    async def run_clients() -> None:
        running = [asyncio.create_task(client(number)) for number in range(clients)]
        await asyncio.sleep(warm_up)
        stats.start_measuring()
        await asyncio.sleep(seconds)
        stats.stop()
        await asyncio.gather(*running)

    asyncio.run(run_clients())
    return stats.metrics()


def awaitable(future: Any) -> Any:
    """Return ``future`` if it is awaitable, or else an asyncio wrapper for it."""
    return future if hasattr(future, "__await__") else asyncio.wrap_future(future)


def outstanding(raft: Any, *, size: int, seconds: float, warm_up: float, window: int) -> Metrics:
    """Run one producer that keeps ``window`` commands in flight and always waits for the oldest.

    The measured period starts and ends with no commands in flight.
    """
    make = commands(0, size)
    warm, _ = _produce(raft.apply, make, window, warm_up)
    counted, elapsed = _produce(raft.apply, make, window, seconds)
    return {"submitted": warm + counted, "per_second": counted / elapsed}


def _produce(
    apply: Callable[[bytes], Any], make: Callable[[], bytes], window: int, seconds: float
) -> tuple[int, float]:
    waiting: deque[Any] = deque()
    submitted = 0
    start = time.perf_counter()
    while submitted % 64 or time.perf_counter() - start < seconds:
        if len(waiting) >= window:
            waiting.popleft().result(TIMEOUT)
        waiting.append(apply(make()))
        submitted += 1
    for future in waiting:
        future.result(TIMEOUT)
    return submitted, time.perf_counter() - start


def arrivals(raft: Any, *, size: int, seconds: float, warm_up: float, rate: float) -> Metrics:
    """Submit ``rate`` commands per second at random times, whether or not earlier commands have finished.

    Each latency starts when the command was due, so a stall counts for every command that it delays.
    """
    duration = warm_up + seconds
    offsets = sorted(random.uniform(0, duration) for _ in range(math.ceil(rate * duration)))
    make = commands(0, size)
    times: list[float] = []
    errors: list[BaseException | None] = []
    finished = threading.Event()
    start = time.perf_counter()

    def record(offset: float, future: Any) -> None:
        if offset >= warm_up:
            times.append(time.perf_counter() - start - offset)
        errors.append(future.exception())
        if len(errors) == len(offsets):
            finished.set()

    for offset in offsets:
        if (early := start + offset - time.perf_counter()) > 0:
            time.sleep(early)
        raft.apply(make()).add_done_callback(partial(record, offset))
    if not finished.wait(TIMEOUT):
        raise TimeoutError(f"{len(offsets) - len(errors)} commands did not finish within {TIMEOUT:g} s")
    for error in filter(None, errors):
        raise error
    elapsed = time.perf_counter() - start
    return {"submitted": len(offsets), "per_second": len(offsets) / elapsed, **percentiles(times)}


def fill(raft: Any, *, size: int, count: int, window: int) -> Metrics:
    """Submit exactly ``count`` commands, for measurements that depend on the log length."""
    make, apply = commands(0, size), raft.apply
    waiting: deque[Any] = deque()
    start = time.perf_counter()
    for _ in range(count):
        if len(waiting) >= window:
            waiting.popleft().result(TIMEOUT)
        waiting.append(apply(make()))
    for future in waiting:
        future.result(TIMEOUT)
    return {"submitted": count, "per_second": count / (time.perf_counter() - start)}


@contextlib.contextmanager
def busy_thread() -> Iterator[None]:
    """Run a CPU-bound Python thread during the block, as an application that embeds pyraft might."""
    stop = threading.Event()

    def burn() -> None:
        number = 0
        while not stop.is_set():
            for _ in range(1000):
                number = (number * 31 + 7) % 1_000_003

    thread = threading.Thread(target=burn)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextlib.contextmanager
def thread_switch_interval(interval: float | None) -> Iterator[None]:
    """Set the interpreter's thread switch interval during the block."""
    before = sys.getswitchinterval()
    if interval is not None:
        sys.setswitchinterval(interval)
    try:
        yield
    finally:
        sys.setswitchinterval(before)


WORKLOADS: dict[str, Callable[..., Metrics]] = {
    "clients": clients,
    "tasks": tasks,
    "outstanding": outstanding,
    "arrivals": arrivals,
    "fill": fill,
}
