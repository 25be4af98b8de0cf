"""Snapshot stores.

Use ``FileSnapshotStore`` in production, ``InmemSnapshotStore`` in tests, and ``DiscardSnapshotStore`` for
servers that need no snapshots. ``FileSnapshotStore`` is imported on first access.
"""

from .base import SnapshotMeta, SnapshotSink, SnapshotStore
from .discard import DiscardSnapshotStore
from .inmem import InmemSnapshotStore
lazy from .file_store import FileSnapshotStore

__all__ = [
    "DiscardSnapshotStore",
    "FileSnapshotStore",
    "InmemSnapshotStore",
    "SnapshotMeta",
    "SnapshotSink",
    "SnapshotStore",
]
