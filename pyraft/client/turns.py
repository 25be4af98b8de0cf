"""Run one client's calls of ``Client.update`` for the same key one after another.

An update is a read and a compare-and-set, so n concurrent updates would conflict about n * n / 2 times.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ..errors import NotAppliedError
lazy from ..runtime import Runtime
lazy from .futures import ClientFuture, SerialWorker, Timer, Timers

_MAX_WAITING = 100_000


class _Waiter(NamedTuple):
    start: Callable[[], None]
    timer: Timer


class Turns:
    """The updates that wait for an earlier update of their key. Thread-safe.

    A waiter is removed either to start it or to time it out, so an update never starts after a reported timeout.
    """

    def __init__(self, runtime: Runtime, timers: Timers, worker: SerialWorker) -> None:
        self._timers, self._worker = timers, worker
        self._lock = runtime.lock()
        # A key is present while one of its updates is running.
        self._waiting: dict[str, OrderedDict[ClientFuture[Any], _Waiter]] = {}

    def take(self, key: str, future: ClientFuture[Any], start: Callable[[], None], deadline: float) -> None:
        """Call ``start`` once the earlier updates of ``key`` have ended, or fail ``future`` at ``deadline``.

        The turn lasts until ``future`` is done.

        Raises:
            NotAppliedError: Too many updates of ``key`` are waiting, or ``start`` has raised it at once.
        """
        with self._lock:
            if (waiters := self._waiting.get(key)) is not None:
                if len(waiters) >= _MAX_WAITING:
                    raise NotAppliedError(
                        f"update rejected: this client already has {_MAX_WAITING} pending updates of "
                        f"{key!r:.200}. Wait for some of them to complete"
                    )
                waiters[future] = _Waiter(
                    start, self._timers.call_at(deadline, partial(self._expire, key, future))
                )
                return
            self._waiting[key] = OrderedDict()
        try:
            start()
        except BaseException:
            self._on_done(key)
            raise
        future.add_waker(partial(self._on_done, key))

    def _on_done(self, key: str) -> None:
        with self._lock:
            if not self._waiting[key]:  # The usual case needs no other thread.
                del self._waiting[key]
                return
        self._worker.submit(partial(self._start_next, key))

    def _start_next(self, key: str) -> None:
        # This is a loop because every start fails at once in a closed client, and recursion would exhaust the stack.
        while True:
            with self._lock:
                if not self._waiting[key]:
                    del self._waiting[key]
                    return
                future, waiter = self._waiting[key].popitem(last=False)
            waiter.timer.cancel()
            future.run_step(waiter.start)
            if not future.done():
                future.add_waker(partial(self._on_done, key))
                return

    def _expire(self, key: str, future: ClientFuture[Any]) -> None:
        with self._lock:
            if future not in self._waiting.get(key, ()):
                return
            del self._waiting[key][future]
        future.finish(
            None,
            NotAppliedError(
                f"failed to update {key!r:.200}: this client's earlier updates of that key have not ended in "
                "time. Check the cluster, or raise the timeout"
            ),
        )
