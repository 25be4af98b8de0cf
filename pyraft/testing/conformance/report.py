"""Runs the contracts of a conformance suite, and reports all their failures together.

A contract is a function whose docstring states a requirement. The *subject* is what it tests, such as "transport".
"""

import ast
import linecache
import time
from collections.abc import Callable
from traceback import walk_tb
from typing import Any

from .common import _ContractViolation
from .transport_pair import _BackgroundCall

_SUITE_MODULES = ("pyraft.testing.check_", "pyraft.testing.conformance.")
_TIME_LIMIT = 45.0  # Seconds for one contract.
_SHORTEST_LIMIT = 1.0
_SLOW_FAILURE = 9.0  # Seconds. A contract that waits in vain for an event takes longer than this to fail.


class Report:
    """The outcome of the contracts checked so far.

    One defect can hang every contract, so each slow failure shortens the time limit. A contract that exceeds a
    shortened limit may only be slow, and is reported as undecided.
    """

    def __init__(self, subject: str) -> None:
        self._subject = subject
        self._limit = _TIME_LIMIT
        self._undecided: list[str] = []
        self.failures: dict[Callable[..., None], Exception] = {}

    def check(self, contract: Callable[..., None], run: Callable[[Any], None]) -> None:
        """Call ``run(contract)`` on this thread, to which the subject may be bound, and record any failure."""
        try:
            run(contract)
        except Exception as error:
            self.failures[contract] = error

    def check_with_time_limit(self, contract: Callable[..., None], run: Callable[[Any], None]) -> None:
        """Call ``run(contract)`` on another thread, which is abandoned if it hangs, and record any failure."""
        started = time.monotonic()
        call = _BackgroundCall(lambda: run(contract))
        try:
            call.result(self._limit)
        except Exception as error:
            if call.timed_out and self._limit < _TIME_LIMIT:
                self._undecided.append(contract.__name__)
            else:
                self.failures[contract] = error
            elapsed = time.monotonic() - started
            if call.timed_out or elapsed > _SLOW_FAILURE:
                self._limit = max(self._limit - elapsed, self._limit / 3, _SHORTEST_LIMIT)

    def raise_failures(self, *notes: str) -> None:
        """Raise one AssertionError that names and quotes each violated contract, if there is any."""
        lines = []
        for contract, error in self.failures.items():
            is_finding = isinstance(error, _ContractViolation | AssertionError)
            finding = (str(error) or "wrong result") if is_finding else f"unexpected exception {error!r}"
            if not isinstance(error, _ContractViolation):  # A violation describes its own step.
                finding += f". Step: {_failed_step(contract, error)}"
            reason = " ".join((contract.__doc__ or "").split())
            lines.append(
                f"the {self._subject} violates the contract {contract.__name__}: {finding}. Contract: {reason}"
            )
        if self._undecided:
            lines.append(
                f"undecided, because earlier hangs left too little time: {', '.join(self._undecided)}"
            )
        if lines:
            failure = AssertionError("\n\n".join(lines))
            failure.__notes__ = list(notes)
            raise failure from next(iter(self.failures.values()))


def _failed_step(contract: Callable[..., None], error: Exception) -> str:
    """Quote the statement of ``contract`` that failed, and name the subject's method if it raised or hung."""
    step, method = "setting up or cleaning up", ""
    for frame, line in walk_tb(error.__traceback__):
        code = frame.f_code
        if code is contract.__code__:
            step = _statement_at(code.co_filename, line)
        if code is contract.__code__ or frame.f_globals.get("__name__", "").startswith(_SUITE_MODULES):
            method = ""
        else:
            method = method or f", in {code.co_qualname}()"
    return step + method


def _statement_at(file: str, line: int) -> str:
    """Return the innermost statement at ``line``, without its body or its assertion message."""
    text = f"line {line} of {file}"  # The source may not be installed.
    for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
        if isinstance(node, ast.stmt) and node.lineno <= line <= (node.end_lineno or 0):
            source = ast.unparse(node.test if isinstance(node, ast.Assert | ast.If) else node)
            text = f"`{source.splitlines()[0]}`"
    return text
