"""Mutants that mishandle delayed queue items and dead letters.

The names start with "queue-". Only the service workload executes this code.
"""

from ..mutant import Mutant

MUTANTS = [
    Mutant(
        "queue-delay-timed-like-a-backoff",
        "store/_duties/queue_backoff.py",
        "backoff_seconds(item.attempt) if remaining is None else remaining",
        "min(backoff_seconds(item.attempt), remaining or 30.0)",
        "a delay never ends early",
        workload="service",
    ),
    Mutant(
        "queue-crash-uses-no-attempt",
        "store/_keys/locks_and_queues.py",
        "session, index, False, version, SESSION_ENDED)",
        "session, index, False, version, None)",
        "an item that kills its consumers must become a dead letter too",
        workload="service",
    ),
    Mutant(
        "queue-limit-lost-after-delay",
        "store/_keys/locks_and_queues.py",
        "semaphore.item_limits[index] = semaphore.item_limits.pop(position)",
        "del semaphore.item_limits[position]",
        "an item keeps its max_attempts when it gets a new position",
        workload="service",
    ),
    Mutant(
        "queue-deleted-with-dead-letters",
        "store/_keys/locks_and_queues.py",
        "if self.waiters or self.granted or self.dead:",
        "if self.waiters or self.granted:",
        "dead letters stay after the last consumer has left",
        workload="service",
    ),
]
