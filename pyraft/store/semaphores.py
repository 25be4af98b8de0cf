"""The public values that describe locks and queues.

An application's pickles name this module, so they must stay here.
"""

from typing import NamedTuple


class Requester(NamedTuple):
    """The owner of a ticket, either waiting or holding a grant."""

    session: int
    note: bytes


class Grant(NamedTuple):
    """A lock permit or a queue item that a session holds.

    Attributes:
        shelf: The name of the lock or queue.
        item: The content of the queue item. It is empty for a lock.
        attempt: How many times the item has been granted, including this grant.
    """

    shelf: str
    ticket: int
    """The log index of the command that requested the grant."""
    token: int
    """The fencing token, which is the log index of the command that made the grant.

    It is higher than the token of any earlier holder.
    """
    item: bytes
    attempt: int


class Holder(NamedTuple):
    """A holder of a lock: the note that it supplied, and its fencing token."""

    note: bytes
    token: int


class SemaphoreInfo(NamedTuple):
    """A summary of a lock or queue, for display.

    ``holders`` and ``line`` may be truncated, but the counts are exact.

    Attributes:
        shelf: The name of the lock or queue.
        lent: The number of permits or queue items that are currently granted.
        waiting: The number of waiting requests.
        holders: The session and note of each holder.
        line: The wait queue: the session and note of each waiting request, oldest first.
    """

    shelf: str
    slots: int
    """The maximum number of concurrent holders of the lock, or 0 for a queue."""
    free: int
    """The number of available permits or queue items, including items that are backing off."""
    lent: int
    waiting: int
    holders: list[Requester]
    line: list[Requester]


class QueueSize(NamedTuple):
    """The number of items in a queue, by state.

    Attributes:
        ready: The items that a consumer can take now.
        delayed: The items that wait for the end of their delay, or of their backoff after a failure.
        in_progress: The items that consumers hold.
        dead: The dead letters, which have used up their attempts.
    """

    ready: int = 0
    delayed: int = 0
    in_progress: int = 0
    dead: int = 0


class DeadLetter(NamedTuple):
    """A queue item that has used up its attempts.

    Attributes:
        id: The number that identifies the dead letter within its queue.
        item: The bytes that were put into the queue.
        attempts: The number of deliveries, all of which failed.
        error: The error of the last attempt.
    """

    id: int
    item: bytes
    attempts: int
    error: str
