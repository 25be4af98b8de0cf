"""What state machines are given, and what they answer.

Knows the snapshots that came from outside, and where in which log each of them stands.

A restore behaves like one entry that replaces everything, at an index where no log has one. So
the judge's copies of the logs get an entry there, a *mark*, and all that is promised of entries
holds of it, too.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any, Protocol

from ...log import Log, LogType, decode_log, timestamp_field
from ...snapshots.base import SnapshotMeta
from ..conformance.common import describe, short
from ..sim.disk import StoredSnapshot
from ..sim.server import SimServer
from .coverage import Scout
from .state import ClusterView, DiskLog, Known, Observations

_RESULTS = 4096  # answers of an FSM that are kept for the futures that bring them

_MARK = b"a snapshot from outside"


@lru_cache(maxsize=256)
def _field_of(instant: int) -> bytes:
    """What the entries of a batch end with; nothing if others would read another instant in that."""
    field = timestamp_field(instant)
    return field if Log(appended_at=None, encoded=field).appended_at == instant else b""


def _has_instant_of_its_bytes(log: Log) -> bool:
    """Whether every other server reads the same ``appended_at`` in it."""
    field = _field_of(log.appended_at)
    if field and log.encoded.endswith(log.data + field):
        return True
    return log.appended_at == decode_log(log.encoded).appended_at


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    scout: Scout


class FsmWatch:
    """I5 and I9, of commands and snapshots."""

    def __init__(
        self, judge: _Checkers, cluster: ClusterView, known: Known, broken: Callable[[str, str], None]
    ) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._judge = judge
        self._cluster = cluster
        self._known = known
        self._broken = broken

    def applying(self, server: SimServer, log: Log) -> None:
        """I9: an FSM is about to be given ``log``: nobody may believe that it has it."""
        if server.raft is not None and server.raft.applied_index >= log.index:
            self._broken("I9", f"{server.id} says that entry {log.index} is applied, and begins to apply it")

    def applied(self, server: SimServer, log: Log, result: Any) -> None:
        """I5: an FSM was given ``log`` and answered ``result``."""
        seen, index, committed = self._known.seen(server.id), log.index, self._known.committed
        if index <= seen.applied:
            self._broken("I5", f"{server.id} applied entry {index} after entry {seen.applied}")
        if index > seen.applied + 1:
            for skipped in committed[seen.applied + 1 : index]:
                if skipped.type is LogType.COMMAND:
                    self._broken("I5", f"{server.id} applied entry {index} and never entry {skipped.index}")
        seen.applied = index
        if server.raft is not None:
            context = server.raft._node.context
            seen.trial_waited = context.fsm.is_on_trial
            seen.snapshot_waited = context.state.log.snapshot.index
        seen.results[index] = result
        if len(seen.results) > _RESULTS:
            del seen.results[next(iter(seen.results))]
        if index > seen.commit:
            self._broken("I9", f"{server.id} applied entry {index} and knows {seen.commit} as committed")
        expected = committed[index] if index < len(committed) else None
        if expected is None:
            self._broken("I5", f"{server.id} applied entry {index}, which nobody has committed")
        elif expected.encoded != log.encoded:
            self._broken("I5", f"{server.id} applied {log!r} where {expected!r} is committed")
        elif log._appended_at is not None and not _has_instant_of_its_bytes(log):
            self._broken("I5", f"{server.id} applied entry {index} with another appended_at than others will")
        self._compare_answer(server.id, log, describe(result))
        self._judge.scout.applying(seen.commit, index)

    def _compare_answer(self, server: str, log: Log, answer: str) -> None:
        """I5: a snapshot that forgets something shows in no comparison of snapshots."""
        place = log.index, log.term
        first, said = self._known.answers.setdefault(place, (server, answer))
        if answer != said:
            self._broken(
                "I5",
                f"the answers of {first} and {server} to entry {log.index} differ: {short(said)} and {short(answer)}. "
                f"Does the snapshot hold all that apply() uses, and does apply() use nothing else?",
            )
        if len(self._known.answers) > _RESULTS:
            del self._known.answers[next(iter(self._known.answers))]

    def restoring(self, server: SimServer, meta: SnapshotMeta) -> None:
        """I9: an FSM is about to get the state of a snapshot: nobody may believe that it has it."""
        if server.raft is not None and server.raft.applied_index >= meta.index:
            self._broken(
                "I9", f"{server.id} says that entry {meta.index} is applied, and begins to restore it"
            )

    def restored(self, server: SimServer, meta: SnapshotMeta) -> None:
        """I5: an FSM has the state of a snapshot."""
        seen = self._known.seen(server.id)
        if meta.index <= seen.applied:
            self._broken("I5", f"{server.id} restores entry {meta.index} after it applied {seen.applied}")
        seen.applied = meta.index
        self._judge.scout.reached("FSM restored")

    def tried_out(self, server: SimServer, meta: SnapshotMeta | None) -> None:
        """An FSM has the state of a snapshot from outside that is none yet; or (None, or its place) its own again."""
        if server.raft is None:
            return
        seen = self._known.seen(server.id)
        seen.trial_waited = False
        seen.applied = server.raft.applied_index if meta is None else meta.index
        if seen.applied == server.raft.applied_index:
            self._judge.scout.reached("backup taken back")


class RestoreWatch:
    """Every snapshot from outside that became durable anywhere."""

    def __init__(self, broken: Callable[[str, str], None], written_anew: Callable[[bytes], bytes]) -> None:
        """Know of none.

        Args:
            broken: is told of every promise that does not hold.
            written_anew: what a state machine that has restored these bytes writes itself.
        """
        self._broken = broken
        self._written_anew = written_anew
        self._logs: dict[tuple[int, int], list[Log]] = {}  # (index, term) -> the log that ends with the mark
        self._states: dict[tuple[int, int], list[bytes]] = {}  # the same one, in its forms

    def begins(self, disk: DiskLog, stored: StoredSnapshot) -> None:
        """A leader with the log ``disk`` makes a snapshot from outside durable, behind the end of its log."""
        meta = stored.meta
        if disk.first >= len(disk.logs):  # no entry is there that would go with a write
            disk.first = meta.index + 1
        for index in range(len(disk.logs), meta.index + 1):
            disk.append(Log(index, meta.term, LogType.NOOP, _MARK))
        self._logs[meta.index, meta.term] = list(disk.logs)
        self._states[meta.index, meta.term] = [stored.data]

    def is_one(self, index: int, term: int) -> bool:
        """Whether the snapshot of that place came from outside."""
        return (index, term) in self._logs

    def log_for(self, snapshot: SnapshotMeta, committed: list[Log]) -> list[Log]:
        """The log that ``snapshot`` stands for; only as much as is committed if it is one of the cluster's own."""
        return self._logs.get((snapshot.index, snapshot.term), committed)

    def behind_marks(self, disk: DiskLog, index: int) -> int:
        """The first index from ``index`` on that may really be on the disk."""
        while index < len(disk.logs) and disk.logs[index].data == _MARK:
            index += 1
        return index

    def kept(self, server: str, stored: StoredSnapshot) -> None:
        """I5: another server has got it, or one that has restored it writes a snapshot of its own there."""
        meta = stored.meta
        forms = self._states[meta.index, meta.term]
        if stored.data not in forms and len(forms) == 1:
            with suppress(Exception):  # a user's; then there is no other form
                forms.append(self._written_anew(forms[0]))
        if stored.data not in forms:
            self._broken("I5", f"{server} keeps another state than was restored as entry {meta.index}")

    def is_stranded(self, disk: DiskLog, committed: list[Log], up_to: int | None = None) -> bool:
        """Whether a server stands on a snapshot from outside without which the others may have gone on.

        It cannot go back, so when it hears that they have it stops.

        Args:
            up_to: look at no snapshot that ends behind it.
        """
        for index, term in self._logs:
            if up_to is not None and index > up_to:
                continue
            if index >= len(disk.logs) or disk.logs[index].term != term:
                continue
            if index >= len(committed) or committed[index].term != term:
                return True
        return False

    def is_overtaken(self, disk: DiskLog, committed: list[Log]) -> bool:
        """Whether a server stands on a snapshot from outside that can never be committed: something else is."""
        for index, term in self._logs:
            if index < len(disk.logs) and disk.logs[index].term == term:
                other = committed[min(index, len(committed) - 1)]
                if other.term > term or (other.index == index and other.term != term):
                    return True
        return False
