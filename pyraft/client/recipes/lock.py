"""Locks, semaphores and elections."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any

from ...errors import (
    ConfigError,
    LockLostError,
    LockTimeoutError,
    NotAppliedError,
    OutcomeUnknownError,
    WouldDeadlockError,
)
from ...futures import RaftFuture
from ...runtime import checked_timeout
from ...store import commands
from ...store.semaphores import Holder
from ..reads import checked_max_age
from .grants import Acquiring, Asker, Hold, Loans

if TYPE_CHECKING:
    import asyncio


@dataclass(frozen=True, eq=False, slots=True)
class _Inside:
    """A ``with`` whose body runs."""

    lock: Lock
    hold: Hold
    guard: Guard | None


_entered: ContextVar[tuple[_Inside, ...]] = ContextVar("pyraft-locks", default=())
"""What the ``with`` blocks around the running code have, the innermost last."""


class Lock:
    """At most one has it at a time, or as many as it has slots, in the order of asking.

    Every ``with`` and every ``acquire`` asks anew: also threads of one program that share this exclude each other, and
    whoever has it and asks again waits for himself.
    """

    def __init__(
        self, client: object, loans: Loans, name: str, slots: int, note: bytes, timeout: float | None
    ) -> None:
        """``Client.lock`` makes them."""
        if type(slots) is not int or slots < 1:
            raise ConfigError(f"slots={slots!r:.80} is no number of holders from 1 on")
        self._command = commands.take(name, slots, note)
        self._make = partial(Hold, client=client)
        self._loans = loans
        self._name = name
        self._inside: list[_Inside] = []
        self._timeout = checked_wait(timeout)

    def acquire(self, timeout: float | None = None) -> RaftFuture[Hold]:
        """Stand in line for it.

        Args:
            timeout: seconds until it fails with a LockTimeoutError; None = as the lock was made.
        """
        return self._ask(self._timeout if timeout is None else checked_wait(timeout))

    def holders(self, *, max_age: float = 0.0) -> RaftFuture[list[Holder]]:
        """Who has it, with the notes that they left."""
        promise = self._loans.core.promise("holders")
        finish = promise.follow(lambda found: [Holder(*one) for one in found])
        self._loans.core.read(["holders", self._name], checked_max_age(max_age), finish)
        return promise

    def _ask(self, timeout: float | None) -> Acquiring[Hold]:
        promise = self._loans.new_future(f"the lock {self._name!r:.200}")

        def too_late(error: BaseException | None) -> None:
            why = f"others had it all the {timeout:g} s" if error is None else str(error)
            promise.finish(None, LockTimeoutError(f"we did not get {self._name!r:.200}: {why}"))

        promise.asker = Asker(self._loans, self._name, self._make, promise, too_late)
        self._loans.ask(promise.asker, self._command, timeout)
        return promise

    # ── with ──

    def __enter__(self) -> Hold:
        self._loans.core.check()
        reason = self._loans.core.runtime.must_not_wait()
        if reason is not None:
            raise WouldDeadlockError(
                f"waiting for a lock here could never end, because {reason}: use `async with` in a coroutine"
            )
        promise = self._ask(self._timeout)
        try:
            hold = promise.result()
        except BaseException:  # also a KeyboardInterrupt
            promise.give_up()
            raise
        self._enter(hold, None)
        return hold

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        hold = self._leave().hold
        was_lost, leaving = hold.is_lost, hold.leave()
        if (
            leaving.exception() is None
        ):  # if no server hears it, it goes to others with the end of our session
            was_lost |= leaving.result()
        if was_lost and error is None:
            raise _lost(self._name)

    async def __aenter__(self) -> Hold:
        hold = await self._ask(self._timeout)
        self._enter(hold, Guard(hold))
        return hold

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        import asyncio

        inside = self._leave()
        hold, guard = inside.hold, inside.guard
        was_lost = hold.is_lost
        was_ours = guard is not None and guard.end()
        leaving = hold.leave()
        leaving.add_done_callback(lambda done: done.exception())
        if was_ours and isinstance(error, asyncio.CancelledError):
            raise _lost(self._name) from error
        try:
            was_lost |= await leaving
        except (NotAppliedError, OutcomeUnknownError):
            pass  # as above
        if was_lost and error is None:
            raise _lost(self._name)

    def _enter(self, hold: Hold, guard: Guard | None) -> None:
        inside = _Inside(self, hold, guard)
        self._inside.append(inside)
        _entered.set((*_entered.get(), inside))

    def _leave(self) -> _Inside:
        """What the innermost ``with`` of this lock has; the latest one if it was entered on another thread."""
        entered = _entered.get()
        ours = [one for one in entered if one.lock is self] or self._inside
        if not ours:
            raise RuntimeError(f"the lock {self._name!r:.200} is left, and was not entered")
        inside = ours[-1]
        self._inside.remove(inside)
        _entered.set(tuple(one for one in entered if one is not inside))
        return inside


class Guard:
    """Cancels the coroutine that has a lock once that is lost, as ``asyncio.timeout`` does."""

    def __init__(self, hold: Hold) -> None:
        import asyncio

        task = asyncio.current_task()
        assert task is not None
        self._task: asyncio.Task[Any] = task
        self._loop = asyncio.get_running_loop()
        self._cancelling = task.cancelling()
        self._has_cancelled = False
        self._is_over = False
        hold.when_lost(self._lost)

    def _lost(self) -> None:
        """On any thread."""
        try:
            self._loop.call_soon_threadsafe(self._cancel)
        except RuntimeError:
            pass  # the loop is closed, and with it the coroutine

    def _cancel(self) -> None:
        if not self._is_over and not self._has_cancelled:
            self._has_cancelled = True
            self._task.cancel()

    def end(self) -> bool:
        """The body is over; return whether it was cancelled by us, and by nobody else."""
        self._is_over = True
        return self._has_cancelled and self._task.uncancel() <= self._cancelling


def checked_wait(timeout: float | None) -> float | None:
    """How long somebody wants to wait.

    Raises:
        ConfigError: it is no number of seconds.
    """
    seconds = checked_timeout(timeout)
    if seconds is not None and seconds < 0:
        raise ConfigError(f"timeout={timeout!r:.80} is less than 0: use None to wait for ever")
    return seconds


def _lost(name: str) -> LockLostError:
    return LockLostError(
        f"{name!r:.200} was lost meanwhile, and another one may have had it: look at what was done"
    )
