"""A simulated cluster with any kind of state machine, in which a member stops cleanly at a chosen step.

A step is a moment at which one of the member's threads enters or leaves its state machine or a store. The thread
waits there until the stop has begun, and then continues.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from operator import methodcaller
from typing import NamedTuple

from pyraft import (
    FSM,
    BatchingFSM,
    Config,
    Raft,
    RaftError,
    Replicated,
    Sessions,
    Store,
    VersionedFSM,
    command,
    query,
)
from pyraft._fsm.capabilities import disk_state
from pyraft.core.state.node_state import is_empty
from pyraft.raft import RaftInternals
from pyraft.runtime.limits import Limits
from pyraft.store import SqliteFSM, commands, encode_call
from pyraft.testing.harness.hooks import Hooks
from pyraft.testing.sim.network import SimTransport
from pyraft.testing.sim.stores import SimRecordFile, SimStore
from tests.support.disasters import PATIENCE, Disaster, voters
from tests.support.disk_recorder import DiskRecorder

GRACE = 3.0
"""The ``shutdown_grace``. After half of it, a stop interrupts a restore. With 2 s or less, it records no state."""
MIGRATED = "migrated"
"""The name that a migration adds, so that a repeated or a lost migration shows."""


class Lines(FSM):
    """A state machine whose restore can be interrupted halfway."""

    def __init__(self):
        self.applied = []

    def apply(self, log):
        self.applied.append(log.data.decode())
        return len(self.applied)

    def names(self):
        return [*self.applied]

    def snapshot(self):
        return "".join(f"{json.dumps(name)}\n" for name in self.applied).encode()

    def digest(self):
        return json.dumps(self.applied).encode()

    def restore(self, source):
        self.applied = []
        while line := source.readline():
            self.applied.append(json.loads(line))
            if len(self.applied) == 1:
                reach("halfway through restore")


class Batching(Lines, BatchingFSM):
    def apply_batch(self, logs):
        return [Lines.apply(self, log) for log in logs]


class Versioned(Lines, VersionedFSM):
    pass


class OnDisk(DiskRecorder):
    def names(self):
        return [name.decode() for name in self.applied]


class Keys(Store):
    def names(self):
        return [entry.key for entry in sorted(self.page().entries, key=lambda entry: entry.revision)]


class Guests(Replicated):
    def __init__(self):
        self.guests = []

    @command
    def add(self, name: str) -> None:
        self.guests.append(name)

    @query
    def names(self) -> list:
        return [*self.guests]


class GuestsV2(Guests, version=2, previous=Guests, compatible_with=1):
    def migrate(self, old):
        self.guests = [*old.guests, MIGRATED]
        reach("halfway through migrate")


class Table(SqliteFSM):
    schema = "CREATE TABLE guests (position INTEGER PRIMARY KEY, name TEXT)"

    @command
    def add(self, name: str) -> None:
        self.db.execute("INSERT INTO guests (name) VALUES (?)", [name])

    @query
    def names(self) -> list:
        return [name for (name,) in self.reader().execute("SELECT name FROM guests ORDER BY position")]


class TableV2(Table, version=2, previous=Table, compatible_with=1):
    def migrate(self, old):
        self.db.execute("INSERT INTO guests (name) VALUES (?)", [MIGRATED])
        reach("halfway through migrate")


class Kind(NamedTuple):
    """A state machine, the encoder of a write, and whether it runs inside ``Sessions``, as under a ``Server``."""

    cls: type
    encode: Callable = str.encode
    has_sessions: bool = False


_BARE = {
    "plain": Kind(Lines),
    "batching": Kind(Batching),
    "versioned": Kind(Versioned),
    "on disk": Kind(OnDisk),
    "replicated": Kind(GuestsV2, partial(encode_call, Guests.add)),
    "sqlite": Kind(TableV2, partial(encode_call, Table.add)),
}
KINDS = {
    **_BARE,
    **{f"{name} in sessions": kind._replace(has_sessions=True) for name, kind in _BARE.items()},
    "store in sessions": Kind(Keys, lambda name: commands.write({name: b""}), True),
}


def reach(step):
    StopScript.running.reach(step)


class _ReportsEachCommit(SimStore):
    def _commit(self, transaction):
        super()._commit(transaction)
        reach("after log write")


class StopScript(Disaster):
    """The machines of one case.

    Attributes:
        names: The acknowledged writes, in order.
        step: The name of the step at which the member has stopped, or None.
    """

    running = None

    def __init__(self, kind, folder):
        super().__init__(1, folder)
        StopScript.running = self
        self.kind, self.names, self.step = KINDS[kind], [], None
        self._store, self._config = _ReportsEachCommit, Config(trailing_logs=0, shutdown_grace=GRACE)
        self._victim = self._stopped = None

    def _assemble(self, _, machine):
        """Return a server like that of ``Raft.open``, which waits for a founding if it is empty."""
        runtime, stores = self._stores(machine, machine.process)
        runtime.limits = Limits(
            recent_entries=1, chunk_entries=0
        )  # The cache must not keep compacted entries.
        machine.fsm, machine.disk.at_point = self.kind.cls(), reach
        hooks = Hooks(machine.fsm)
        for name in "restore", "snapshot", "commit", "sync":
            if hasattr(machine.fsm, name):
                hooks.install(name, partial(_call_with_steps, name, hooks.original(name)))
        stores[2].open = partial(_call_with_steps, "opening a snapshot", stores[2].open)
        raft, members = Raft.__new__(Raft), voters(self.members)
        raft._set_up(
            replace(self._config, local_id=machine.id),
            Sessions(machine.fsm) if self.kind.has_sessions else machine.fsm,
            *stores,
            SimTransport(self.network, runtime, machine.address),
            runtime,
            members if is_empty(*stores) else None,
            state_directory=self._folder / machine.id if disk_state(machine.fsm) else None,
            record=SimRecordFile(machine.disk),
        )
        raft._node.initial_configuration, raft._node.context.founding.allows_new_cluster = members, False
        return raft

    def replace_machines(self):
        """Lose every machine, and start as many empty ones."""
        self.crash(*self.members)
        self.members = [self._new_machine() for _ in self.members]
        self.start(*self.members)

    # -- Clients --

    def submit(self, data):
        self.leader().raft.apply(data, PATIENCE, forward=True).result(PATIENCE)

    def write(self, count=1):
        for _ in range(count):
            self.submit(self.kind.encode(name := f"w{next(self._numbers)}"))
            self.names.append(name)

    def read(self, machine):
        """Return the member's names through a linearizable read, which fails if it takes its state for wrong."""
        return machine.raft.read(partial(methodcaller("names"), machine.fsm), PATIENCE).result(2 * PATIENCE)

    # -- The stop --

    def stop_at(self, machine, number, delay):
        """Arrange for ``machine`` to stop at its step ``number``, which then lasts another ``delay`` seconds."""
        self._victim, self._steps_left, self._delay = machine, count(number - 1, -1), delay

    def reach(self, step):
        machine = self._victim
        if machine is None or self.scheduler.current.group is not machine.process or next(self._steps_left):
            return
        self.step, self._victim = step, None
        self._stopped = self.scheduler.spawn("stop", partial(self._stop, machine), machine.process)
        self.scheduler.sleep(self._delay)

    def _stop(self, machine):
        if self.kind.has_sessions and self.kind.cls is not Keys and not disk_state(machine.fsm):
            RaftInternals(machine.raft).take_last_snapshot(0.01)  # as Server.stop does
        machine.raft.shutdown().result(PATIENCE)

    def reopen_after(self, machine, is_over):
        """Wait for the stop, and start ``machine`` again. If ``is_over()`` comes first, there is no stop."""
        deadline = self.scheduler.time + PATIENCE
        assert self.scheduler.wait_until(lambda: self.step or is_over(), deadline), "the operation hangs"
        self.scheduler.wait_until(lambda: self.step, self.scheduler.time + 0.2)  # The clean-up has steps too.
        self._victim = None
        if self.step:
            self._say("stopping at", self.step)
            self._stopped.join()
            assert (machine.raft.failure, machine.raft._node.context.fsm.failure) == (None, None)
            self.crash(machine)
            self.start(machine)

    def close(self):
        for machine in self._machines:
            if machine.fsm is not None and disk_state(machine.fsm):
                with suppress(RaftError):
                    machine.fsm.close()


def _call_with_steps(name, method, *arguments):
    reach(f"before {name}")
    result = method(*arguments)
    reach(f"after {name}")
    return result
