"""The expected states and results of the ledger, computed from the committed log without its classes."""

from bisect import bisect_right
from io import BytesIO
from typing import Any, BinaryIO, NamedTuple

from pyraft.errors import CommandFailedError, ConfigError, NotAppliedError
from pyraft.fsm import FSM
from pyraft.log import Log, LogType
from pyraft.store import Sessions
from pyraft.store._sessions.dispatch import class_versions
from pyraft.store.domain.calls import MIGRATE, MIGRATION_PENDING, Call, decode_call
from pyraft.testing.checkers.by_index import ByIndex
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.harness.on_disk import restored_copy
from pyraft.testing.sim.violation import Violation

from ..service.actors import EXPECTED_ERRORS, is_version_too_low
from ..service.history import Write
from .application import LAST_RELEASE, DeclinedError, Variant, ledger_class

_VERSION_ERRORS = ("ClassVersionTooLow", "ClassVersionTooOld", MIGRATION_PENDING)


class State(NamedTuple):
    """The class version and the contents of the ledger."""

    version: int
    amounts: list[int]


def state_in(snapshot: bytes, variant: Variant) -> State:
    """Return the state that a snapshot contains."""
    ledger = ledger_class(variant._replace(compatible_with=(1, 1, 1)), LAST_RELEASE)()
    with restored_copy(Sessions(ledger), snapshot):
        return State(class_versions(ledger)[0], ledger.statement())


class Model(FSM):
    """The effects of the committed log. The real ``Sessions`` decides which entries are retries.

    Every migration multiplies the amounts, so one that is skipped or repeated changes all later results.
    """

    def __init__(self, cluster: BaseCluster, variant: Variant) -> None:
        self._variant = variant
        self._times = cluster.checker.observed.committed_at
        self._state = State(1, [1])
        self._states: ByIndex[State] = ByIndex()
        self._totals: dict[int, int | None] = {}  # The result of each deposit, or None if it was declined.
        sessions, restores = Sessions(self), cluster.checker.restores
        for log in cluster.checker.committed:
            if restores.is_user_restore(log.index, log.term):
                sessions.restore(BytesIO(restores.state_of(log.index, log.term)))
            elif log.index and log.type is LogType.COMMAND:
                sessions.apply(log)
            self._states.put(log.index, self._state)

    def apply(self, log: Log) -> None:
        try:
            call = decode_call(log.data)
        except ConfigError:  # The leader has replaced a call that it could not admit.
            return
        if call.name == MIGRATE and call.arguments not in ([], [log.index]):
            return  # Another entry has followed the trial of this migration.
        for version in range(self._state.version + 1, call.version + 1):
            factor = 100 if version == 2 else 1000 if self._variant.converts_twice else 1
            self._state = State(version, [amount * factor for amount in self._state.amounts])
        if call.name == "deposit" and self._is_compatible(call, self._state):
            (amount,) = call.arguments
            if amount in self._totals:
                raise Violation("exactly once", f"entry {log.index} applied the deposit of {amount} again")
            self._totals[amount] = self._append(amount) if amount % 7 else None

    def session_ended(self, session: int, log: Log) -> None:
        """Charge the fee for a session."""
        self._append(0)

    def _append(self, amount: int) -> int:
        version, amounts = self._state
        self._state = State(version, [*amounts, amount - version])
        return sum(self._state.amounts)

    def snapshot(self) -> bytes:
        raise NotImplementedError("the model runs on no server")

    def restore(self, source: BinaryIO) -> None:
        self._state = state_in(source.read(), self._variant)
        if self._state not in self._states:
            raise Violation("restored state", f"the ledger never had the restored state {self._state}")

    def is_fatal(self, error: Exception) -> bool:
        return True  # Otherwise ``Sessions`` would turn a violation into a result.

    def _is_compatible(self, call: Call, state: State) -> bool:
        oldest_caller = self._variant.compatible_with[state.version - 1]
        return call.compatible_with <= state.version and oldest_caller <= call.version

    def check(self, record: Write) -> None:
        """Raise Violation unless the model allows the outcome of a deposit, a query or a local read."""
        call, error = decode_call(record.command), record.error
        first, end = (bisect_right(self._times, time) for time in (record.called, record.returned))
        states = self._states[max(first - 1, 0) : end]
        report = f"{call} of {record.client} at {record.called:.3f} s ended with {error or record.result!r}"
        is_rejected = isinstance(error, NotAppliedError) or is_version_too_low(error)
        if self._variant.is_sqlite and isinstance(error, ConfigError) and "cluster version" in str(error):
            is_rejected = True  # Before that version, no entry can carry the result ClusterVersionTooLow.
        elif isinstance(error, ConfigError) or (
            isinstance(error, CommandFailedError) and error.kind in _VERSION_ERRORS
        ):
            is_rejected = True
            if all(self._is_compatible(call, state) for state in states):
                raise Violation("compatibility", f"{report}, but the state had version {states[0].version}")
        elif error and not is_rejected and not isinstance(error, (DeclinedError, *EXPECTED_ERRORS)):
            raise Violation("outcome", report) from error
        if call.name == "statement":
            if error is None and record.result not in [state.amounts for state in states]:
                raise Violation("linearizability", f"{report}, but the model has {states[-1]}")
        elif error is None or is_rejected or isinstance(error, DeclinedError):
            expected: Any = self._totals.get(call.arguments[0], "no effect")
            if expected != ("no effect" if is_rejected else None if error else record.result.total):
                raise Violation("outcome", f"{report}, but the model has {expected}")
