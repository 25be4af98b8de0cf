"""Commands as a server applies them."""

from pyraft import Log
from pyraft.testing.conformance.common import captured_bytes


def feed(fsm, *commands, first=None, term=1):
    """Apply commands, (data, extensions) or data, at the indexes from ``first`` on; their answers."""
    first = getattr(fsm, "next_index", 1) if first is None else first
    logs = []
    for index, command in enumerate(commands, first):
        data, extensions = command if isinstance(command, tuple) else (command, b"")
        logs.append(Log(index, term, data=data, extensions=extensions))
    return list(fsm.apply_batch(logs))


def state_of(fsm):
    """The bytes of its snapshot."""
    return captured_bytes(fsm.snapshot())
