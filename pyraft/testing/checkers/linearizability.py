"""Checks client histories for linearizability.

``check_linearizable`` searches for an order of the operations that respects real time and in which a
sequential model produces every observed output. It uses the algorithm of Wing and Gong with Lowe's
memoization. Keys are checked separately, because a history is linearizable if and only if the history of each
key is (Herlihy and Wing 1990; Lowe 2017).
"""

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any, NamedTuple, Protocol

from ...errors import ConfigError
from ..sim.arguments import check_count
from ..sim.violation import Violation
from ..sim_kv import KvModel


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation in a client history.

    Attributes:
        client: The name of the client.
        key: The key that the operation accesses. Operations on different keys are independent.
        input: The value to pass to ``Model.step``.
        output: The result, or the exception that was raised. Ignored if the operation never returned.
        call: The time at which the operation was invoked.
        returned: The time at which the operation returned. Infinity means that it never returned, so it may
            have taken effect at any time after ``call``, or not at all.
    """

    client: str
    key: Hashable
    input: Any
    output: Any
    call: float
    returned: float = inf


class Model(Protocol):
    """The sequential specification of a single key. States must be hashable."""

    def initial(self) -> Hashable:
        """Return the state before the first operation."""

    def step(self, state: Any, input: Any, /) -> tuple[Hashable, Any]:
        """Return the next state and the output. If the operation raises, the output is the exception."""


class Undecided(Exception):
    """The search exceeded its budget. Shorten the history or spread it over more keys."""


@dataclass(frozen=True, slots=True)
class NotLinearizable:
    """A key whose operations are not linearizable."""

    key: Hashable
    operations: Sequence[Operation]

    def __str__(self) -> str:
        lines = [f"the history of key {self.key!r} is not linearizable:"]
        for operation in sorted(self.operations, key=lambda o: o.call):
            returned = f"{operation.returned:.6f} -> {operation.output!r}"
            end = "no response" if operation.returned == inf else returned
            lines.append(f"  {operation.client}: {operation.input!r} at {operation.call:.6f}, {end}")
        return "\n".join(lines)


def check_linearizable(
    history: Iterable[Operation], model: Model, budget: int = 2_000_000
) -> NotLinearizable | None:
    """Check whether a history is linearizable.

    Args:
        history: The operations to check. Omit operations that certainly had no effect and reads that never
            returned.
        model: The sequential specification of one key.
        budget: The maximum number of search steps for each key.

    Returns:
        None if the history is linearizable. Otherwise, the first key that is not, with its operations.

    Raises:
        ConfigError: If an argument is invalid.
        Undecided: If a key needs more than ``budget`` steps.
    """
    all_operations = _checked_history(history)
    _check_model(model)
    check_count("budget", budget, 2_000_000)
    by_key: dict[Hashable, list[Operation]] = {}
    for operation in all_operations:
        by_key.setdefault(operation.key, []).append(operation)
    for key, operations in by_key.items():
        if not _Search(operations, model, budget).succeeds():
            return NotLinearizable(key, operations)
    return None


def _checked_history(history: Any) -> list[Operation]:
    if not isinstance(history, Iterable):
        raise ConfigError(
            f"history must be an iterable of Operation, such as cluster.history, got {history!r}"
        )
    operations = list(history)
    for number, operation in enumerate(operations):
        if not isinstance(operation, Operation):
            raise ConfigError(f"history[{number}] must be an Operation, got {operation!r}")
        if not operation.call <= operation.returned:
            raise ConfigError(f"history[{number}]={operation!r} returned before it was called")
    return operations


def _check_model(model: Any) -> None:
    if isinstance(model, type):
        raise ConfigError(f"model must be an instance, got the class {model!r}")
    for method in ("initial", "step"):
        if not callable(getattr(model, method, None)):
            raise ConfigError(f"model must implement {method}(), got {model!r}; see pyraft.testing.Model")


@dataclass(eq=False, slots=True)
class _Node:
    """A call or return event in the linked list of operations that are not yet linearized."""

    number: int
    match: _Node | None = None  # For a call, the matching return.
    previous: _Node | None = None
    next: _Node | None = None


class _Search:
    def __init__(self, operations: Sequence[Operation], model: Model, budget: int) -> None:
        self._operations = operations
        self._model = model
        self._budget = budget
        self._must_return = sum(1 for operation in operations if operation.returned != inf)
        self._head = _Node(-1)
        self._link()

    def _link(self) -> None:
        """Link all calls and returns in time order. At equal times, calls come first."""
        events: list[tuple[float, int, int]] = []
        for number, operation in enumerate(self._operations):
            events.append((operation.call, 0, number))
            events.append((operation.returned, 1, number))
        calls: dict[int, _Node] = {}
        tail = self._head
        for _, is_return, number in sorted(events):
            node = _Node(number)
            if is_return:
                calls[number].match = node
            else:
                calls[number] = node
            tail.next, node.previous = node, tail
            tail = node

    def succeeds(self) -> bool:
        """Return whether a linearization exists.

        Raises:
            Undecided: If the budget is exhausted.
        """
        state: Any = self._model.initial()
        done = 0  # A bit mask of the linearized operations.
        returned_left = self._must_return  # An operation that never returned need not be linearized.
        tried: set[tuple[int, Any]] = set()
        chosen: list[tuple[_Node, Any]] = []  # The linearized calls, each with the state before it.
        entry = self._head.next
        while returned_left:
            self._budget -= 1
            if self._budget < 0:
                raise Undecided(
                    f"the search budget was exhausted on a key with {len(self._operations)} operations"
                )
            if entry is not None and entry.match is not None:
                operation = self._operations[entry.number]
                next_state, output = self._model.step(state, operation.input)
                has_returned = operation.returned != inf
                if not has_returned or _is_same(output, operation.output):
                    next_done = done | 1 << entry.number
                    if (next_done, next_state) not in tried:
                        tried.add((next_done, next_state))
                        chosen.append((entry, state))
                        state, done = next_state, next_done
                        returned_left -= has_returned
                        _lift(entry)
                        entry = self._head.next
                        continue
                entry = entry.next
                continue
            if not chosen:  # A return was reached before its call was linearized, so backtrack if possible.
                return False
            entry, state = chosen.pop()
            done &= ~(1 << entry.number)
            returned_left += self._operations[entry.number].returned != inf
            _unlift(entry)
            entry = entry.next
        return True


def _is_same(expected: Any, actual: Any) -> bool:
    """Return whether the outputs match. Exceptions match if their types and arguments are equal."""
    if expected == actual:
        return True
    return isinstance(actual, Exception) and type(expected) is type(actual) and expected.args == actual.args


def _lift(call: _Node) -> None:
    """Unlink a call and its return from the list."""
    for node in (call, call.match):
        assert node is not None and node.previous is not None
        node.previous.next = node.next
        if node.next is not None:
            node.next.previous = node.previous


def _unlift(call: _Node) -> None:
    """Undo ``_lift``."""
    for node in (call.match, call):
        assert node is not None and node.previous is not None
        node.previous.next = node
        if node.next is not None:
            node.next.previous = node


def check_histories(history: Sequence[Operation], restores: Sequence[Restored]) -> None:
    """Check a ``KvFsm`` history for linearizability, including the effects of user restores.

    If a key has too many unknown outcomes for the search to finish, only a prefix of its history is checked.

    Raises:
        Violation: If the history is not linearizable.
    """
    by_key: dict[Hashable, list[Operation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)
    for key, operations in by_key.items():
        failure = _check_prefix([*operations, *(restore.operation(str(key)) for restore in restores)])
        if failure is not None:
            raise Violation("linearizability", str(failure))


def _check_prefix(operations: list[Operation]) -> NotLinearizable | None:
    try:
        return check_linearizable(operations, KvModel(), budget=1_000_000)
    except Undecided:
        # Retry with the operations invoked before the median call time, which also form a valid history.
        # Writes that were still in flight at that time may take effect at any later time.
        cutoff = sorted(operation.call for operation in operations)[len(operations) // 2]
        invoked = [operation for operation in operations if operation.call < cutoff]
        completed = [operation for operation in invoked if operation.returned <= cutoff]
        writes = [op for op in invoked if op.returned > cutoff and op.input[0] != "get"]
        unknown = [replace(op, output=None, returned=inf) for op in writes]
        return _check_prefix([*completed, *unknown])


class Restored(NamedTuple):
    """A user restore that took effect or may have.

    Attributes:
        data: The restored state of a ``KvFsm``. Empty for other state machines.
        call: The time at which the restore was requested.
        returned: The time at which it returned, or infinity if it never did.
    """

    data: dict[str, str]
    call: float
    returned: float

    def operation(self, key: str) -> Operation:
        """Return the effect of the restore on ``key`` as an operation."""
        return Operation("restore", key, ("restore", self.data.get(key)), None, self.call, self.returned)
