"""The thread that completes futures and notifies observers on behalf of the main thread.

The main thread must never run user code, such as a future's callbacks. Callbacks run on this thread, except
those of apply, barrier and read futures, which run on the FSM thread.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from ...futures import RaftFuture
from ...observers import Observation, Observer
from ...runtime.logs import GuardedLogger
from ...runtime.threads import Inbox, Runtime

_log = GuardedLogger(__name__)


class _Resolved(NamedTuple):
    future: RaftFuture[Any]
    value: Any


class _Failed(NamedTuple):
    futures: list[RaftFuture[Any]]
    make_error: Callable[[], BaseException]


class _Observed(NamedTuple):
    observation: Observation


class _Stop:
    pass


class Notifier:
    """The work queue of the ``pyraft-<id>-notify`` thread. Enqueuing work never blocks."""

    def __init__(self, runtime: Runtime, server_id: str) -> None:
        self._inbox: Inbox = runtime.inbox(f"{server_id}-notify")
        self._abandoned = False
        self._runtime = runtime
        self._observers: tuple[Observer, ...] = ()  # Replaced under the lock and never mutated.
        self._lock = runtime.lock()
        self._current: Any = None  # The event in progress, so that abandon() can complete it.

    def resolve(self, future: RaftFuture[Any], value: Any = None) -> None:
        """Resolve ``future`` with ``value`` on the notify thread."""
        self._inbox.put(_Resolved(future, value))

    def resolve_now(self, future: RaftFuture[Any], value: Any = None) -> None:
        """Resolve ``future`` on this thread, but leave its callbacks to the notify thread."""
        if future.try_finish_quietly(value, None) and future.has_callbacks:
            late: RaftFuture[None] = RaftFuture(self._runtime)  # It only carries the callbacks.
            late.add_done_callback(lambda _: future.run_callbacks())
            self.resolve(late)

    def fail(self, futures: Iterable[RaftFuture[Any]], make_error: Callable[[], BaseException]) -> None:
        """Fail each future with its own exception instance, so that threads never share a traceback."""
        waiting = list(futures)
        if waiting:
            self._inbox.put(_Failed(waiting, make_error))

    def fail_one(self, future: RaftFuture[Any], error: BaseException) -> None:
        """Fail ``future`` with ``error``, which must not be used for any other future."""
        self._inbox.put(_Failed([future], lambda: error))

    def observe(self, observation: Observation) -> None:
        if self._observers:
            self._inbox.put(_Observed(observation))

    def register(self, observer: Observer) -> None:
        with self._lock:
            observer.begin(self, self._runtime)
            if observer not in self._observers:
                self._observers = (*self._observers, observer)

    def deregister(self, observer: Observer) -> None:
        """Stop delivering observations to ``observer``. Does nothing if it is not registered."""
        with self._lock:
            self._observers = tuple(
                registered for registered in self._observers if registered is not observer
            )
            observer.end(self)

    def deregister_all(self) -> None:
        for observer in self._observers:
            self.deregister(observer)

    def stop(self) -> None:
        """Signal the thread to exit after it finishes the work already queued."""
        self._inbox.put(_Stop())

    def run(self) -> None:
        """Process events until stopped. After that, futures are completed on the thread that submits them."""
        try:
            while not self._abandoned:  # abandon() drains the inbox, including the stop event.
                event = self._inbox.take()
                if isinstance(event, _Stop):
                    return
                if isinstance(event, _Observed):
                    self._deliver(event.observation)
                    continue
                self._current = event
                _finish(event)
                self._current = None
                del event  # An idle thread must not keep a future and its result alive.
        finally:
            self._inbox.close(_finish)

    def _deliver(self, observation: Observation) -> None:
        for observer in self._observers:
            try:
                observer.offer(observation)
            except BaseException:  # Includes SystemExit: a filter must not terminate this thread.
                _log.exception("an observer's filter raised an exception; other observers are not affected")

    def abandon(self) -> None:
        """Complete the pending futures on behalf of a notify thread that is stuck in a callback.

        This method runs callbacks and can get stuck too, so call it on a thread that may block indefinitely.
        """
        self._abandoned = True
        events: list[Any] = [self._current]
        self._inbox.close(events.append)
        # Wake all waiters before running any callback, because a callback may never return.
        finished = []
        handled = 0
        while handled < len(events):  # Events submitted in the meantime are appended to this list.
            finished += _finish_quietly(events[handled])
            handled += 1
        self._inbox.close(_finish)
        for event in events[handled:]:
            finished += _finish_quietly(event)
            handled += 1
        for future in finished:
            future.run_callbacks()
        # Another thread may have looked up the first close() handler before it was replaced, and appended an event.
        for event in events[handled:]:
            _finish(event)


def _finish(event: Any) -> None:
    if isinstance(event, _Resolved):
        event.future.try_set_result(event.value)
    elif isinstance(event, _Failed):
        for future in event.futures:
            future.try_set_exception(event.make_error())


def _finish_quietly(event: Any) -> list[RaftFuture[Any]]:
    """Complete the event's futures without running callbacks, and return those that this call completed."""
    if isinstance(event, _Resolved):
        return [event.future] if event.future.try_finish_quietly(event.value, None) else []
    if isinstance(event, _Failed):
        return [f for f in event.futures if f.try_finish_quietly(None, event.make_error())]
    return []
