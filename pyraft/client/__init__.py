"""The cluster client: exactly-once writes, reads, watches, locks and queues.

The client needs none of pyraft's optional dependencies.
"""

lazy from ..store.semaphores import DeadLetter, Holder, QueueSize
lazy from .client import Client
lazy from .recipes.grants import Hold
lazy from .recipes.lock import BlockingLock, Lock
lazy from .recipes.mapping import Codec, Json, ReplicatedDict
lazy from .recipes.queue import Job, Queue
lazy from .recipes.watch import Watch

__all__ = [
    "BlockingLock",
    "Client",
    "Codec",
    "DeadLetter",
    "Hold",
    "Holder",
    "Job",
    "Json",
    "Lock",
    "Queue",
    "QueueSize",
    "ReplicatedDict",
    "Watch",
]
