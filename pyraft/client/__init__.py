"""The client of a cluster: writes that count once, reads, watches, locks and queues.

Needs no more than the library itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..store.shelves import Holder
    from .client import Client
    from .hold import Hold
    from .lock import Lock
    from .mapping import Codec, Json, ReplicatedDict
    from .queue import Job, Queue
    from .watch import Watch

__all__ = ["Client", "Codec", "Hold", "Holder", "Job", "Json", "Lock", "Queue", "ReplicatedDict", "Watch"]

_HOMES = {
    "Client": ".client",
    "Codec": ".mapping",
    "Hold": ".hold",
    "Holder": "..store.shelves",
    "Job": ".queue",
    "Json": ".mapping",
    "Lock": ".lock",
    "Queue": ".queue",
    "ReplicatedDict": ".mapping",
    "Watch": ".watch",
}

if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> object:
        # Import late: the CLI needs only the HTTP layer, and the rest would triple its start-up time.
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        return getattr(import_module(_HOMES[name], __name__), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
