"""Helpers that apply commands to a state machine as a server does."""

from pyraft import Log
from pyraft.testing.conformance.common import captured_bytes


def feed(fsm, *commands, first=None, term=1):
    """Apply ``commands`` from index ``first`` and return the results. Each is data or (data, extensions)."""
    first = getattr(fsm, "next_index", 1) if first is None else first
    logs = []
    for index, command in enumerate(commands, first):
        data, extensions = command if isinstance(command, tuple) else (command, b"")
        logs.append(Log(index, term, data=data, extensions=extensions))
    return list(fsm.apply_batch(logs))


def state_of(fsm):
    """Return the bytes of a snapshot of ``fsm``."""
    return captured_bytes(fsm.snapshot())
