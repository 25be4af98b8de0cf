"""Writes down what happens in a simulated cluster: messages, disk writes, roles, commits, faults.

It only looks on: a run with a recorder has the digest of one without.

Messages and disk writes in a few words, for traces and diagrams.

``t3`` is a term, ``#7`` a log index, ``c5`` a commit index.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Any

from ...core.state.node_state import BALLOT_KEY
from ...log import Log, LogType
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
)
from ..checkers.state import ClusterView, ballot_in
from ..sim.disk import StoredSnapshot, Transaction
from ..sim.server import SimServer
from ..sim.tasks import SimulationError

_MOST = 400_000  # events that are kept, the latest ones


@dataclass(slots=True)
class Message:
    """One message on its way.

    Attributes:
        sent: (virtual time, place among the events) of its sending.
        arrived: the same of each arrival; none if it was lost, two if it was doubled.
        is_idle: whether it is a heartbeat or an empty append, or the answer to one.
    """

    number: int
    src: str
    dst: str
    words: str
    is_idle: bool
    sent: tuple[float, int]
    arrived: list[tuple[float, int]] = field(default_factory=list)


@dataclass(slots=True)
class Event:
    """Something that happened.

    Attributes:
        place: its number among all events.
        kind: sent, arrived, write, role, commit, fault, note or failure.
        server: on whom; "" = on none in particular.
    """

    place: int
    time: float
    step: int
    kind: str
    server: str
    words: str
    message: Message | None = None


class Recorder:
    """Sees everything of one cluster.

    Attributes:
        events: the latest ones, oldest first.
        dropped: how many older ones were not kept.
    """

    def __init__(self, until_step: int | None = None) -> None:
        """``until_step``: stop the simulation at the first event from this step on."""
        self.events: deque[Event] = deque(maxlen=_MOST)
        self._until_step = until_step
        self._messages: dict[int, tuple[object, Message]] = {}  # id() -> (the object, so that it stays; ours)
        self._published: dict[str, tuple[str, int]] = {}
        self._commits: dict[str, int] = {}
        self._count = 0

    @property
    def dropped(self) -> int:
        return self._count - len(self.events)

    def attach(self, cluster: ClusterView) -> None:
        """Begin to watch; called before the first server starts."""
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        cluster.network.watchers.append(self)
        cluster.network.journal = self
        for server in cluster.servers.values():
            server.disk.watchers.append(self)
        cluster.scheduler.events = _Tap(self._noted, cluster.scheduler.events)

    # -- what the network tells ------------------------------------------------------------------

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        self._sent(src, dst, request, is_idle(request))

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        self._sent(src, dst, response, is_idle(request))

    def follow(self, message: object, arrive: Callable[[], None]) -> Callable[[], None]:
        """``arrive``, which also tells this recorder."""
        _, known = self._messages.pop(id(message), (None, None))
        if known is None:
            return arrive

        def arrived() -> None:
            known.arrived.append((self._scheduler.time, self._count))
            self._add("arrived", known.dst, known.words, known)
            arrive()

        return arrived

    def _sent(self, src: str, dst: str, message: AnyRequest | AnyResponse, idle: bool) -> None:
        source, target = src.split(":")[0], dst.split(":")[0]
        self._look(source)
        words = self._undisturbed(lambda: message_words(message))
        sent = self._scheduler.time, self._count
        known = Message(self._count, source, target, words, idle, sent)
        self._messages[id(message)] = message, known
        self._add("sent", source, words, known)

    # -- what disks and the scheduler tell ---------------------------------------------------------

    def disk_changed(self, server: str, transaction: Transaction) -> None:
        self._look(server)
        self._add("write", server, self._undisturbed(lambda: write_words(transaction)))

    def snapshot_kept(self, server: str, snapshot: StoredSnapshot) -> None:
        meta = snapshot.meta
        self._add("write", server, f"snapshot of entry {meta.index} of term {meta.term}")

    def disk_wiped(self, server: str) -> None:
        """Told by a note as well."""

    def _noted(self, event: tuple[Any, ...]) -> None:
        _, _, what, *details = event
        if what == "commit":  # of a disk: ``disk_changed`` says more
            return
        kind = what if what in ("fault", "failure") else "note"
        server, words = "", f"{what} {' '.join(str(detail) for detail in details)}".strip()
        if len(details) == 1 and isinstance(details[0], str):
            place = details[0].split("#")[0]
            if place in self._cluster.servers:
                server, words = place, what
        self._add(kind, server, words)

    # -- what servers publish ----------------------------------------------------------------------

    def _look(self, id: str) -> None:
        server = self._cluster.servers[id]
        if server.raft is not None and server.is_up:
            self._undisturbed(lambda: self._compare(server))

    def _compare(self, server: SimServer) -> None:
        raft = server.raft
        assert raft is not None
        role, term, commit = str(raft.state), raft.term, raft.commit_index
        if self._published.get(server.id) != (role, term):
            self._published[server.id] = role, term
            self._add("role", server.id, f"{role} t{term}")
        before = self._commits.get(server.group.name, 0)
        if commit != before:
            self._commits[server.group.name] = commit
            self._add("commit", server.id, f"commit index #{commit}")

    def _undisturbed(self, look: Callable[[], Any]) -> Any:
        """Call ``look`` without switches between its lines, which are production code's."""
        scheduler = self._scheduler
        before, scheduler.undisturbed = scheduler.undisturbed, True
        try:
            return look()
        finally:
            scheduler.undisturbed = before

    def _add(self, kind: str, server: str, words: str, message: Message | None = None) -> None:
        scheduler = self._scheduler
        self.events.append(Event(self._count, scheduler.time, scheduler.steps, kind, server, words, message))
        self._count += 1
        if self._until_step is not None and scheduler.steps >= self._until_step:
            self._until_step = None
            scheduler.fail(ReachedStep(f"stopped at step {scheduler.steps}, as asked\n{scheduler.stacks()}"))


