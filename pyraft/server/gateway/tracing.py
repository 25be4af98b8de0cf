"""One command through all threads and members, as spans of OpenTelemetry.

Nothing of it is in the log or in what members say to each other about it.  Each member remembers for a while when it
wrote and applied which entries.  Once a command of a trace is done, the leader tells the others at which index it is,
and each hands in its own spans, with the times at which that was.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, NamedTuple

from ...client.tracing import headers_of
from ...errors import RaftError
from ...futures import IndexFuture, RaftFuture
from ...store.codec import pack

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Tracer

    from ...raft import Raft
    from ...runtime import Inbox, Runtime, Task
    from ..http.messages import Request
    from .proposals import Order

_log = logging.getLogger(__name__)
_MOST_STEPS = 10_000
_MOST_AWAITED = 1_000
_TELL_SECONDS = 5.0


class Step(NamedTuple):
    """Entries were written to the log, or applied, together."""

    name: str
    first: int
    last: int
    began: int
    ended: int
    """Nanoseconds since 1970, on this member's clock."""


class _Traced(NamedTuple):
    """Entries that belong to the span ``parent``."""

    first: int
    last: int
    parent: str


class _Done(NamedTuple):
    """They are applied here, and this server leads."""

    entries: _Traced
    began: int
    ended: int


class _Told(NamedTuple):
    """A member has answered, or never will."""

    member: str


class _Stop:
    pass


