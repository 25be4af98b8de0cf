"""Replays a scenario as an event trace or as a sequence diagram.

The diagram has one column per server. Time runs downward, and messages are arrows::

    0.3587  |                    * is Candidate t2    |
    0.3588  |<---vote? t2 #1/t1--|                    |
    0.3589  [state t2 vote n2]   |                    |

An arrow that ends in ``x`` is a lost message. A label such as ``m12`` links a send to its arrival further
down. Heartbeats and empty appends are omitted. A long run is shortened to its final rows and the key events
that precede them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from ...fsm import FSM
from ..checkers.linearizability import Operation
from ..harness.trace import Event, Message, ReachedStep, Recorder
from ..scenario import RunResult, Scenario, run_scenario

_TIME = 11  # width of the time column, in characters
_NARROWEST = 22
_WIDEST = 34
_LINE = 118


def replay(
    scenario: Scenario,
    tell: Callable[[str], None],
    fsm: Callable[[], FSM] | None = None,
    messages: bool = False,
    until_step: int | None = None,
) -> RunResult:
    """Run ``scenario``, then output its events line by line, followed by the outcome.

    Args:
        emit: A callback that receives each line.
        messages: Whether to include messages and disk writes.
        until_step: A step at which to stop and output the state of every server.
    """
    recorder = Recorder(until_step)
    result = run_scenario(scenario, fsm, recorder)
    tell(headline(scenario))
    if recorder.dropped:
        tell(f"(the first {recorder.dropped} events were discarded)")
    for event in recorder.events:
        line = _line(event, messages)
        if line:
            tell(line)
    for line in ending(result):
        tell(line)
    return result


def story(scenario: Scenario, fsm: Callable[[], FSM] | None = None, most_rows: int = 90) -> list[str]:
    """Run ``scenario`` and return the lines of its sequence diagram, followed by the outcome."""
    recorder = Recorder()
    result = run_scenario(scenario, fsm, recorder)
    servers = [f"n{number}" for number in range(1, scenario.servers + 1)]
    drawn = diagram(servers, recorder.events, result.history, most_rows)
    return [headline(scenario), *drawn, *ending(result)]


def headline(scenario: Scenario) -> str:
    """Return a one-line summary of the scenario."""
    faults = ", ".join(spec.kind for spec in scenario.faults if spec.only != ()) or "none"
    policy = replace(scenario, calm=()).make_policy()
    calm = f", {len(scenario.calm)} ranges without preemption" if scenario.calm else ""
    lines = f", line preemption {scenario.preempt_lines:g}" if scenario.preempt_lines else ""
    return (
        f"seed {scenario.seed}: {scenario.servers} servers, {scenario.seconds:g} virtual s, "
        f"{len(scenario.clients)} clients, {policy!r}{calm}{lines}, faults: {faults}"
    )


def ending(result: RunResult) -> list[str]:
    """Return the lines that describe a run's outcome, including the servers' states if it failed."""
    failure = result.failure
    moment = f"at {result.virtual_seconds:.6f} virtual s, step {result.steps}, digest {result.digest:016x}"
    if failure is None:
        return [f"passed {moment}"]
    notes = [note.split("\nlatest events:")[0] for note in getattr(failure, "__notes__", [])]
    if isinstance(failure, ReachedStep):
        return [str(failure).rstrip(), *notes]
    cause = failure.__cause__
    because = [f"caused by {type(cause).__name__}: {cause}"] if cause is not None else []
    return [f"FAILED {moment}", f"{type(failure).__name__}: {failure}", *because, *notes]


def _line(event: Event, messages: bool) -> str:
    who = event.server or "-"
    begin = f"{event.time:11.6f} {event.step:8d}  {who:4}"
    match event.kind:
        case "sent" if messages and event.message is not None:
            message = event.message
            fate = "" if message.arrived else "  (never arrives)"
            return f"{begin} -> {message.dst}: {event.words}{fate}"
        case "arrived" if messages and event.message is not None:
            return f"{begin} <- {event.message.src}: {event.words}"
        case "sent" | "arrived":
            return ""
        case "write":
            return f"{begin} disk: {event.words}" if messages else ""
        case "role":
            return f"{begin} is {event.words}"
        case "failure":
            return f"{begin} !! {event.words[:200]}"
        case "fault":
            return f"{begin} ** {event.words}"
    return f"{begin} {event.words}"


@dataclass
class _Row:
    time: float
    order: float
    text: str
    is_turn: bool
    """Whether the row is kept when the diagram is shortened, as role changes, faults and crashes are."""


def diagram(
    servers: Sequence[str],
    events: Iterable[Event],
    history: Sequence[Operation] = (),
    most_rows: int = 90,
) -> list[str]:
    """Return the lines of a sequence diagram.

    Args:
        history: Client operations to show among the events.
        max_rows: The approximate maximum number of rows.
    """
    drawing = _Drawing(servers)
    rows = drawing.rows([event for event in events if _matters(event)])
    rows += [row for operation in history for row in _operation_rows(operation)]
    rows.sort(key=lambda row: (row.time, row.order))
    return [drawing.head(), *(row.text for row in _shortened(rows, most_rows))]


def _matters(event: Event) -> bool:
    message = event.message
    if message is None:
        return not (event.kind == "note" and event.words.startswith(("commit", "failure")))
    return not message.is_idle or message.words.startswith("no ")


def _shortened(rows: list[_Row], most: int) -> list[_Row]:
    if len(rows) <= most:
        return rows
    end = rows[-(most * 2 // 3) :]
    before = rows[: len(rows) - len(end)]
    turns = [row for row in before if row.is_turn][-(most // 3) :]
    gap = f"{'':{_TIME}}... {len(before) - len(turns)} lines omitted; only key events are shown above ..."
    return [*turns, _Row(0.0, 0.0, gap, False), *end]


class _Drawing:
    def __init__(self, servers: Sequence[str]) -> None:
        self._servers = list(servers)
        width = (_LINE - _TIME) // max(len(self._servers), 1)
        self._width = min(max(width, _NARROWEST), _WIDEST)

    def head(self) -> str:
        return f"{'time':{_TIME}}" + "".join(f"{server:{self._width}}" for server in self._servers).rstrip()

    def rows(self, events: Sequence[Event]) -> list[_Row]:
        drawn: list[_Row] = []
        busy = self._busy_places(events)
        for event in events:
            message = event.message
            if message is None:
                drawn.append(self._happening(event))
            elif event.kind == "sent":
                drawn += self._sending(event, message, busy)
            else:
                drawn.append(self._arrival(event, message, busy))
        return drawn

    def _busy_places(self, events: Sequence[Event]) -> dict[str, list[int]]:
        """Return, for each server, the numbers of its displayed events other than sends."""
        busy: dict[str, list[int]] = {server: [] for server in self._servers}
        for event in events:
            if event.kind != "sent" and event.server:
                busy[event.server].append(event.place)
        return busy

    def _is_direct(self, message: Message, busy: dict[str, list[int]]) -> bool:
        """Return whether one arrow can show both send and arrival, because the sender does nothing in
        between.
        """
        sent, arrived = message.sent[1], message.arrived[0][1]
        return not any(sent < place < arrived for place in busy[message.src])

    def _sending(self, event: Event, message: Message, busy: dict[str, list[int]]) -> list[_Row]:
        if not message.arrived:
            return [self._row(event, self._arrow(message, message.words, lost=True))]
        if self._is_direct(message, busy):
            return []  # the arrow is drawn at the arrival
        words = f"o m{message.number} to {message.dst}: {message.words}"
        return [self._row(event, self._beside(message.src, words))]

    def _arrival(self, event: Event, message: Message, busy: dict[str, list[int]]) -> _Row:
        words = message.words
        if event.place != message.arrived[0][1]:
            words = f"duplicate m{message.number} {words}"
        elif not self._is_direct(message, busy):
            words = f"m{message.number} {words}"
        return self._row(event, self._arrow(message, words))

    def _happening(self, event: Event) -> _Row:
        is_turn = event.kind in ("role", "fault", "note", "failure")
        if not event.server:
            mark = "!!" if event.kind == "failure" else "=="
            first = event.words.split("\\n")[0].split("\n")[0]
            return self._row(event, f"{mark} {first} {mark}"[: _LINE - _TIME], is_turn)
        words = {
            "role": f"* is {event.words}",
            "write": f"[{event.words}]",
            "commit": f": {event.words}",
        }.get(event.kind, f"== {event.words} ==")
        return self._row(event, self._beside(event.server, words), is_turn)

    def _row(self, event: Event, text: str, is_turn: bool = False) -> _Row:
        return _Row(event.time, event.place, f"{event.time:<{_TIME}.6f}{text}".rstrip(), is_turn)

    def _column(self, server: str) -> int:
        return self._servers.index(server) * self._width

    def _beside(self, server: str, words: str) -> str:
        """Return a row with text in a server's column. Long text overwrites the columns to its right."""
        line = list(self._lifelines())
        column = self._column(server)
        line[column : column + len(words)] = words[: _LINE - _TIME - column]
        return "".join(line)

    def _arrow(self, message: Message, words: str, lost: bool = False) -> str:
        line = list(self._lifelines())
        src, dst = self._column(message.src), self._column(message.dst)
        left, right = min(src, dst), max(src, dst)
        room = right - left - 5
        label = words if len(words) <= room else words[: max(room - 2, 0)] + ".."
        body = label.center(right - left - 1, "-")
        line[left + 1 : right] = body
        tip = "x" if lost else ">" if dst > src else "<"
        line[right - 1 if dst > src else left + 1] = tip
        return "".join(line)

    def _lifelines(self) -> str:
        return ("|" + " " * (self._width - 1)) * len(self._servers)


def _operation_rows(operation: Operation) -> list[_Row]:
    asked = " ".join(str(word) for word in operation.input)
    who = f"{operation.client} {operation.key}"
    asking = f"{operation.call:<{_TIME}.6f}({who}: {asked})"
    rows = [_Row(operation.call, 0.0, asking, False)]
    if operation.returned != float("inf"):
        answer = f"{operation.returned:<{_TIME}.6f}({who}: {asked} -> {operation.output!r})"
        rows.append(_Row(operation.returned, 1e18, answer, False))
    return rows
