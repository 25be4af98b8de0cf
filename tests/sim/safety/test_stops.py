"""A member stops cleanly at each step of an operation. Once it is reopened, every acknowledged write is there.

A stop stores a snapshot or a hash of the state, but during these operations the state may match no position in the
log. Most cases have two voters, so that no majority can go on without the member, and overwrite what it has stored.
"""

import os
from contextlib import closing, suppress
from functools import partial
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from pyraft import CantBootstrapError, Configuration, OutcomeUnknownError, RaftError
from pyraft.snapshots import SnapshotMeta
from pyraft.store import encode_migration
from tests.support.disasters import PATIENCE
from tests.support.stop_scripts import GRACE, KINDS, MIGRATED, StopScript

MOMENT = 0.05  # virtual seconds, within which a stop reaches every thread
IN_MEMORY = (
    "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
)  # SQLite's syncs would take most of the time.


def prepare(script, voters=2):
    """Return a leader and a follower with writes in a snapshot and after it, and a backup with its writes."""
    script.bootstrap(voters)
    script.write(2)
    leader, backup = script.leader(), BytesIO()
    leader.raft.backup(backup).result(PATIENCE)
    saved = [*script.names]
    script.write()
    follower = next(machine for machine in script.members if machine is not leader)
    assert script.read(follower) == script.names
    return leader, follower, backup.getvalue(), saved


def has_applied(machine, future):
    return future.done() and (future.exception() or machine.raft.applied_index >= future.index)


def restore(script, arrange, stops_leader):
    leader, follower, backup, saved = prepare(script)
    arrange(machine := leader if stops_leader else follower)
    future = leader.raft.restore(BytesIO(backup))
    script.reopen_after(machine, partial(has_applied, follower, future))

    error = future.exception(PATIENCE)
    is_unknown = isinstance(error, OutcomeUnknownError) or getattr(error, "outcome_unknown", False)
    if error is None or (is_unknown and script.read(script.leader()) == saved):
        script.names = saved


def rejected_restore(script, arrange):
    leader, *_ = prepare(script)
    arrange(leader)
    data = b'"partial"\nunreadable\n'
    future = leader.raft.restore(SnapshotMeta("outside", 0, 1, Configuration(), 0, len(data)), BytesIO(data))
    script.reopen_after(leader, future.done)

    assert isinstance(future.exception(PATIENCE), RaftError)


def installation(script, arrange, stops_leader):
    """A follower returns after the other two voters have compacted the entries that it missed."""
    leader, late, *_ = prepare(script, 3)
    script.crash(late)
    script.write(4)
    for machine in script.members:
        if machine is not late:
            script.read(machine)
            index = machine.raft.snapshot().result(PATIENCE).index
    script.scheduler.sleep(0.5)  # The entries that are on their way are lost.
    script.start(late)
    arrange(machine := leader if stops_leader else late)
    script.reopen_after(machine, lambda: late.raft.applied_index >= index)


def founding(script, arrange, stops_founder):
    *_, backup, script.names = prepare(script)
    script.replace_machines()
    founder, other = script.members
    arrange(machine := founder if stops_founder else other)
    future = founder.raft.found(BytesIO(backup))
    script.reopen_after(machine, lambda: future.done() and other.raft.applied_index > 2**50)

    if future.exception(PATIENCE) is not None:  # The operator repeats the command.
        with suppress(CantBootstrapError):
            founder.raft.found(BytesIO(backup)).result(PATIENCE)


def migration(script, arrange, stops_leader):
    leader, follower, *_ = prepare(script)
    arrange(machine := leader if stops_leader else follower)
    future = leader.raft.apply(command := encode_migration(script.kind.cls), PATIENCE, forward=True)
    script.reopen_after(machine, partial(has_applied, follower, future))

    if future.exception(2 * PATIENCE) is not None:  # The operator repeats the command.
        script.submit(command)
    script.names.append(MIGRATED)


OPERATIONS = {
    "restore, on the leader": (partial(restore, stops_leader=True), "after restore"),
    "restore, on a follower": (partial(restore, stops_leader=False), "after restore"),
    "rejected restore": (rejected_restore, "before restore"),
    "installation, on the leader": (partial(installation, stops_leader=True), "snapshot"),
    "installation, on the receiver": (partial(installation, stops_leader=False), "after restore"),
    "founding, on the founder": (partial(founding, stops_founder=True), "after restore"),
    "founding, on another voter": (partial(founding, stops_founder=False), "after restore"),
    "migration, on the leader": (partial(migration, stops_leader=True), "halfway through migrate"),
    "migration, on a follower": (partial(migration, stops_leader=False), "halfway through migrate"),
}
"""Each story, and the end of the name of a step that it must reach."""
VARIANTS = "batching", "batching in sessions", "versioned in sessions", "on disk in sessions"
"""The kinds that stop in the same way as another kind."""
CASES = [
    pytest.param(operation, kind, marks=pytest.mark.nightly if kind in VARIANTS else ())
    for operation in OPERATIONS
    for kind in KINDS
    if hasattr(KINDS[kind].cls, "migrate") or not operation.startswith("migration")
]


def run_case(operation, kind, number, delay):
    """Return the name of the step at which the member has stopped, or None if there are fewer steps."""

    def story(script):
        OPERATIONS[operation][0](script, partial(script.stop_at, number=number, delay=delay))
        script.write()
        for machine in script.members:
            assert script.read(machine) == script.names, f"{machine.id}, after a stop at {script.step}"
            assert machine.raft.status().changed_replay is None

    with TemporaryDirectory(dir=IN_MEMORY) as folder, closing(StopScript(kind, Path(folder))) as script:
        script.run(story)
    return script.step


@pytest.mark.parametrize(("operation", "kind"), CASES)
def test_a_stop_at_each_step_loses_no_acknowledged_write(operation, kind):
    steps = []
    while step := run_case(operation, kind, len(steps) + 1, MOMENT):
        steps.append(step)
        if step.endswith(("restore", "migrate")):  # These may take so long that the stop interrupts them.
            assert run_case(operation, kind, len(steps), 0.6 * GRACE) == step

    assert any(step.endswith(OPERATIONS[operation][1]) for step in steps), steps
