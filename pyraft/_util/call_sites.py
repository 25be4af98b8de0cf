"""Recognize a call whose result is tested on the spot, as in ``if lock.acquire():``.

The call returns a future, which is always true, so such code would proceed without the lock. The client's future
(client/recipes/grants.py) therefore notes where it was created, and compares that with where its truth is tested.
Only a test on the spot is certainly wrong, because any other test of a future may be a check for None.
"""

import dis
import sys
from types import CodeType, FrameType

from .introspection import CONSTANT_LOADS

CallSite = tuple[CodeType, int]
"""A code object and the offset of an instruction in it."""

_SKIPPED = ("COPY", "EXTENDED_ARG", "NOP", *CONSTANT_LOADS)
"""The instructions that can lie between a call and its test. A constant is the other operand of a comparison."""
_TESTS = ("TO_BOOL", "UNARY_NOT", "POP_JUMP_IF_TRUE", "POP_JUMP_IF_FALSE", "COMPARE_OP")
"""The instructions that test a value."""


def find_call_site() -> CallSite | None:
    """Return the place where the application called pyraft, or None if it is not on the stack."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__", "").startswith("pyraft."):
        frame = frame.f_back
    return None if frame is None else (frame.f_code, frame.f_lasti)


def is_direct_test(call: CallSite | None, test: CallSite | None) -> bool:
    """Return whether the instruction at ``test`` tests or compares the value that ``call`` has just returned."""
    if call is None or test is None or call[0] is not test[0]:
        return False
    steps = [
        instruction.opname
        for instruction in dis.get_instructions(call[0])
        if call[1] < instruction.offset <= test[1] and instruction.opname not in _SKIPPED
    ]
    return len(steps) == 1 and steps[0] in _TESTS
