"""Detect a caller that tests or compares a future instead of the future's result.

``if future:`` is also a legitimate check for None, so the operation alone proves nothing. This module reads
the caller's bytecode and reports only code that obtains a future and has no way to read its result:

- the call is itself the operand, as in ``if client.get(key):``, or
- the call is assigned to a variable that is only tested, compared or read like a result.

Code that matches neither pattern is assumed to be correct. The analysis runs only when a future is tested or
compared.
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
    """Return whether the test at ``test_offset`` matches one of the patterns in the module docstring.

    Args:
        call_offset: The offset of the call that returned the future, or None to search for it by name.
    """
    instructions = [
        instruction for instruction in dis.get_instructions(code) if instruction.opname not in _IGNORED
    ]
    offsets = [instruction.offset for instruction in instructions]
    test = bisect_right(offsets, test_offset) - 1
    if call_offset is None:
        calls = [
            index for index, instruction in enumerate(instructions) if _produces_future(instructions, index)
        ]
    else:
        calls = [bisect_right(offsets, call_offset) - 1]
    for call in calls:
        if _find_test(instructions, call) == test:
            return True
        if instructions[call + 1].opname in ("STORE_FAST", "STORE_NAME", "STORE_FAST_LOAD_FAST"):
            name = _names(instructions[call + 1])[0]
            loads = [index for index, instruction in enumerate(instructions) if _loads(instruction, name)]
            if (
                test in [_find_test(instructions, index) for index in [call + 1, *loads]]
                and all(
                    _names(instructions[index])[-1] == name and _is_used_as_result(instructions, index)
                    for index in loads
                )
                and not _may_be_none(instructions, name)
                and not _is_read_by_nested_code(code, name)
            ):
                return True
    return False


def _find_test(instructions: list[dis.Instruction], index: int) -> int | None:
    """Return the index of the truth test or comparison that consumes the value produced at ``index``."""
    following = [instruction.opname for instruction in instructions[index + 1 : index + 3]] + ["", ""]
    first = following[0]
    if first in _TRUTH_TESTS + _COMPARISONS or "IF_TRUE" in first or "IF_FALSE" in first:
        return index + 1
    is_operand = first.startswith("LOAD_") and first not in _ATTRIBUTE_LOADS
    return index + 2 if is_operand and following[1] in _COMPARISONS else None


def _is_used_as_result(instructions: list[dis.Instruction], index: int) -> bool:
    """Return whether the value at ``index`` is tested, compared, or used for an attribute futures lack."""
    following = instructions[index + 1]
    if following.opname in _ATTRIBUTE_LOADS:
        return following.argval not in _FUTURE_ATTRIBUTES
    return _find_test(instructions, index) is not None


def _produces_future(instructions: list[dis.Instruction], call: int) -> bool:
    """Return whether, judging by the name, the instruction calls a ``Raft`` method or reads ``Hold.lost``."""
    if instructions[call].opname not in _CALLS:
        return (instructions[call].opname, instructions[call].argval) == ("LOAD_ATTR", "lost")
    # A method and its call start at the same position in the source, and the arguments start later.
    for instruction in reversed(instructions[:call]):
        if instruction.opname in _ATTRIBUTE_LOADS and _start(instruction) == _start(instructions[call]):
            return instruction.argval in _RAFT_METHODS
    return False


def _start(instruction: dis.Instruction) -> tuple[int | None, int | None] | None:
    return (
        None
        if instruction.positions is None
        else (instruction.positions.lineno, instruction.positions.col_offset)
    )


def _names(instruction: dis.Instruction) -> tuple[str, ...]:
    """Return the variables of an instruction. Since Python 3.13, one instruction can have two."""
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)


def _loads(instruction: dis.Instruction, name: str) -> bool:
    loaded = _names(instruction)[1:] if instruction.opname.startswith("STORE_") else _names(instruction)
    return instruction.opname.startswith(_VARIABLE_LOADS) and name in loaded


def _may_be_none(instructions: list[dis.Instruction], name: str) -> bool:
    """Return whether the code assigns None to the variable, which makes a truth test legitimate."""
    return any(
        (value.opname, value.argval) == ("LOAD_CONST", None)
        and store.opname.startswith("STORE_")
        and _names(store)[0] == name
        for value, store in zip(instructions, instructions[1:], strict=False)  # noqa: RUF007
    )


def _is_read_by_nested_code(code: CodeType, name: str) -> bool:
    """Return whether a function that is defined within ``code`` may read ``name`` as a global."""
    nested = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return any(name in inner.co_names or _is_read_by_nested_code(inner, name) for inner in nested)
