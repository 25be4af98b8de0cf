"""The cluster client: exactly-once writes, reads, watches, locks and queues.

The client needs none of pyraft's optional dependencies.
"""

from typing import TYPE_CHECKING

from ..runtime.lazy import load_module

if TYPE_CHECKING:
    from ..store.semaphores import DeadLetter, Holder, QueueSize
    from .client import Client
    from .recipes.grants import Hold
    from .recipes.lock import BlockingLock, Lock
    from .recipes.mapping import Codec, Json, ReplicatedDict
    from .recipes.queue import Job, Queue
    from .recipes.watch import Watch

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

_EXPORT_MODULES = {
    "BlockingLock": ".recipes.lock",
    "Client": ".client",
    "Codec": ".recipes.mapping",
    "DeadLetter": "..store.semaphores",
    "Hold": ".recipes.grants",
    "Holder": "..store.semaphores",
    "Job": ".recipes.queue",
    "Json": ".recipes.mapping",
    "Lock": ".recipes.lock",
    "Queue": ".recipes.queue",
    "QueueSize": "..store.semaphores",
    "ReplicatedDict": ".recipes.mapping",
    "Watch": ".recipes.watch",
}

if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> object:
        # Import late: the CLI needs only the HTTP layer, and the rest would triple its start-up time.
        if name not in _EXPORT_MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(load_module(_EXPORT_MODULES[name], __name__), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
