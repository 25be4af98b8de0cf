"""Work for whoever comes first, each item for one at a time."""

from __future__ import annotations

from functools import partial
from types import TracebackType
from typing import Any, overload

from ...errors import LockLostError
from ...futures import RaftFuture
from ...store import commands
from .grants import Asker, Hold, Lent, Loans
from .lock import checked_wait


class Job(Hold):
    """An item of a queue.  ``with`` it is done in the end, or back in its place after an exception.

    If this process dies, another one gets it.

    Attributes:
        item: the bytes that were put in.
        attempt: how often it was taken, this time included.
    """

    def __init__(self, loans: Loans, shelf: str, lent: Lent, client: object) -> None:
        super().__init__(loans, shelf, lent, client)
        self.item = lent.item
        self.attempt = lent.attempt

    def done(self) -> RaftFuture[None]:
        """It is done and gone.  Fails with a LockLostError if another one may have it."""

        def check(was_ours: bool) -> None:
            if not was_ours:
                raise LockLostError(
                    f"an item of {self._shelf!r:.200} was done too late: another one may do it once more"
                )

        return self._end(commands.done(self._shelf, self._ticket), check)

    def requeue(self) -> RaftFuture[None]:
        """Let another one do it; it keeps its place."""
        return self.release()

    def give_back(self) -> RaftFuture[None]:
        """Alias of ``requeue``."""
        return self.requeue()

    def __enter__(self) -> Job:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not self._was_given_back:
            (self.done() if error is None else self.requeue()).result()

    async def __aenter__(self) -> Job:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not self._was_given_back:
            await (self.done() if error is None else self.requeue())


class Queue:
    """Items in order.  Each is lent to one worker at a time, until he says that it is done."""

    def __init__(self, client: object, loans: Loans, name: str) -> None:
        """``Client.queue`` makes them."""
        self._make = partial(Job, client=client)
        self._command = commands.take(name)
        self._loans = loans
        self._name = name

    def put(self, item: bytes) -> RaftFuture[int]:
        """Put an item at the end; the result grows with each."""
        promise = self._loans.core.promise("put")
        self._loans.core.send(commands.stock(self._name, item), promise.finish)
        return promise

    @overload
    def take(self, timeout: None = None) -> RaftFuture[Job]: ...

    @overload
    def take(self, timeout: float | None) -> RaftFuture[Job | None]: ...

    def take(self, timeout: float | None = None) -> RaftFuture[Any]:
        """The first item that nobody has; None if there was none in ``timeout`` seconds."""
        timeout = checked_wait(timeout)
        promise = self._loans.new_future(f"an item of {self._name!r:.200}")
        promise.asker = Asker(self._loans, self._name, self._make, promise, partial(promise.finish, None))
        self._loans.ask(promise.asker, self._command, timeout)
        return promise