class ReachedStep(SimulationError):
    """The step up to which somebody wanted to look."""


class _Tap(deque[tuple[Any, ...]]):
    """The scheduler's events, which are told on as they come."""

    def __init__(self, tell: Callable[[tuple[Any, ...]], None], before: deque[tuple[Any, ...]]) -> None:
        super().__init__(before, before.maxlen)
        self._tell = tell

    def append(self, event: tuple[Any, ...]) -> None:
        super().append(event)
        self._tell(event)


def message_words(message: AnyRequest | AnyResponse) -> str:
    """For example ``append t3 after #4/t2: #5..#7 c4``."""
    match message:
        case AppendEntriesRequest() if message.is_heartbeat:
            return f"heartbeat t{message.term}"
        case AppendEntriesRequest():
            entries = f": {entry_words(message.entries)}" if message.entries else ""
            before = f"#{message.prev_log_entry}/t{message.prev_log_term}"
            return f"append t{message.term} after {before}{entries} c{message.leader_commit_index}"
        case AppendEntriesResponse():
            return f"{'ok' if message.success else 'no'} t{message.term} #{message.last_log}"
        case RequestVoteRequest():
            return f"vote? t{message.term} #{message.last_log_index}/t{message.last_log_term}"
        case RequestPreVoteRequest():
            return f"pre-vote? t{message.term} #{message.last_log_index}/t{message.last_log_term}"
        case RequestVoteResponse():
            return f"vote t{message.term} {'yes' if message.granted else 'no'}"
        case RequestPreVoteResponse():
            return f"pre-vote t{message.term} {'yes' if message.granted else 'no'}"
    name = type(message).__name__.removesuffix("Request")
    return f"{name}{_numbers(message)}"


def _numbers(message: object) -> str:
    """The fields of a message that are numbers or truth values, as ``name=value``."""
    if not is_dataclass(message):
        return ""
    values = [(field.name, getattr(message, field.name)) for field in fields(message)]
    return "".join(f" {name}={value}" for name, value in values if isinstance(value, int))


def is_idle(message: AnyRequest | AnyResponse) -> bool:
    """Whether it is a heartbeat, or news of a commit without entries."""
    return isinstance(message, AppendEntriesRequest) and not message.entries


def entry_words(entries: Sequence[Log]) -> str:
    """For example ``#5..#7/t2``, with what is no command by its type."""
    first, last = entries[0], entries[-1]
    numbers = f"#{first.index}" if len(entries) == 1 else f"#{first.index}..#{last.index}"
    terms = f"t{first.term}" if first.term == last.term else f"t{first.term}..t{last.term}"
    kinds = list(dict.fromkeys(log.type.name.lower() for log in entries if log.type is not LogType.COMMAND))
    return f"{numbers}/{terms}" + "".join(f" {kind}" for kind in kinds)


def write_words(transaction: Transaction) -> str:
    """For example ``drop #5..#9, store #5/t4`` or ``ballot t4 for n2``."""
    words = []
    if transaction.delete is not None:
        words.append(f"drop #{transaction.delete[0]}..#{transaction.delete[1]}")
    if transaction.logs:
        words.append(f"store {entry_words(transaction.logs)}")
    for key, _ in transaction.values:
        if key == BALLOT_KEY:
            ballot = ballot_in(transaction)
            words.append(f"ballot t{ballot.term}" + (f" for {ballot.voted_for}" if ballot.voted_for else ""))
        else:
            words.append(f"set {key.decode(errors='replace')}")
    return ", ".join(words)
