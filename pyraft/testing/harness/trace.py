"""Recording of the events in a simulated cluster: messages, disk writes, role changes, commits and faults.

Recording is passive, so a run is the same with and without it. Messages and writes are summarized in a short
notation for ``runner/replay.py``: ``t3`` is a term, ``#7`` a log index and ``c5`` a commit index.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Any

from ...core.state.node_state import HARD_STATE_KEY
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
from ..checkers.state import ClusterView, stored_hard_state
from ..sim.disk import StoredSnapshot, Transaction
from ..sim.server import SimServer
from ..sim.tasks import SimulationError

_MAX_EVENTS = 400_000  # older events are discarded


@dataclass(slots=True)
class TracedMessage:
    """A recorded message.

    Attributes:
        sent: The (virtual time, event number) at which it was sent.
        arrived: The same pair for each arrival: none if the message was lost, two if it was duplicated.
        is_idle: Whether it is a heartbeat, an empty append, or the response to either.
        is_rejection: Whether it is an AppendEntries response that reports failure.
    """

    number: int
    src: str
    dst: str
    summary: str
    is_idle: bool
    sent: tuple[float, int]
    arrived: list[tuple[float, int]] = field(default_factory=list)
    is_rejection: bool = False


@dataclass(slots=True)
class TraceEvent:
    """A recorded event.

    Attributes:
        kind: One of sent, arrived, write, role, commit, fault, note or failure.
        server: The ID of the server concerned, or "" for a cluster-wide event.
    """

    number: int
    time: float
    step: int
    kind: str
    server: str
    summary: str
    message: TracedMessage | None = None


class Recorder:
    """An observer that records the events of one cluster.

    Attributes:
        events: The most recent events, oldest first.
        dropped: The number of older events that were discarded.
    """

    def __init__(self, until_step: int | None = None) -> None:
        """Create a recorder. The first event at or after the scheduler's step ``until_step`` stops the simulation."""
        self.events: deque[TraceEvent] = deque(maxlen=_MAX_EVENTS)
        self._until_step = until_step
        # Keyed by id(). Each value keeps the original message alive, so that its id() is not reused.
        self._messages: dict[int, tuple[object, TracedMessage]] = {}
        self._published: dict[str, tuple[str, int]] = {}  # the last recorded role and term, by server
        self._commits: dict[str, int] = {}  # the last recorded commit index, by incarnation
        self._count = 0

    @property
    def dropped(self) -> int:
        return self._count - len(self.events)

    def attach(self, cluster: ClusterView) -> None:
        """Start recording. The cluster calls this before it starts the first server."""
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        cluster.network.watchers.append(self)
        cluster.network.journal = self
        for server in cluster.servers.values():
            server.disk.watchers.append(self)
        cluster.scheduler.events = _Tap(self._on_scheduler_event, cluster.scheduler.events)

    # -- network events --------------------------------------------------------------------------

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        self._sent(src, dst, request, is_idle(request))

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        self._sent(src, dst, response, is_idle(request))

    def follow(self, message: object, arrive: Callable[[], None]) -> Callable[[], None]:
        """Wrap the delivery callback ``arrive`` so that it records the arrival."""
        _, traced = self._messages.pop(id(message), (None, None))
        if traced is None:
            return arrive

        def arrived() -> None:
            traced.arrived.append((self._scheduler.time, self._count))
            self._add("arrived", traced.dst, traced.summary, traced)
            arrive()

        return arrived

    def _sent(self, src: str, dst: str, message: AnyRequest | AnyResponse, idle: bool) -> None:
        source, target = src.split(":")[0], dst.split(":")[0]
        self._poll_server(source)
        summary = self._scheduler.without_preemption(lambda: format_message(message))
        sent = self._scheduler.time, self._count
        traced = TracedMessage(self._count, source, target, summary, idle, sent)
        traced.is_rejection = isinstance(message, AppendEntriesResponse) and not message.success
        self._messages[id(message)] = message, traced
        self._add("sent", source, summary, traced)

    # -- disk and scheduler events ---------------------------------------------------------------

    def disk_changed(self, server: str, transaction: Transaction) -> None:
        self._poll_server(server)
        self._add(
            "write", server, self._scheduler.without_preemption(lambda: format_transaction(transaction))
        )

    def snapshot_stored(self, server: str, snapshot: StoredSnapshot) -> None:
        meta = snapshot.meta
        self._add("write", server, f"snapshot at entry {meta.index}, term {meta.term}")

    def disk_wiped(self, server: str) -> None:
        """Do nothing, because the scheduler's event log already reports the wipe."""

    def _on_scheduler_event(self, event: tuple[Any, ...]) -> None:
        _, _, name, *details = event
        if name == "commit":  # a disk commit, which disk_changed() records in more detail
            return
        kind = name if name in ("fault", "failure") else "note"
        server, summary = "", f"{name} {' '.join(str(detail) for detail in details)}".strip()
        if len(details) == 1 and isinstance(details[0], str):
            server_id = details[0].split("#")[0]  # an incarnation is named like "n1#2"
            if server_id in self._cluster.servers:
                server, summary = server_id, name
        self._add(kind, server, summary)

    # -- role and commit index changes -----------------------------------------------------------

    def _poll_server(self, id: str) -> None:
        server = self._cluster.servers[id]
        if server.raft is not None and server.is_up:
            self._scheduler.without_preemption(lambda: self._record_changes(server))

    def _record_changes(self, server: SimServer) -> None:
        raft = server.raft
        assert raft is not None
        role, term, commit = str(raft.state), raft.term, raft.commit_index
        if self._published.get(server.id) != (role, term):
            self._published[server.id] = role, term
            self._add("role", server.id, f"{role} t{term}")
        previous = self._commits.get(server.group.name, 0)
        if commit != previous:
            self._commits[server.group.name] = commit
            self._add("commit", server.id, f"commit index #{commit}")

    def _add(self, kind: str, server: str, summary: str, message: TracedMessage | None = None) -> None:
        scheduler = self._scheduler
        self.events.append(
            TraceEvent(self._count, scheduler.time, scheduler.steps, kind, server, summary, message)
        )
        self._count += 1
        if self._until_step is not None and scheduler.steps >= self._until_step:
            self._until_step = None
            scheduler.fail(
                ReachedStep(f"stopped at step {scheduler.steps}, as requested\n{scheduler.stacks()}")
            )


