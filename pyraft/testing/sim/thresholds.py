"""Low values for the module constants that a short run would never reach.

Any value of these constants is correct. One that changes a result or a format does not belong here.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module

LOW_THRESHOLDS: dict[str, dict[str, dict[str, int]]] = {
    "checksums": {
        "core.rules.log_checksum": {"MAX_CRC_BYTES": 32},
        "core.apply.outcomes": {"MAX_CRC_BYTES": 32},
        "core.state.log_checksum": {"CACHE_INTERVAL_ENTRIES": 4, "_MIN_POINTS_TO_THIN": 3, "_READ_BYTES": 1},
        "core.state.node_log": {"CACHE_INTERVAL_ENTRIES": 4, "CHECKSUM_SAVE_INTERVAL": 4, "_READ_BYTES": 1},
        "core.state.node_state": {"CHECKSUM_SAVE_INTERVAL": 4},
    },
    "log sizes": {
        "core.state.log_sizes": {"_SAMPLE_BYTES": 300, "_LARGE_BYTES": 50, "_READ_BYTES": 100},
        "core.state.node_log": {"_SMALL_CHUNK_BYTES": 200},
        "core.apply.replay": {"_SEGMENT_BYTES": 150},
    },
    "batches": {
        "core.replication.flow_control": {"LARGE_BATCH_ENTRIES": 2, "LARGE_BATCH_BYTES": 150},
        "core.replication.replicator": {"LARGE_BATCH_BYTES": 150},
        "core.forwarding.admission": {"_UNMEASURED_ENTRIES": 2},
    },
    "catch-up": {
        "core.replication.flow_control": {
            "MAX_READ_ENTRIES": 3,
            "_QUIET_READ_ENTRIES": 5,
            "_BUSY_READ_ENTRIES": 2,
        },
        "core.snapshot.retention": {"MIN_BYTES": 1},
        "core.snapshot.peer_streams": {"MIN_BYTES": 1},
    },
    "snapshots": {
        "core.install_snapshot": {"_CHUNK_BYTES": 16},
        "core.apply.persist": {"_CHUNK_BYTES": 16},
        "core.apply.disk_fsm": {"_CHUNK_BYTES": 16},
        "core.snapshot.disk_startup": {"_READ_BYTES": 1},
        "core.snapshot.full_snapshots": {"_CHECK_INTERVAL_BYTES": 16},
    },
    "store": {
        "store.table": {"_CHUNK_KEYS": 4, "_SORT_ITEMS": 2},
        "store.changes": {"_MAX_CHANGES_PER_READ": 1, "_MAX_PACKED_BYTES": 4},
        "store.formats.side_store": {"_MIN_JOURNAL_BYTES": 1},
    },
    "gateway": {
        "server.gateway.forwarding": {"_MAX_BATCH_BYTES": 100},
        "server.gateway.key_ages": {"_MAX_MARKS_PER_RESPONSE": 2},
        "server.gateway.queue_backoff": {"_MAX_PER_TICK": 1},
        "server.gateway.session_expiry": {"_MAX_EXPIRING_KEYS": 1},
        "server.http.watch": {"_EVENT_BYTES": 100, "_MAX_CACHED_EVENTS": 2},
        "server.http.session_routes": {"_EVENT_BYTES": 100},
    },
}
"""The values by group, module and name. Saved scenarios name only groups, so they outlive a renamed constant."""


@contextmanager
def lowered(groups: Iterable[str]) -> Iterator[None]:
    """Lower the constants of ``groups`` in the entire process, and restore them afterward."""
    # Import every module first. One that imported a lowered constant would keep that value.
    changes = [
        (import_module(f"pyraft.{module}"), values)
        for group in groups
        for module, values in LOW_THRESHOLDS[group].items()
    ]
    with ExitStack() as stack:
        for module, values in changes:
            for name, value in values.items():
                stack.callback(setattr, module, name, getattr(module, name))
                setattr(module, name, value)
        yield
