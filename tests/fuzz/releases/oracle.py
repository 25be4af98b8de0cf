"""What may happen during a careless release, derived from its edit without the library's manifest."""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from pyraft.errors import CommandFailedError, NotAppliedError, RaftShutdownError
from pyraft.store._encoding.codec import TOO_EARLY, TOO_LATE
from pyraft.testing.sim.violation import Violation

from ..service.actors import EXPECTED_ERRORS
from ..service.history import Write
from .edits import EDITS, MIGRATED, ROW_SCALE, Code


@dataclass(kw_only=True)
class Order(Write):
    """A call, with the code of its caller and the results of ``draw_call``."""

    id: int
    code: Code
    uses: set[str | int]
    price: int
    route: str
    is_ahead: bool = False  # Whether the call was made before any server had been given its code.


class Reading(NamedTuple):
    """The rows that a linearizable read found on a server, and whether its status named the class at that time."""

    server: str
    code: Code
    called: float
    rows: list[int]
    has_problems: bool


class Release(NamedTuple):
    """An edit, and how the operator deploys it.

    Attributes:
        is_held: Whether the servers hold migrations.
        is_quiet: Whether the callers pause while the servers restart.
        has_absentee: Whether one server is down for the whole deployment.
        ignores_reports: Whether the rollout continues after a server has reported a problem or stopped.
        crash_rate: The share of the restarts that are crashes instead of clean stops.
    """

    edit: str
    old: Code
    new: Code
    is_held: bool
    is_quiet: bool
    has_absentee: bool
    is_rolled_back: bool
    ignores_reports: bool
    crash_rate: float

    @classmethod
    def draw(cls, seed: int) -> Release:
        """Return the release of a seed. Consecutive seeds cover every edit, in memory and in SQLite."""
        rng, edit = Random(f"{seed}/careless"), list(EDITS)[seed // 2 % len(EDITS)]
        old = Code(is_sqlite=seed % 2 == 1)
        new = old._replace(**EDITS[edit])
        if rng.random() < 0.4:
            new = new._replace(previous=old, has_migrate=True, compatible_with=rng.choice([1, 1, 1, 2]))
        # Calls during the rollout of a changed rule cause a report at once, which ends the run.
        rate = 0.75 if new.fee != old.fee and not new.previous else 0.25
        held, quiet, absent, back, ignores = (rng.random() < p for p in (0.4, rate, rate, 0.3, 0.3))
        return cls(edit, old, new, held, quiet, absent, back, ignores, rng.choice([0, 0, 0.5, 1]))

    @property
    def changes_results(self) -> bool:
        """Whether old and new servers can both apply a call, with different results."""
        old, new = self.old, self.new
        return not new.previous and (new.fee != old.fee or (old.is_sqlite and new.stored[0] != old.stored[0]))

    @property
    def loses_something(self) -> bool:
        """Whether the new code cannot run every call, or load every state, of the same class version."""
        old, new = self.old, self.new
        is_renamed = not old.is_sqlite and new.stored[0] != old.stored[0]
        return not new.previous and (is_renamed or not old.features <= new.features)

    @property
    def is_misfit(self) -> bool:
        """Whether a server with the new code must report that, even if it has replayed the log without harm."""
        old, new = self.old, self.new
        has_other_schema = old.is_sqlite and new.stored != old.stored
        return not new.previous and (new.has_migrate or has_other_schema or not old.features <= new.features)

    @property
    def is_correct(self) -> bool:
        """Whether the release must be deployed without any report."""
        keeps_data = {*self.old.stored} <= {*self.new.stored}
        return bool(self.new.previous) or (keeps_data and not self.is_misfit and not self.changes_results)

    def check_outcome(self, order: Order) -> None:
        """Raise Violation if a call has a wrong result, or is rejected without a reason or with the wrong kind."""
        if order.error is None:
            is_allowed = order.result - order.id * ROW_SCALE - order.price in (self.old.fee, self.new.fee)
        elif isinstance(order.error, CommandFailedError):
            is_allowed = order.error.kind in self._refusals(order)
        else:
            is_allowed = isinstance(order.error, (*EXPECTED_ERRORS, RaftShutdownError))
        if not is_allowed:
            text = f"the {order.route} call {order.id} ended with {order.error or order.result!r}"
            raise Violation("outcome", text) from order.error

    def _refusals(self, order: Order) -> set[str]:
        old, new = self.old, self.new
        if self.changes_results:
            return {"OperationalError"}
        if order.uses <= old.features & new.features and new.compatible_with == 1:
            # Callers send every default, and only a member with their code can tell that it is one.
            return {TOO_EARLY} if order.is_ahead and len(new.parameters) > len(old.parameters) else set()
        if not new.previous and (self.is_misfit or self.is_rolled_back):
            return {TOO_EARLY, TOO_LATE}
        return {TOO_EARLY if order.code is new else TOO_LATE}

    def check_fit(self, reading: Reading, orders: Sequence[Order]) -> None:
        """Raise Violation if a server served a read without reporting that its code does not fit."""
        is_behind = any(order.uses - self.old.features for order in _acknowledged(reading, orders))
        if (self.is_misfit if reading.code is self.new else is_behind) and not reading.has_problems:
            raise Violation(
                "fit", f"{reading.server} served a read without reporting that its code does not fit"
            )


def _acknowledged(reading: Reading, orders: Sequence[Order]) -> list[Order]:
    return [order for order in orders if order.error is None and order.returned < reading.called]


def find_difference(reading: Reading, orders: Sequence[Order]) -> str | None:
    """Describe how the rows of a server contradict what callers were told, if they do."""
    server, rows = f"{reading.server} at {reading.called:.3f} s", reading.rows
    if missing := [order.result for order in _acknowledged(reading, orders) if order.result not in rows]:
        return f"{server} lacked the rows {missing}"
    possible = {o.id for o in orders if not isinstance(o.error, NotAppliedError | CommandFailedError)}
    if len({row // ROW_SCALE for row in rows} & {*possible, MIGRATED}) < len(rows):
        return f"{server} had a repeated or a rejected row among {rows}"
    return None
