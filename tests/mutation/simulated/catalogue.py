"""All mutants that the simulator must catch, collected from one module per subject.

A mutant is a small change to the library's source. Each one breaks a rule of the Raft paper, repeats a defect
of another implementation, or makes a common mistake such as a lost condition or a leaking counter.

To add one, append it to the module of its subject. Write ``file``, ``before`` and ``after`` as plain string
literals, and use absolute imports in ``after``. The text in ``before`` must occur exactly once in the file.
``tests/mutation/test_simulated.py`` fails when a change to the library leaves a mutant stale.

``caught_by.json`` names the seed or the test that catches each mutant. CONTRIBUTING.md says how to update it.
"""

from . import (
    applying,
    commitment,
    elections,
    empty_disks,
    extensions,
    leaders_task,
    leadership,
    lease_timing,
    leases,
    log_storage,
    membership,
    on_disk,
    overtaken_snapshots,
    proposals,
    purges,
    reads,
    releases,
    replication,
    service_restores,
    snapshots,
    waits,
    wakeups,
    worker_leases,
    wrong_state,
)
from .mutant import Mutant
from .service import attempts, decisions, durations, keys, queues, registration, restored

MUTANTS: tuple[Mutant, ...] = (
    *elections.MUTANTS,
    *leadership.MUTANTS,
    *replication.MUTANTS,
    *log_storage.MUTANTS,
    *commitment.MUTANTS,
    *proposals.MUTANTS,
    *applying.MUTANTS,
    *waits.MUTANTS,
    *wakeups.MUTANTS,
    *snapshots.MUTANTS,
    *membership.MUTANTS,
    *reads.MUTANTS,
    *leases.MUTANTS,
    *decisions.MUTANTS,
    *attempts.MUTANTS,
    *durations.MUTANTS,
    *queues.MUTANTS,
    *keys.MUTANTS,
    *service_restores.MUTANTS,
    *registration.MUTANTS,
    *restored.MUTANTS,
    *lease_timing.MUTANTS,
    *empty_disks.MUTANTS,
    *overtaken_snapshots.MUTANTS,
    *extensions.MUTANTS,
    *on_disk.MUTANTS,
    *releases.MUTANTS,
    *leaders_task.MUTANTS,
    *wrong_state.MUTANTS,
    *worker_leases.MUTANTS,
    *purges.MUTANTS,
)
