"""Distributed work queues that grant each item to one consumer at a time."""

from __future__ import annotations

from functools import partial
from types import TracebackType
from typing import Any, overload

from ...errors import LockLostError
from ...futures import RaftFuture
from ...store import commands
from .grants import GrantRequest, GrantState, GrantTracker, Hold
from .lock import checked_wait


class Job(Hold):
    """A queue item that this client is processing.

    As a context manager, a job is acknowledged when the block succeeds and requeued when it raises. If this
    client's session ends first, the item is delivered to another consumer.

    Attributes:
        item: The bytes that were passed to ``Queue.put``.
        attempt: The number of deliveries of this item, including this one.
    """

    def __init__(self, loans: GrantTracker, shelf: str, lent: GrantState, client: object) -> None:
        super().__init__(loans, shelf, lent, client)
        self.item = lent.item
        self.attempt = lent.attempt

    def done(self) -> RaftFuture[None]:
        """Acknowledge the job, which removes the item from the queue.

        Raises:
            LockLostError: Through the future, if the job was lost first and may be delivered again.
        """

        def check(was_held: bool) -> None:
            if not was_held:
                raise LockLostError(
                    f"an item of queue {self._name!r:.200} was acknowledged too late; another consumer may "
                    "process it again"
                )

        return self._end(commands.ack(self._name, self._ticket), check)

    def requeue(self) -> RaftFuture[None]:
        """Return the item to the queue, so that it is delivered again.

        After its first delivery, the item returns to its original position immediately. After each later one,
        it returns to the end of the queue after a delay that doubles from 0.5 up to 30 seconds. The delay
        requires cluster version 2.
        """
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
        if not self._was_released:
            (self.done() if error is None else self.requeue()).result()

    async def __aenter__(self) -> Job:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not self._was_released:
            await (self.done() if error is None else self.requeue())


class Queue:
    """A FIFO work queue with at-least-once delivery.

    Each item is granted to one consumer at a time, and stays in the queue until a consumer acknowledges it.
    """

    def __init__(
        self, client: object, loans: GrantTracker, name: str, call_timeout: float | None = None
    ) -> None:
        """Create a queue handle. Use ``Client.queue`` instead of calling this directly.

        ``loans`` is the tracker of the client's grants. ``call_timeout`` replaces the client's timeout.
        """
        self._make_job = partial(Job, client=client)
        self._command = commands.acquire(name)
        self._first_tracker = loans
        self._name = name
        self._call_timeout = call_timeout

    @property
    def _tracker(self) -> GrantTracker:
        return self._first_tracker.for_this_process()

    def put(self, item: bytes) -> RaftFuture[int]:
        """Append ``item`` to the queue, and return a future of a number that increases with each item."""
        future = self._tracker.context.new_future("put")
        deadline = self._tracker.context.deadline(self._call_timeout)
        self._tracker.context.send(commands.enqueue(self._name, item), future.finish, deadline=deadline)
        return future

    @overload
    def take(self, timeout: None = None) -> RaftFuture[Job]: ...

    @overload
    def take(self, timeout: float | None) -> RaftFuture[Job | None]: ...

    def take(self, timeout: float | None = None) -> RaftFuture[Any]:
        """Request the first available item, and return a future of its ``Job``.

        Dropping the future withdraws the request.

        Args:
            timeout: Seconds to wait, after which the result is None. By default the wait is unlimited.
        """
        timeout = checked_wait(timeout)
        future = self._tracker.new_future(f"take from queue {self._name!r:.200}")
        request = GrantRequest(self._tracker, self._name, self._make_job, future, None)
        self._tracker.acquire(future, request, self._command, timeout, self._call_timeout)
        return future
