"""Verify the servers' data against the results that the clients received.

There are two sources: the state that each running server reports, and the logs on disk after shutdown. Both
must agree with the clients and with each other.
"""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from pathlib import Path

from pyraft import Entry, Log
from pyraft.logstore import LMDBStore

_READ_BYTES = 1 << 20


@dataclass
class CheckResult:
    """The problems that the checks found. All fields are empty after a correct run."""

    lost: set[str] = field(default_factory=set)
    duplicated: set[str] = field(default_factory=set)
    other: list[str] = field(default_factory=list)

    def problems(self) -> list[str]:
        found = []
        if self.lost:
            found.append(f"acknowledged but lost: {_summarize(self.lost)}")
        if self.duplicated:
            found.append(f"applied more than once: {_summarize(self.duplicated)}")
        return found + self.other


def check_states(
    acknowledged: AbstractSet[str], unknown: AbstractSet[str], states: Mapping[str, Sequence[Entry]]
) -> CheckResult:
    """Check each server's state against the clients' records and against the other servers.

    Args:
        acknowledged: The writes that were acknowledged to a client.
        unknown: The writes with an unknown outcome. Each may have been applied at most once.
        states: All entries of each server. An entry's value is the number of times that the write was
            applied, and its revision is the log index of the write.
    """
    result = CheckResult()
    first, *others = states.items()
    for name, entries in states.items():
        applied = {entry.key for entry in entries}
        result.lost |= acknowledged - applied
        result.duplicated |= {entry.key for entry in entries if entry.value != b"1"}
        if unexpected := applied - acknowledged - unknown:
            result.other.append(
                f"{name} applied writes that were rejected or never sent: {_summarize(unexpected)}"
            )
    for name, entries in others:
        if differences := {*entries} ^ {*first[1]}:
            keys = {entry.key for entry in differences}
            result.other.append(f"{first[0]} and {name} differ in {_summarize(keys)}")
    return result


def check_logs(logs: Mapping[str, Sequence[Log]], state: Sequence[Entry]) -> list[str]:
    """Return the differences among the logs on disk, and between the logs and ``state``.

    A log may have been compacted, so the comparison starts at the highest first index.
    """
    found = []
    start = max((log[0].index for log in logs.values() if log), default=1)
    first, *others = ([entry for entry in log if entry.index >= start] for log in logs.values())
    if any(log != first for log in others):
        found.append(f"the logs of {', '.join(logs)} differ after index {start - 1}")
    data = {entry.index: entry.data for entry in first}
    missing = {
        item.key
        for item in state
        if item.revision >= start and item.key.encode() not in data.get(item.revision, b"")
    }
    if missing:
        found.append(f"applied but missing from the log at their revision: {_summarize(missing)}")
    return found


def read_log(directory: Path, last: int) -> list[Log]:
    """Read the log of a stopped server, up to index ``last``.

    Raises:
        StorageError: If the log cannot be read.
    """
    store = LMDBStore(directory)
    try:
        entries: list[Log] = []
        index = store.first_index()
        last = min(last, store.last_index())
        while 0 < index <= last:
            entries += store.get_logs(index, last, _READ_BYTES)
            index = entries[-1].index + 1
        return entries
    finally:
        store.close()


def _summarize(names: AbstractSet[str]) -> str:
    sample = ", ".join(sorted(names)[:8])
    return f"{len(names)} ({sample}{', …' if len(names) > 8 else ''})"
