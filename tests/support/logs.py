"""Helpers for logs in the notation of the paper's figures: one digit per entry, giving its term."""

from collections.abc import Iterable

from pyraft.core.rules.election import LogPosition
from pyraft.core.state.node_log import NodeLog
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore


def entries(drawn: str, first: int = 1) -> list[Log]:
    """Return the entries ``drawn``, starting at index ``first``. Each command contains its index and term."""
    return [
        Log(index, int(term), LogType.COMMAND, b"%d in term %s" % (index, term.encode()))
        for index, term in enumerate(drawn, first)
    ]


def stored(drawn: str) -> InmemStore:
    """Return a store that holds the log ``drawn``."""
    store = InmemStore()
    if drawn:
        store.store_logs(entries(drawn))
    return store


def node_log(drawn: str) -> NodeLog:
    """Return the log ``drawn`` as loaded at startup, with every entry in the store."""
    return NodeLog(stored(drawn))


def terms(log: NodeLog) -> str:
    """Return ``log`` as a string with one term digit per entry."""
    return "".join(str(log.term_at(index)) for index in range(1, log.last.index + 1))


def last_position(drawn: str) -> LogPosition:
    """Return the position of the last entry of the log ``drawn``."""
    return LogPosition(int(drawn[-1]), len(drawn)) if drawn else LogPosition(0, 0)


def indexes(logs: Iterable[Log]) -> list[int]:
    return [log.index for log in logs]
