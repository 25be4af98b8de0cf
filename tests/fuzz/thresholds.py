"""Low values for the module constants that a short run would never reach.

Any value of these constants is correct. One that changes a result or a format does not belong here.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType

from pyraft._util import checksums
from pyraft.client.recipes import listing
from pyraft.core.apply import disk_fsm, persist
from pyraft.core.apply.record import outcomes, replay
from pyraft.core.forwarding import backlog
from pyraft.core.leader import batch_delay
from pyraft.core.replication import flow_control, replicator
from pyraft.core.roles import install_snapshot
from pyraft.core.rules import log_checksum as checksum_rules
from pyraft.core.snapshot import disk_startup, full_snapshots, peer_streams, retention
from pyraft.core.state import log_checksum, log_sizes, node_log, node_state
from pyraft.server.gateway import forwarding, key_ages, session_expiry
from pyraft.server.http import listings, session_routes, watch
from pyraft.store import changes
from pyraft.store._duties import queue_backoff
from pyraft.store._keys import locks_and_queues as semaphores
from pyraft.store._keys import table
from pyraft.store._sessions import side_store

LOW_THRESHOLDS: dict[str, dict[ModuleType, dict[str, int]]] = {
    "checksums": {
        checksum_rules: {"MAX_CRC_BYTES": 32},
        checksums: {"MAX_CRC_BYTES": 32},
        outcomes: {"MAX_CRC_BYTES": 32},
        log_checksum: {
            "CACHE_INTERVAL_ENTRIES": 4,
            "_DENSE_INTERVAL_ENTRIES": 2,
            "_MIN_POINTS_TO_THIN": 3,
            "_READ_BYTES": 1,
        },
        node_log: {"CACHE_INTERVAL_ENTRIES": 4, "CHECKSUM_SAVE_INTERVAL": 4, "_READ_BYTES": 1},
        node_state: {"CHECKSUM_SAVE_INTERVAL": 4},
    },
    "log sizes": {
        log_sizes: {"_SAMPLE_BYTES": 300, "_LARGE_BYTES": 50, "_READ_BYTES": 100},
        node_log: {"_SMALL_CHUNK_BYTES": 200},
        replay: {"_SEGMENT_BYTES": 150},
    },
    "batches": {
        flow_control: {"LARGE_BATCH_ENTRIES": 2, "LARGE_BATCH_BYTES": 150},
        replicator: {"LARGE_BATCH_BYTES": 150},
        batch_delay: {"LARGE_BATCH_ENTRIES": 2, "LARGE_BATCH_BYTES": 150},
        backlog: {"_UNMEASURED_ENTRIES": 2},
    },
    "catch-up": {
        flow_control: {
            "MAX_READ_ENTRIES": 3,
            "_QUIET_READ_ENTRIES": 5,
            "_BUSY_READ_ENTRIES": 2,
        },
        retention: {"MIN_BYTES": 1},
        peer_streams: {"MIN_BYTES": 1},
    },
    "snapshots": {
        install_snapshot: {"_CHUNK_BYTES": 16},
        persist: {"_CHUNK_BYTES": 16},
        disk_fsm: {"_CHUNK_BYTES": 16},
        disk_startup: {"_READ_BYTES": 1},
        full_snapshots: {"_CHECK_INTERVAL_BYTES": 16},
    },
    "store": {
        table: {"_CHUNK_KEYS": 4, "_SORT_ITEMS": 2},
        changes: {"_MAX_CHANGES_PER_READ": 1, "_MAX_PACKED_BYTES": 4},
        semaphores: {"_MAX_OUTDATED": 2},
        side_store: {"_MIN_JOURNAL_BYTES": 1},
    },
    "gateway": {
        forwarding: {"_MAX_BATCH_BYTES": 100},
        key_ages: {"_MAX_MARKS_PER_RESPONSE": 2},
        queue_backoff: {"_MAX_PER_TICK": 1},
        session_expiry: {"_MAX_EXPIRING_KEYS": 1},
        watch: {"_EVENT_BYTES": 100, "_MAX_CACHED_EVENTS": 2},
        session_routes: {"_EVENT_BYTES": 100},
        listing: {"_PAGE_ROWS": 2},
        listings: {"_CHUNK_BYTES": 100},
    },
}
"""The values by group, module and name. Saved scenarios name only groups, so they outlive a renamed constant."""


@contextmanager
def lowered(groups: Iterable[str]) -> Iterator[None]:
    """Lower the constants of ``groups`` in the entire process, and restore them afterward."""
    changes = [change for group in groups for change in LOW_THRESHOLDS[group].items()]
    with ExitStack() as stack:
        for module, values in changes:
            for name, value in values.items():
                stack.callback(setattr, module, name, getattr(module, name))
                setattr(module, name, value)
        yield