class ReachedStep(SimulationError):
    """The simulation reached the step at which the user requested it to stop."""


class _Tap(deque[tuple[Any, ...]]):
    """A replacement for the scheduler's event log that also passes each event to a callback."""

    def __init__(self, callback: Callable[[tuple[Any, ...]], None], events: deque[tuple[Any, ...]]) -> None:
        super().__init__(events, events.maxlen)
        self._callback = callback

    def append(self, event: tuple[Any, ...]) -> None:
        super().append(event)
        self._callback(event)


def format_message(message: AnyRequest | AnyResponse) -> str:
    """Summarize a message, for example as ``append t3 after #4/t2: #5..#7/t3 c4``."""
    match message:
        case AppendEntriesRequest() if message.is_heartbeat:
            return f"heartbeat t{message.term}"
        case AppendEntriesRequest():
            entries = f": {format_entries(message.entries)}" if message.entries else ""
            previous = f"#{message.prev_log_entry}/t{message.prev_log_term}"
            return f"append t{message.term} after {previous}{entries} c{message.leader_commit_index}"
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
    return f"{name}{_format_numeric_fields(message)}"


def _format_numeric_fields(message: object) -> str:
    """Format a message's integer and boolean fields as ``name=value`` pairs."""
    if not is_dataclass(message):
        return ""
    values = [(field.name, getattr(message, field.name)) for field in fields(message)]
    return "".join(f" {name}={value}" for name, value in values if isinstance(value, int))


def is_idle(message: AnyRequest | AnyResponse) -> bool:
    """Return whether a message is a heartbeat or an append without entries."""
    return isinstance(message, AppendEntriesRequest) and not message.entries


def format_entries(entries: Sequence[Log]) -> str:
    """Summarize entries, for example as ``#5..#7/t2``, followed by any types other than command."""
    first, last = entries[0], entries[-1]
    numbers = f"#{first.index}" if len(entries) == 1 else f"#{first.index}..#{last.index}"
    terms = f"t{first.term}" if first.term == last.term else f"t{first.term}..t{last.term}"
    kinds = list(dict.fromkeys(log.type.name.lower() for log in entries if log.type is not LogType.COMMAND))
    return f"{numbers}/{terms}" + "".join(f" {kind}" for kind in kinds)


def format_transaction(transaction: Transaction) -> str:
    """Summarize a transaction, for example as ``drop #5..#9, store #5/t4`` or ``state t4 vote n2``."""
    parts = []
    if transaction.delete is not None:
        parts.append(f"drop #{transaction.delete[0]}..#{transaction.delete[1]}")
    if transaction.logs:
        parts.append(f"store {format_entries(transaction.logs)}")
    for key, _ in transaction.values:
        if key == HARD_STATE_KEY:
            hard_state = stored_hard_state(transaction)
            parts.append(
                f"state t{hard_state.term}"
                + (f" vote {hard_state.voted_for}" if hard_state.voted_for else "")
            )
        else:
            parts.append(f"set {key.decode(errors='replace')}")
    return ", ".join(parts)
