"""Replay of a scenario as an event trace or as a sequence diagram.

The diagram has one column per server. Time runs downward, and messages are arrows::

    0.3587  |                    * is Candidate t2    |
    0.3588  |<---vote? t2 #1/t1--|                    |
    0.3589  [state t2 vote n2]   |                    |

An arrow that ends in ``x`` is a lost message. A label such as ``m12`` links a send to its arrival further
down. Heartbeats and empty appends are omitted. A long run is shortened to its final rows and the key events
that precede them.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from ...fsm import FSM
from ..checkers.linearizability import Operation
from ..harness.cluster import EVENTS_HEADING
from ..harness.trace import ReachedStep, Recorder, TracedMessage, TraceEvent
from ..scenario import RunResult, Scenario, run_scenario

_TIME_WIDTH = 11  # width of the time column, in characters
_MIN_COLUMN_WIDTH = 22
_MAX_COLUMN_WIDTH = 34
_LINE_WIDTH = 118


def replay(
    scenario: Scenario,
    emit: Callable[[str], None],
    fsm: Callable[[], FSM] | None = None,
    messages: bool = False,
    until_step: int | None = None,
) -> RunResult:
    """Run ``scenario``, then pass its events to ``emit`` line by line, followed by the outcome.

    Args:
        messages: Whether to include messages and disk writes.
        until_step: A step at which to stop and output the state of every server.
    """
    recorder = Recorder(until_step)
    result = run_scenario(scenario, fsm, recorder)
    emit(headline(scenario))
    if recorder.dropped:
        emit(f"(the first {recorder.dropped} events were discarded)")
    for event in recorder.events:
        line = _line(event, messages)
        if line:
            emit(line)
    for line in format_outcome(result):
        emit(line)
    return result


def replay_as_diagram(
    scenario: Scenario, fsm: Callable[[], FSM] | None = None, max_rows: int = 90
) -> list[str]:
    """Run ``scenario`` and return the lines of its sequence diagram, followed by the outcome."""
    recorder = Recorder()
    result = run_scenario(scenario, fsm, recorder)
    servers = [f"n{number}" for number in range(1, scenario.servers + 1)]
    drawn = diagram(servers, recorder.events, result.history, max_rows)
    return [headline(scenario), *drawn, *format_outcome(result)]


def headline(scenario: Scenario) -> str:
    faults = ", ".join(spec.kind for spec in scenario.faults if spec.only != ()) or "none"
    policy = replace(scenario, calm=()).make_policy()
    ranges = f", {len(scenario.calm)} ranges without preemption" if scenario.calm else ""
    preemption = f", line preemption {scenario.preempt_lines:g}" if scenario.preempt_lines else ""
    return (
        f"seed {scenario.seed}: {scenario.servers} servers, {scenario.seconds:g} virtual s, "
        f"{len(scenario.clients)} clients, {policy!r}{ranges}{preemption}, faults: {faults}"
    )


def format_outcome(result: RunResult) -> list[str]:
    """Return the lines that describe a run's outcome, including the servers' states if it failed."""
    failure = result.failure
    position = f"at {result.virtual_seconds:.6f} virtual s, step {result.steps}, digest {result.digest:016x}"
    if failure is None:
        return [f"passed {position}"]
    notes = [note.split(EVENTS_HEADING)[0] for note in getattr(failure, "__notes__", [])]
    if isinstance(failure, ReachedStep):
        return [str(failure).rstrip(), *notes]
    cause = failure.__cause__
    cause_lines = [f"caused by {type(cause).__name__}: {cause}"] if cause is not None else []
    return [f"FAILED {position}", f"{type(failure).__name__}: {failure}", *cause_lines, *notes]


def _line(event: TraceEvent, messages: bool) -> str:
    server = event.server or "-"
    prefix = f"{event.time:11.6f} {event.step:8d}  {server:4}"
    match event.kind:
        case "sent" if messages and event.message is not None:
            message = event.message
            suffix = "" if message.arrived else "  (never arrives)"
            return f"{prefix} -> {message.dst}: {event.summary}{suffix}"
        case "arrived" if messages and event.message is not None:
            return f"{prefix} <- {event.message.src}: {event.summary}"
        case "sent" | "arrived":
            return ""
        case "write":
            return f"{prefix} disk: {event.summary}" if messages else ""
        case "role":
            return f"{prefix} is {event.summary}"
        case "failure":
            return f"{prefix} !! {event.summary[:200]}"
        case "fault":
            return f"{prefix} ** {event.summary}"
    return f"{prefix} {event.summary}"


@dataclass
class _Row:
    time: float
    order: float
    text: str
    is_key_event: bool
    """Whether the row is kept when the diagram is shortened, as role changes, faults and crashes are."""


def diagram(
    servers: Sequence[str],
    events: Iterable[TraceEvent],
    history: Sequence[Operation] = (),
    max_rows: int = 90,
) -> list[str]:
    """Return the lines of a sequence diagram.

    Args:
        history: Client operations to show among the events.
        max_rows: The approximate maximum number of rows.
    """
    drawing = _Drawing(servers)
    rows = drawing.rows([event for event in events if _is_shown(event)])
    rows += [row for operation in history for row in _operation_rows(operation)]
    rows.sort(key=lambda row: (row.time, row.order))
    return [drawing.head(), *(row.text for row in _shortened(rows, max_rows))]


def _is_shown(event: TraceEvent) -> bool:
    message = event.message
    if message is None:
        return not (event.kind == "note" and event.summary.startswith(("commit", "failure")))
    return not message.is_idle or message.is_rejection


def _shortened(rows: list[_Row], max_rows: int) -> list[_Row]:
    if len(rows) <= max_rows:
        return rows
    tail = rows[-(max_rows * 2 // 3) :]
    earlier = rows[: len(rows) - len(tail)]
    key_rows = [row for row in earlier if row.is_key_event][-(max_rows // 3) :]
    omitted = len(earlier) - len(key_rows)
    gap = f"{'':{_TIME_WIDTH}}... {omitted} lines omitted; only key events are shown above ..."
    return [*key_rows, _Row(0.0, 0.0, gap, False), *tail]


class _Drawing:
    def __init__(self, servers: Sequence[str]) -> None:
        self._servers = list(servers)
        width = (_LINE_WIDTH - _TIME_WIDTH) // max(len(self._servers), 1)
        self._width = min(max(width, _MIN_COLUMN_WIDTH), _MAX_COLUMN_WIDTH)

    def head(self) -> str:
        return (
            f"{'time':{_TIME_WIDTH}}"
            + "".join(f"{server:{self._width}}" for server in self._servers).rstrip()
        )

    def rows(self, events: Sequence[TraceEvent]) -> list[_Row]:
        drawn: list[_Row] = []
        activity = self._activity_by_server(events)
        for event in events:
            message = event.message
            if message is None:
                drawn.append(self._event_row(event))
            elif event.kind == "sent":
                drawn += self._sending(event, message, activity)
            else:
                drawn.append(self._arrival(event, message, activity))
        return drawn

    def _activity_by_server(self, events: Sequence[TraceEvent]) -> dict[str, list[int]]:
        """Return, for each server, the numbers of its displayed events other than sends."""
        activity: dict[str, list[int]] = {server: [] for server in self._servers}
        for event in events:
            if event.kind != "sent" and event.server:
                activity[event.server].append(event.number)
        return activity

    def _is_direct(self, message: TracedMessage, activity: dict[str, list[int]]) -> bool:
        """Return whether the sender is idle until the message arrives, so that one arrow can show both."""
        sent, arrived = message.sent[1], message.arrived[0][1]  # event numbers
        return not any(sent < number < arrived for number in activity[message.src])

    def _sending(
        self, event: TraceEvent, message: TracedMessage, activity: dict[str, list[int]]
    ) -> list[_Row]:
        if not message.arrived:
            return [self._row(event, self._arrow(message, message.summary, lost=True))]
        if self._is_direct(message, activity):
            return []  # the arrow is drawn at the arrival
        text = f"o m{message.number} to {message.dst}: {message.summary}"
        return [self._row(event, self._in_column(message.src, text))]

    def _arrival(self, event: TraceEvent, message: TracedMessage, activity: dict[str, list[int]]) -> _Row:
        text = message.summary
        if event.number != message.arrived[0][1]:
            text = f"duplicate m{message.number} {text}"
        elif not self._is_direct(message, activity):
            text = f"m{message.number} {text}"
        return self._row(event, self._arrow(message, text))

    def _event_row(self, event: TraceEvent) -> _Row:
        is_key_event = event.kind in ("role", "fault", "note", "failure")
        if not event.server:
            mark = "!!" if event.kind == "failure" else "=="
            first = event.summary.split("\\n")[0].split("\n")[0]
            return self._row(event, f"{mark} {first} {mark}"[: _LINE_WIDTH - _TIME_WIDTH], is_key_event)
        text = {
            "role": f"* is {event.summary}",
            "write": f"[{event.summary}]",
            "commit": f": {event.summary}",
        }.get(event.kind, f"== {event.summary} ==")
        return self._row(event, self._in_column(event.server, text), is_key_event)

    def _row(self, event: TraceEvent, text: str, is_key_event: bool = False) -> _Row:
        return _Row(event.time, event.number, f"{event.time:<{_TIME_WIDTH}.6f}{text}".rstrip(), is_key_event)

    def _column(self, server: str) -> int:
        return self._servers.index(server) * self._width

    def _in_column(self, server: str, text: str) -> str:
        """Return a row with text in a server's column. Long text overwrites the columns to its right."""
        line = list(self._lifelines())
        column = self._column(server)
        line[column : column + len(text)] = text[: _LINE_WIDTH - _TIME_WIDTH - column]
        return "".join(line)

    def _arrow(self, message: TracedMessage, text: str, lost: bool = False) -> str:
        line = list(self._lifelines())
        src, dst = self._column(message.src), self._column(message.dst)
        left, right = min(src, dst), max(src, dst)
        label_width = right - left - 5
        label = text if len(text) <= label_width else text[: max(label_width - 2, 0)] + ".."
        body = label.center(right - left - 1, "-")
        line[left + 1 : right] = body
        tip = "x" if lost else ">" if dst > src else "<"
        line[right - 1 if dst > src else left + 1] = tip
        return "".join(line)

    def _lifelines(self) -> str:
        return ("|" + " " * (self._width - 1)) * len(self._servers)


def _operation_rows(operation: Operation) -> list[_Row]:
    request = " ".join(str(word) for word in operation.input)
    caller = f"{operation.client} {operation.key}"
    call_text = f"{operation.call:<{_TIME_WIDTH}.6f}({caller}: {request})"
    rows = [_Row(operation.call, 0.0, call_text, False)]
    if operation.returned != float("inf"):
        return_text = f"{operation.returned:<{_TIME_WIDTH}.6f}({caller}: {request} -> {operation.output!r})"
        # The large order places the return after all other rows with the same time.
        rows.append(_Row(operation.returned, 1e18, return_text, False))
    return rows
