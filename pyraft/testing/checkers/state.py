"""What the judge has seen of the cluster so far; it judges nothing.

What the judge knows of each server and each leadership; it judges nothing.

What is known of one server's disk: its log, also where a snapshot stands for it, and its members.

The log is kept whole here even where the server has dropped a prefix: what a snapshot covers
is committed, and so known.

The durable steps of a server that belong together, and whether runs stop between each two of them.

After a crash between two steps a start has to finish what the first one began, or to go on as if it had never been;
nobody knows that it does unless runs stop there.  A window counts as hit when a process died with its first step
durable, and its second one under way and not there afterwards.

A simulated disk takes each step whole.  What is inside a step on a real one, the tests of the stores cut apart at
every call: the journal's sectors and its way into LMDB (tests/unit/logstore/test_journal.py, test_lmdb_store.py), and a
snapshot's files, its rename and the flush of its folder (tests/unit/snapshots/test_file_store_crashes.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from hashlib import blake2b
from typing import Any, Protocol

from ...config import Config
from ...configuration import Configuration, decode_configuration
from ...core.rules.election import Ballot
from ...core.state.node_state import BALLOT_KEY, RaftState, load_ballot
from ...errors import CorruptStoreError
from ...log import Log, LogType
from ...logstore.base import StableStore
from ...snapshots.base import SnapshotMeta
from ..sim.disk import StoredSnapshot, Transaction
from ..sim.network import SimNetwork
from ..sim.scheduler import Scheduler
from ..sim.server import SimServer


class ClusterView(Protocol):
    """The part of a simulated cluster that checkers may use. They observe it and never drive it."""

    scheduler: Scheduler
    network: SimNetwork
    servers: dict[str, SimServer]
    config: Config
    configuration: Configuration
    is_recovering: bool

    @property
    def now(self) -> float: ...

    def describe(self) -> str: ...

    def written_anew(self, state: bytes) -> bytes: ...


class Observations(Protocol):
    """The part of ``Judge`` that any checker may query.

    A checker that also calls other checkers extends this protocol with the ones that it needs.
    """

    @property
    def committed(self) -> list[Log]: ...

    @property
    def last_term(self) -> int: ...

    @property
    def members(self) -> Configuration: ...

    def seen(self, server: str) -> Seen: ...

    def leader_of(self, term: int) -> str | None: ...

    def is_lost(self, server: SimServer) -> bool: ...


class Known:
    """Shared by the judge's parts.

    Attributes:
        servers: what is known of each.
        leaders: who led, by term.
        reigns: the same, with the log that the leader began with.
        last_term: the latest term that had a leader.
        votes: who voted, by term and candidate.
        logs: the bytes of each entry and the term of the one before, by index and term.
        answers: which server was first to answer an entry, and what, by index and term.
        committed: every committed entry, by index; the first writer wins.
        committed_in: in which leader's term, by index.
        places: the indexes of committed commands.
        refused: commands that were in nobody's log.
        open: commands whose client does not know.
    """

    def __init__(self) -> None:
        self.servers: dict[str, Seen] = {}
        self.committed: list[Log] = [Log()]
        self.committed_in: list[int] = [0]
        self.places: dict[bytes, int] = {}
        self.refused: dict[bytes, None] = {}
        self.open: dict[bytes, None] = {}
        self.begin_terms()

    def begin_terms(self) -> None:
        """What was done in which term counts no more: all who knew of it are lost."""
        self.last_term = 0
        self.leaders: dict[int, str] = {}
        self.reigns: dict[int, Reign] = {}
        self.votes: dict[tuple[int, str], dict[str, None]] = {}
        self.logs: dict[tuple[int, int], tuple[bytes, int]] = {}
        self.answers: dict[tuple[int, int], tuple[str, str]] = {}

    def seen(self, server: str) -> Seen:
        """What is known of the server."""
        seen = self.servers.get(server)
        if seen is None:
            seen = self.servers[server] = Seen()
        return seen


class Seen:
    """What is known of one server, through all its incarnations.

    Attributes:
        disk: the durable log and snapshot.  Its end identifies all of it, as long as I3 holds.
        former: those before the disk was replaced.
        came_at: how much was committed when it got an empty disk, to be added again.
        ballot: the durable one.
        acked: (term, index) up to which it has acknowledged entries.
        led_in: the latest term in which it led.
        got_snapshot: a leader's snapshot stands for the beginning of its log.
        is_damaged: a bit was flipped, and nobody has met it yet.
        role, goes_by, commit, applied: role, ballot and indexes as the present incarnation publishes
            them.
        results: what its FSM answered, by index.
        restores: how often its FSM began to take another state.
        trial_waited: a backup was on its way to the FSM when that last answered a command.
        snapshot_waited: the index of the newest snapshot then; above what is applied, it was on its way, too.
        stored_unacked: entries are durable that it has not acknowledged yet.
        latest_step, steps: the latest durable step, None before the first, and how many there were.
        stood_in_vain: how often it was a candidate, and then a follower.
        gave_up_stranded: it stopped by itself when something else was committed than the snapshot it stood on.
    """

    def __init__(self) -> None:
        self.disk = DiskLog()
        self.former = DiskLog()
        self.came_at = 0
        self.ballot = Ballot()
        self.acked = (0, 0)
        self.led_in = 0
        self.is_damaged = False
        self.got_snapshot = False
        self.latest_step: Step | None = None
        self.steps = 0
        self.stood_in_vain = 0
        self.begin()

    def begin(self) -> None:
        """A new incarnation: what is not durable begins anew."""
        self.role = RaftState.FOLLOWER
        self.goes_by = Ballot()
        self.commit = 0
        self.applied = 0
        self.results: dict[int, Any] = {}
        self.restores = 0
        self.trial_waited = False
        self.snapshot_waited = 0
        self.stored_unacked = False
        self.gave_up_stranded = False
        self.wrote_for = 0.0  # seconds that its latest write as a leader took

    def holds(self, index: int, term: int) -> bool:
        """Whether that entry, and so all before it, is on its disk or was on the one before."""
        return self.disk.holds(index, term) or self.former.holds(index, term)

    @property
    def logs(self) -> list[Log]:
        """The durable log, by index, with what a snapshot covers."""
        return self.disk.logs


class Reign:
    """One leadership: who, and the log it began with."""

    __slots__ = ("leader", "term", "terms")

    def __init__(self, leader: str, term: int, logs: list[Log]) -> None:
        self.leader = leader
        self.term = term
        self.terms = [log.term for log in logs]  # of the entries, by index

    def holds(self, index: int, term: int) -> bool:
        """Whether the leader's log has an entry of ``term`` at ``index``."""
        return term == self.term or (index < len(self.terms) and self.terms[index] == term)


