"""Snapshot stores.

Use ``FileSnapshotStore`` in production, ``InmemSnapshotStore`` in tests, and ``DiscardSnapshotStore`` for
servers that need no snapshots. ``FileSnapshotStore`` is imported on first access.
"""

from typing import TYPE_CHECKING

from ..runtime.lazy import load_module
from .base import SnapshotMeta, SnapshotSink, SnapshotStore
from .discard import DiscardSnapshotStore
from .inmem import InmemSnapshotStore

if TYPE_CHECKING:
    from .file_store import FileSnapshotStore

__all__ = [
    "DiscardSnapshotStore",
    "FileSnapshotStore",
    "InmemSnapshotStore",
    "SnapshotMeta",
    "SnapshotSink",
    "SnapshotStore",
]

if not TYPE_CHECKING:  # Hidden from type checkers, which would otherwise accept any attribute name.

    def __getattr__(name: str) -> object:
        if name == "FileSnapshotStore":
            return load_module(".file_store", __name__).FileSnapshotStore
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
