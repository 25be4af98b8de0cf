"""Storage for the Raft log and the hard state (the current term and vote).

Use ``LMDBStore`` in production and ``InmemStore`` in tests. ``LogCache`` can wrap either. The ``lmdb``
package is imported only when ``LMDBStore`` is first accessed.
"""

from .base import LogStore, StableStore
from .cache import LogCache
from .inmem import InmemStore
lazy from .lmdb_store import LMDBStore

__all__ = ["InmemStore", "LMDBStore", "LogCache", "LogStore", "StableStore"]
