"""Detect a caller that tests or compares a future where it meant the result.

``if future:`` is also a legitimate check for None, so the operation alone proves nothing. This module reads
the caller's bytecode and reports only code that obtains a future and has no way to read its result:

- the call is itself the operand, as in ``if client.get(key):``, or
- the call is assigned to a variable that is only tested, compared or read like a result.

Anything that it does not recognize counts as correct. It runs only when a future is tested or compared.
"""

from __future__ import annotations

import dis
import sys
from bisect import bisect_right
from concurrent.futures import Future
from functools import lru_cache
from types import CodeType, FrameType

CallSite = tuple[CodeType, int]
"""A code object and the offset of an instruction in it."""

# The futures of ``Raft`` do not record their call site, which would slow down every command. They are
# recognized by the name of the method instead.
_RAFT_METHODS = frozenset(
    "add_nonvoter add_voter apply apply_log ask backup barrier bootstrap_cluster campaign demote_voter "  # noqa: SIM905
    "get_configuration leadership_transfer read read_index remove_server restore shutdown snapshot "
    "verify_leader".split()
)
_FUTURE_ATTRIBUTES = frozenset([*dir(Future), "configuration", "index", "meta", "open", "response"])
_IGNORED = ("COPY", "EXTENDED_ARG", "NOP", "NOT_TAKEN", "PRECALL")
_CALLS = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD")
_VARIABLE_LOADS = ("LOAD_FAST", "LOAD_NAME", "LOAD_CLOSURE", "LOAD_DEREF", "STORE_FAST_LOAD_FAST")
_TRUTH_TESTS = ("TO_BOOL", "UNARY_NOT")
_COMPARISONS = ("COMPARE_OP", "CONTAINS_OP")


def find_call_site() -> CallSite | None:
    """Return the place where the application called pyraft, or None if it is not on the stack."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__", "").startswith("pyraft."):
        frame = frame.f_back
    return None if frame is None else (frame.f_code, frame.f_lasti)


def is_mistaken_for_result(frame: FrameType | None, origin: CallSite | None) -> bool:
    """Return whether ``frame``, which is testing or comparing a future, never uses it as a future.

    Args:
        origin: The call that returned the future, or None if the future did not record it.
    """
    if frame is None or (origin is not None and origin[0] is not frame.f_code):
        return False
    return _is_mistake(frame.f_code, frame.f_lasti, None if origin is None else origin[1])


@lru_cache(maxsize=256)
def _is_mistake(code: CodeType, test_offset: int, call_offset: int | None) -> bool:
    steps = [step for step in dis.get_instructions(code) if step.opname not in _IGNORED]
    offsets = [step.offset for step in steps]
    test = bisect_right(offsets, test_offset) - 1
    if call_offset is None:
        calls = [at for at, step in enumerate(steps) if _yields_future(steps, at)]
    else:
        calls = [bisect_right(offsets, call_offset) - 1]
    for call in calls:
        if _find_test(steps, call) == test:
            return True
        if steps[call + 1].opname in ("STORE_FAST", "STORE_NAME", "STORE_FAST_LOAD_FAST"):
            name = _names(steps[call + 1])[0]
            loads = [at for at, step in enumerate(steps) if _loads(step, name)]
            if (
                test in [_find_test(steps, at) for at in [call + 1, *loads]]
                and all(_names(steps[at])[-1] == name and _is_used_as_result(steps, at) for at in loads)
                and not _may_be_none(steps, name)
                and not _is_shared(code, name)
            ):
                return True
    return False


def _find_test(steps: list[dis.Instruction], at: int) -> int | None:
    """Return the position of the truth test or comparison that consumes the value of ``steps[at]``, if any."""
    following = [step.opname for step in steps[at + 1 : at + 3]] + ["", ""]
    first = following[0]
    if first in _TRUTH_TESTS + _COMPARISONS or "IF_TRUE" in first or "IF_FALSE" in first:
        return at + 1
    is_operand = first.startswith("LOAD_") and first not in _ATTRIBUTE_LOADS
    return at + 2 if is_operand and following[1] in _COMPARISONS else None


def _is_used_as_result(steps: list[dis.Instruction], at: int) -> bool:
    following = steps[at + 1]
    if following.opname in _ATTRIBUTE_LOADS:
        return following.argval not in _FUTURE_ATTRIBUTES
    return _find_test(steps, at) is not None


def _yields_future(steps: list[dis.Instruction], call: int) -> bool:
    """Return whether, judging by the name, ``steps[call]`` calls a ``Raft`` method or reads ``Hold.lost``."""
    if steps[call].opname not in _CALLS:
        return (steps[call].opname, steps[call].argval) == ("LOAD_ATTR", "lost")
    # A method and its call start at the same position in the source, and the arguments start later.
    for step in reversed(steps[:call]):
        if step.opname in _ATTRIBUTE_LOADS and _start(step) == _start(steps[call]):
            return step.argval in _RAFT_METHODS
    return False


def _start(step: dis.Instruction) -> tuple[int | None, int | None] | None:
    return None if step.positions is None else (step.positions.lineno, step.positions.col_offset)


def _names(step: dis.Instruction) -> tuple[str, ...]:
    """Return the variables of an instruction. Since Python 3.13, one instruction can have two."""
    return step.argval if isinstance(step.argval, tuple) else (step.argval,)


def _loads(step: dis.Instruction, name: str) -> bool:
    loaded = _names(step)[1:] if step.opname.startswith("STORE_") else _names(step)
    return step.opname.startswith(_VARIABLE_LOADS) and name in loaded


def _may_be_none(steps: list[dis.Instruction], name: str) -> bool:
    return any(
        (value.opname, value.argval) == ("LOAD_CONST", None)
        and store.opname.startswith("STORE_")
        and _names(store)[0] == name
        for value, store in zip(steps, steps[1:], strict=False)  # noqa: RUF007
    )


def _is_shared(code: CodeType, name: str) -> bool:
    """Return whether a function that is defined within ``code`` may read ``name`` as a global."""
    nested = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return any(name in inner.co_names or _is_shared(inner, name) for inner in nested)