class Tracing:
    """Of one member.  Methods may be called on any thread, and never block."""

    def __init__(self, tracer: Tracer, raft: Raft, runtime: Runtime) -> None:
        """Start the thread that makes the members' spans."""
        self._tracer = tracer
        self._raft = raft
        self._runtime = runtime
        self._id = raft.status().id
        self._steps: deque[Step] = deque(maxlen=_MOST_STEPS)
        self._awaited: deque[_Traced] = deque(maxlen=_MOST_AWAITED)
        self._to_tell: dict[str, deque[_Traced]] = {}  # of members that are being told something
        name = f"pyraft-{self._id}-tracing"
        self._inbox: Inbox = runtime.inbox(name)
        self._task: Task = runtime.spawn(name, self._run)
        raft.follow_entries(self._note)

    def stop(self) -> None:
        """End the thread, after what it has been told."""
        self._raft.follow_entries(None)
        self._inbox.put(_Stop())
        self._task.join(5.0)

    def request(self, request: Request, label: str) -> AbstractContextManager[Any]:
        """A span around the answer to ``request``, in the trace that its headers name."""
        from opentelemetry import trace

        parent = None
        if not trace.get_current_span().get_span_context().is_valid:  # else whoever is in front has begun one
            parent = _context_of(request.header("traceparent") or "")
        about = {"pyraft.server": self._id}
        span: AbstractContextManager[Any] = self._tracer.start_as_current_span(
            f"{request.method} {label}", parent, trace.SpanKind.SERVER, about
        )
        return span

    def mark(self, order: Order) -> Order:
        """``order`` with the span of whoever gives it, if that is recorded.  Who does not know it ignores it."""
        from opentelemetry import trace

        span = trace.get_current_span().get_span_context()
        if not span.is_valid or not span.trace_flags.sampled:
            return order
        return [*order, headers_of(span)["traceparent"]]

    def follow(self, order: Order, futures: Sequence[RaftFuture[Any]]) -> None:
        """``order`` has become these commands, in order, and this server leads."""
        if not futures or not isinstance(order[-1], str):
            return
        began = self._runtime.wall_time_ns()

        def done(_: object) -> None:
            indexes = [_index_of(future) for future in futures]
            if all(indexes):
                entries = _Traced(min(indexes), max(indexes), order[-1])
                self._inbox.put(_Done(entries, began, self._runtime.wall_time_ns()))

        futures[-1].add_done_callback(done)

    def hear(self, traced: Sequence[Any]) -> None:
        """The leader says which entries belong to which span: ``[first, last, span]`` of each."""
        for one in traced:
            match one:
                case [int(first), int(last), str(parent), *_]:
                    self._inbox.put(_Traced(first, last, parent))

    def _note(self, name: str, first: int, last: int, seconds: float) -> None:
        now = self._runtime.wall_time_ns()
        self._inbox.put(Step(name, first, last, now - int(seconds * 1e9), now))

    # -- the thread --------------------------------------------------------------------------------

    def _run(self) -> None:
        while not isinstance(event := self._inbox.take(None), _Stop):
            try:
                self._take(event)
            except Exception:  # of the program's span processors: else the inbox would grow without end
                _log.exception("a span was not made")

    def _take(self, event: Any) -> None:
        match event:
            case Step():
                self._take_step(event)
            case _Traced():
                self._take_entries(event)
            case _Done():
                self._take_in(event)
            case _Told():
                self._tell(event.member, self._to_tell.pop(event.member, ()))

    def _take_in(self, done: _Done) -> None:
        """Make the leader's span, and let every member add what it did."""
        first, last, _ = done.entries
        span = self._make("pyraft commit", done.entries, done.began, done.ended)
        if span is None:
            return
        traced = _Traced(first, last, span)
        self._take_entries(traced)
        for member in self._raft.status().configuration.servers:
            if member.id in self._to_tell:
                self._to_tell[member.id].append(traced)
            elif member.id != self._id:
                self._tell(member.id, [traced])

    def _tell(self, member: str, traced: Iterable[_Traced]) -> None:
        """One question at a time for each: there is little room for them, and commands need it."""
        entries = [list(one) for one in traced]
        if not entries:
            return
        try:
            future = self._raft.ask(member, pack([1, "trace", entries]), _TELL_SECONDS)
        except RaftError:  # it is shut down
            return
        self._to_tell[member] = deque(maxlen=_MOST_AWAITED)

        def done(_: object) -> None:
            future.exception()  # an older member does not know the question
            self._inbox.put(_Told(member))

        future.add_done_callback(done)

    def _take_entries(self, entries: _Traced) -> None:
        earlier = set()
        is_applied = False
        for step in reversed(self._steps):
            self._add(step, entries)
            is_applied |= step.name == "apply" and step.last >= entries.last
            if step.last < entries.first:
                earlier.add(step.name)
                if len(earlier) == 2:  # written and applied: what is older is of no use
                    break
        if not is_applied:
            self._awaited.append(entries)  # we are behind

    def _take_step(self, step: Step) -> None:
        self._steps.append(step)
        if not self._awaited:
            return
        for entries in self._awaited:
            self._add(step, entries)
        if step.name == "apply":
            left = [entries for entries in self._awaited if entries.last > step.last]
            self._awaited = deque(left, _MOST_AWAITED)

    def _add(self, step: Step, entries: _Traced) -> None:
        if step.first <= entries.last and step.last >= entries.first:
            self._make(f"pyraft {step.name}", entries, step.began, step.ended)

    def _make(self, name: str, entries: _Traced, began: int, ended: int) -> str | None:
        context = _context_of(entries.parent)
        if context is None:
            return None
        about = {"pyraft.server": self._id, "pyraft.index": entries.first}
        if entries.last > entries.first:
            about["pyraft.last_index"] = entries.last
        span = self._tracer.start_span(name, context, attributes=about, start_time=began)
        span.end(ended)
        return headers_of(span.get_span_context())["traceparent"]


def _context_of(traceparent: str) -> Context | None:
    """The span that ``traceparent`` names, as a parent; None if it names none."""
    from opentelemetry import trace

    parts = traceparent.split("-")
    try:
        version, trace_id, span_id, flags = (int(part, 16) for part in parts[:4])
    except ValueError:
        return None
    span = trace.SpanContext(trace_id, span_id, True, trace.TraceFlags(flags))
    if version == 0xFF or not span.is_valid:
        return None
    return trace.set_span_in_context(trace.NonRecordingSpan(span))


def _index_of(future: RaftFuture[Any]) -> int:
    try:
        return future.index if isinstance(future, IndexFuture) else 0
    except Exception:  # it failed before it had one, or is not done
        return 0
