"""Storage for the Raft log and the hard state (the current term and vote).

Use ``LMDBStore`` in production and ``InmemStore`` in tests. ``LogCache`` can wrap either. The ``lmdb``
package is imported only when ``LMDBStore`` is first accessed.
"""

from typing import TYPE_CHECKING

from ..runtime.lazy import load_module
from .base import LogStore, StableStore
from .cache import LogCache
from .inmem import InmemStore

if TYPE_CHECKING:
    from .lmdb_store import LMDBStore

__all__ = ["InmemStore", "LMDBStore", "LogCache", "LogStore", "StableStore"]

if not TYPE_CHECKING:  # Hidden from type checkers, which would otherwise accept any attribute name.

    def __getattr__(name: str) -> object:
        if name == "LMDBStore":
            return load_module(".lmdb_store", __name__).LMDBStore
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
