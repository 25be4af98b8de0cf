"""The earlier states that a stopped server's snapshots and log, and a backup, can rebuild.

``pyraft rewind`` needs the state before a given entry. It loads a *start*, which is a snapshot, a backup or the empty
state, and replays the log from there. This module finds the usable starts, and chooses one.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from typing import BinaryIO, NamedTuple

from ...configuration import Configuration, decode_configuration
from ...core.rules.log_checksum import are_different_clusters
from ...core.snapshot.startup import _is_superseded
from ...core.state.checkpoint import load_checkpoint
from ...core.state.node_state import load_checksums
from ...errors import REJOIN, RaftError
from ...snapshots.backup_file import PIECE_BYTES, read_backup
from ...snapshots.base import SnapshotMeta, SnapshotStore
from ..backup import _verify_file
from ..entries import format_members
from ..exit_codes import CORRUPT, NEGATIVE, ExitError
from ..output import printable
from .stores import ReadOnlyStore
from .views import store_errors


class Start(NamedTuple):
    name: str
    meta: SnapshotMeta
    open: Callable[[], AbstractContextManager[BinaryIO]] | None  # None for the empty state


class History:
    """The usable starts of one directory, and the entries that follow them.

    Attributes:
        entries: The indexes in the log, without those that a snapshot contradicts.
        committed: The index up to which the stores show that those entries are committed.
    """

    def __init__(self, store: ReadOnlyStore, snapshots: SnapshotStore, warn: Callable[[str], None]) -> None:
        """Verify the snapshots, and pass the reason for skipping any of them to ``warn``."""
        self._store, self._snapshots, self._warn = store, snapshots, warn
        self.entries = range(store.first_index() or 1, store.last_index() + 1)
        self.committed = store.get_commit_index()
        # The checkpoint and the intact snapshots. Each shows which term the history has at its index.
        self._known = [*filter(None, [load_checkpoint(store)])]
        self._starts: list[Start] = []
        for _, index in snapshots.unreadable():
            warn(f"skipped the snapshot at entry {index}, because it cannot be read")
        for meta in snapshots.list():
            if problem := self._snapshot_problem(meta):
                warn(f"skipped snapshot {meta.id}, because {problem}")
            else:
                self._known.append(meta)
                self._starts.append(Start(f"snapshot {meta.id}", meta, partial(self._open_snapshot, meta)))
        for meta in self._known:
            if meta.index not in self.entries:
                continue
            if store.get_log(meta.index).term == meta.term:
                self.committed = max(self.committed, meta.index)
            else:  # The server stopped before it could discard the log that this snapshot replaces.
                self.entries = range(self.entries.start, meta.index)
        if 1 in self.entries:
            self._starts.append(Start("the empty state", SnapshotMeta("", 0, 0, Configuration(), 0, 0), None))

    def _open_snapshot(self, meta: SnapshotMeta) -> BinaryIO:
        return self._snapshots.open(meta.id)[1]

    def _snapshot_problem(self, meta: SnapshotMeta) -> str | None:
        if are_different_clusters(meta.lineage, load_checksums(self._store)):
            return "it belongs to another cluster than the one in which this member last committed"
        if _is_superseded(meta, self._store):
            return "the cluster continued without it"
        try:
            with store_errors("read it"), self._open_snapshot(meta) as source:
                size = sum(map(len, iter(partial(source.read, PIECE_BYTES), b"")))
        except RaftError as error:
            return f"it cannot be read: {str(error).replace(REJOIN, '').rstrip('. ')}"
        return None if size == meta.size else f"it has {size} bytes instead of {meta.size}"

    def add_backup(self, path: str) -> Start:
        """Add a backup as a start, or exit if it is corrupt or contradicts the log."""
        meta = _verify_file(path)
        if are_different_clusters(meta.lineage, load_checksums(self._store)):
            raise self.refusal(CORRUPT, f"{path} belongs to another cluster. Use a backup of this cluster")
        meta = replace(meta, lineage=b"")  # The log need not reach back to the backup's checksums.
        # A backup may name no cluster, so its position and its members are compared too.
        terms = {known.index: known.term for known in self._known}
        if self.entries:
            nearest = min(max(meta.index, self.entries[0]), self.entries[-1])
            terms[nearest] = self._store.get_log(nearest).term
        for index, term in terms.items():
            if (index <= meta.index and term > meta.term) or (index >= meta.index and term < meta.term):
                raise self.refusal(
                    CORRUPT,
                    f"{path} contradicts the log: it ends at entry {meta.index} of term {meta.term}, but this "
                    f"member has term {term} at entry {index}. Use a backup of this cluster, or another member",
                )
        if meta.index not in terms:
            self._warn(f"the term of {path} cannot be verified, because entry {meta.index} is not in the log")
        if {*(members := self._members_near(meta.index)).servers} != {*meta.configuration.servers}:
            self._warn(
                f"{path} may belong to another cluster: its members are {format_members(meta.configuration)}, "
                f"but this directory has {format_members(members)}"
            )
        self._starts.append(Start(f"the backup {path}", meta, partial(_open_backup, path)))
        return self._starts[-1]

    def _members_near(self, index: int) -> Configuration:
        """Return the last known configuration up to ``index``, or else the first one after it."""
        known = {meta.configuration_index: meta.configuration for meta in self._known}
        known |= {at: decode_configuration(self._store.get_log(at).data) for at in self._store.configurations}
        nearest = max((at for at in known if at <= index), default=min(known, default=0))
        return known.get(nearest, Configuration())

    def newest_start(self, before: int) -> Start:
        """Return the latest start that leads to the state before an entry, so that the least is replayed, or exit."""
        if usable := [start for start in self._starts if before in self._reach(start)]:
            return max(usable, key=lambda start: start.meta.index)
        log, advice = "is empty", "Try another member, whose log may differ"
        if self.entries:
            log = f"has entries {self.entries[0]} to {self.entries[-1]}"
            if self.entries.start <= before <= self.entries.stop:
                advice = (
                    f"No snapshot or given backup ends at an entry from {self.entries.start - 1} to {before - 1}, "
                    "so pass --backup with one that does. An older backup can work with another member's longer "
                    "log, but never across a restore"
                )
        raise self.refusal(NEGATIVE, f"cannot reach the state before entry {before}: the log {log}. {advice}")

    def _reach(self, start: Start) -> range:
        """Return the values of ``--before`` that a replay from ``start`` can reach."""
        first = start.meta.index + 1
        return range(first, (self.entries.stop if first in self.entries else first) + 1)

    def refusal(self, code: int, reason: str) -> ExitError:
        """Return an error that also lists the entries that can be reached."""
        spans: dict[int, int] = {}  # The start of each reachable range, by its end.
        for reach in sorted(map(self._reach, self._starts), key=lambda reach: reach.start):
            spans.setdefault(reach[-1], reach[0])
        listed = ", ".join(
            f"{first} to {last}" if first < last else str(last) for last, first in spans.items()
        )
        reachable = f"The indexes that --before can reach: {listed or 'none'}"
        return ExitError(code, printable(f"{reason}. No file was written. {reachable}"))


@contextmanager
def _open_backup(path: str) -> Iterator[BinaryIO]:
    with open(path, "rb") as file:
        yield read_backup(file)[1]
