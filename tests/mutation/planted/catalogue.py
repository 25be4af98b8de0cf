"""All mutants that specific test files must catch, collected from one module per subject.

The simulator replaces the disk, the clock and the threads, so it cannot catch bugs in code such as the LMDB
log store or the wake-ups of real threads. Each suite therefore names the tests that must catch its mutants.

To add a mutant, append it to the suite of its subject. Write the file, the original text and the replacement
as plain string literals. The original text must occur exactly once in the file. ``test_catalogue.py`` fails
when a change to the library leaves a mutant stale.
"""

from . import (
    admissions,
    batching,
    client,
    dissertation,
    early_failures,
    forwarding,
    log_store,
    network,
    on_disk,
    quorum,
    reads,
    recovery,
    restarts,
    sessions,
    snapshots,
    stale_state,
    state_machines,
    stops,
    verdicts,
    wakeups,
)
from .suite import Suite

SUITES: tuple[Suite, ...] = (
    *log_store.SUITES,
    *wakeups.SUITES,
    *batching.SUITES,
    *forwarding.SUITES,
    *recovery.SUITES,
    *dissertation.SUITES,
    *network.SUITES,
    *snapshots.SUITES,
    *state_machines.SUITES,
    *sessions.SUITES,
    *client.SUITES,
    *reads.SUITES,
    *quorum.SUITES,
    *on_disk.SUITES,
    *restarts.SUITES,
    *stale_state.SUITES,
    *admissions.SUITES,
    *verdicts.SUITES,
    *stops.SUITES,
    *early_failures.SUITES,
)