def ballot_in(transaction: Transaction) -> Ballot:
    """The ballot that a transaction stores."""
    return load_ballot(_Values(transaction))


class _Values(StableStore):
    """The values that one transaction sets, as a store."""

    def __init__(self, transaction: Transaction) -> None:
        self._values = dict(transaction.values)

    def get(self, key: bytes) -> bytes | None:
        return self._values.get(key)

    def set(self, key: bytes, value: bytes) -> None:
        self._values[key] = value


class DiskLog:
    """One server's durable log.

    Attributes:
        logs: by index, from a dummy at 0 on, with what a snapshot covers.
        first: of the oldest entry that is really on the disk.
        snapshot: the newest durable one.
        snapshots: all that ever were, by index and term.
        covered: up to where the latest of those ends that the log agrees with.
    """

    def __init__(self) -> None:
        self.logs: list[Log] = [Log()]
        self.first = 1
        self.snapshot: SnapshotMeta | None = None
        self.snapshots: dict[tuple[int, int], SnapshotMeta] = {}
        self.covered = 0
        self._is_foreign = False  # the snapshot is from outside: it counts once the log stands on it
        self._members: list[tuple[int, Configuration]] = [(0, Configuration())]

    @property
    def members(self) -> Configuration:
        """The configuration in force: the latest in the log."""
        return self._members[-1][1]

    @property
    def former_members(self) -> Configuration:
        """The configuration before that one; empty if there is none."""
        return self._members[max(len(self._members) - 2, 0)][1]

    @property
    def members_index(self) -> int:
        """The log index of that configuration."""
        return self._members[-1][0]

    def append(self, log: Log) -> None:
        self.logs.append(log)
        if (log.index, log.term) in self.snapshots:  # which was durable before its last entry
            self.covered = max(self.covered, log.index)
        if log.type is LogType.CONFIGURATION:
            with suppress(CorruptStoreError):  # the server is to complain about that
                self._members.append((log.index, decode_configuration(log.data)))

    def cut(self, first: int) -> None:
        """Drop the entries from ``first`` on."""
        del self.logs[first:]
        while self._members[-1][0] >= first:
            self._members.pop()

    def stand_on(self, index: int, committed: list[Log]) -> None:
        """Nothing is left but a snapshot that ends at ``index``."""
        common = min(index, len(self.logs) - 1)
        while common and self.logs[common].term != committed[common].term:
            common -= 1
        self.cut(common + 1)
        for log in committed[common + 1 : index + 1]:
            self.append(log)
        self.first = index + 1
        self.covered = max(self.covered, index)

    def go_by(self, configuration: Configuration, index: int) -> None:
        """The snapshot that the log stands on brings the configuration of ``index``, where no entry of one may be."""
        if self._members[-1] != (index, configuration):
            self._members = [known for known in self._members if known[0] < index]
            self._members.append((index, configuration))

    def keep(self, snapshot: SnapshotMeta, is_foreign: bool = False) -> None:
        """A snapshot is durable; ``is_foreign``: one from outside."""
        kept = self.snapshot
        self.snapshots[snapshot.index, snapshot.term] = snapshot
        if kept is None or (kept.term, kept.index) < (snapshot.term, snapshot.index):
            self.snapshot, self._is_foreign = snapshot, is_foreign
        if self.holds_itself(snapshot):
            self.covered = max(self.covered, snapshot.index)

    def holds_itself(self, snapshot: SnapshotMeta) -> bool:
        """Whether the log reaches to the snapshot's end and agrees with it there."""
        return snapshot.index < len(self.logs) and self.logs[snapshot.index].term == snapshot.term

    def holds(self, index: int, term: int) -> bool:
        """Whether that entry is on the disk, or covered by a snapshot there."""
        if index < len(self.logs) and self.logs[index].term == term:
            return True
        return self.snapshot is not None and not self._is_foreign and index <= self.snapshot.index


class SnapshotWatch:
    """Snapshots of one index are equal, and of committed entries only."""

    def __init__(self, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._broken = broken
        self._states: dict[int, bytes] = {}
        self._recovered: list[tuple[int, Configuration]] = []
        self._committed: list[tuple[int, Configuration]] = []
        self._looked_at = 0  # of the committed entries those up to here

    def recovered(self, index: int, configuration: Configuration) -> None:
        """An operator puts ``configuration`` in force behind the entry at ``index``."""
        self._recovered.append((index, configuration))

    def _in_force_at(self, index: int, committed: list[Log]) -> tuple[Configuration, int]:
        """The latest committed configuration up to ``index``, and its own index."""
        for log in committed[self._looked_at + 1 :]:
            if log.type is LogType.CONFIGURATION:
                self._committed.append((log.index, decode_configuration(log.data)))
        self._looked_at = len(committed) - 1
        return next(
            ((known, at) for at, known in reversed(self._committed) if at <= index), (Configuration(), 0)
        )

    def kept(self, server: str, stored: StoredSnapshot, committed: list[Log]) -> None:
        """I5, I9: a snapshot is durable."""
        meta = stored.meta
        if meta.index >= len(committed) or committed[meta.index].term != meta.term:
            self._broken("I9", f"{server} keeps a snapshot of entry {meta.index}, which is not committed")
            return
        state = blake2b(stored.data, digest_size=8).digest()
        if self._states.setdefault(meta.index, state) != state:
            self._broken("I5", f"{server} keeps another state of entry {meta.index} than somebody did before")
        expected = self._in_force_at(meta.index, committed)
        for index, configuration in self._recovered:
            if expected[1] <= index <= meta.index:
                expected = configuration, index
        if (meta.configuration, meta.configuration_index) != expected:
            self._broken(
                "I10",
                f"{server} keeps a snapshot of entry {meta.index} with configuration {meta.configuration_index}, and "
                f"{expected[1]} was in force",
            )


class Step(Enum):
    """What one write makes durable."""

    BALLOT = "a ballot"
    ENTRIES = "new entries"
    REPLACEMENT = "other entries"
    COMPACTION = "a compaction"
    END_OF_LOG = "the end of the old log"
    OWN_SNAPSHOT = "an own snapshot"
    LEADERS_SNAPSHOT = "a leader's snapshot"


_NEIGHBOURS: dict[tuple[Step, Step], str] = {
    (Step.BALLOT, Step.BALLOT): "a term or a vote, and the next",
    (Step.BALLOT, Step.ENTRIES): "a new term, and its first entries",
    (Step.BALLOT, Step.REPLACEMENT): "a new term, and its leader's entries in the place of others",
    (Step.ENTRIES, Step.BALLOT): "entries, and a later term",
    (Step.ENTRIES, Step.ENTRIES): "entries, and the next",
    (Step.REPLACEMENT, Step.ENTRIES): "another leader's entries, and the next",
    (Step.ENTRIES, Step.OWN_SNAPSHOT): "entries, and a snapshot of what they did",
    (Step.OWN_SNAPSHOT, Step.COMPACTION): "a snapshot, and the end of some entries that it covers",
    (Step.OWN_SNAPSHOT, Step.ENTRIES): "a snapshot, and further entries while none of the old ones has gone",
    (Step.COMPACTION, Step.COMPACTION): "the end of some entries, and of more",
    (Step.COMPACTION, Step.ENTRIES): "a shorter log, and its next entries",
    (Step.COMPACTION, Step.BALLOT): "a shorter log, and a later term",
    (Step.BALLOT, Step.LEADERS_SNAPSHOT): "the leader's term, and its snapshot",
    (Step.LEADERS_SNAPSHOT, Step.END_OF_LOG): "a received snapshot, and the end of the log that it replaces",
    (Step.END_OF_LOG, Step.ENTRIES): "the end of the old log, and the first entries behind the snapshot",
}


_NAMES: dict[tuple[Step, Step | None], str] = {
    (first, second): f"stopped between {first.value} and {second.value}" for first, second in _NEIGHBOURS
}

WINDOWS: dict[str, str] = dict(zip(_NAMES.values(), _NEIGHBOURS.values(), strict=True))
"""What is on either side of each window, by the name under which it is counted."""


def never_hit(counts: Mapping[str, int]) -> list[str]:
    """The windows that ``counts`` lacks, in the table's order."""
    return [window for window in WINDOWS if not counts.get(window)]


def step_of(transaction: Transaction, before: Step | None) -> Step | None:
    """What ``transaction`` is after the step ``before``; None for what no start depends on."""
    if transaction.logs:
        return Step.ENTRIES if transaction.delete is None else Step.REPLACEMENT
    if transaction.delete is not None:
        return Step.END_OF_LOG if before is Step.LEADERS_SNAPSHOT else Step.COMPACTION
    return Step.BALLOT if any(key == BALLOT_KEY for key, _ in transaction.values) else before


def window_of(server: SimServer, seen: Seen) -> str | None:
    """The window in which the server is while its disk writes, None if that is none of the table's."""
    disk, before = server.disk, seen.latest_step
    if before is None:
        return None
    if disk.in_flight is not None:
        under_way = step_of(disk.in_flight, before)
    elif disk.closing:
        under_way = snapshot_step(disk.closing[0], seen)
    else:
        return None
    return _NAMES.get((before, under_way))


def snapshot_step(stored: StoredSnapshot, seen: Seen) -> Step:
    """Whose snapshot it is: a leader sends those that say something new."""
    return Step.LEADERS_SNAPSHOT if stored.meta.index > seen.commit else Step.OWN_SNAPSHOT


class Instant:
    """When something happened, and how long the server had been unable to act until then."""

    __slots__ = ("at", "excused")

    def __init__(self, at: float = 0.0, excused: float = 0.0) -> None:
        self.at = at
        self.excused = excused
