"""Switches between the lines of pyraft's own code, for races on plain attributes.

A simulation switches where production code uses its ``Runtime``; two threads that share an
attribute without a lock meet only if one can be switched out between reading and writing it.
Python says when a line begins: ``sys.monitoring`` from 3.12 on, where code that is not pyraft's
costs nothing, and ``sys.settrace`` before.  The two report different lines, so under line
preemption one seed is one schedule on one version of Python only.
"""

from __future__ import annotations

import logging
import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from threading import Lock, get_ident
from types import CodeType, FrameType
from typing import Any, ParamSpec, TypeVar

from ... import log
from ...errors import ConfigError
from ...runtime import compiled
from ...transport._grpc import entries as grpc_entries
from ...transport._grpc import entries as wire_fields
from ...transport._tcp import entries as tcp_entries
from ...transport._tcp import values as tcp_values
from .tasks import SchedulerView

P = ParamSpec("P")
T = TypeVar("T")

_HOME = str(Path(__file__).parents[2]) + os.sep
_NOT_SIMULATED = tuple(f"{_HOME}{folder}{os.sep}" for folder in ("testing", "store"))
"""Itself, and state machines: like users' own they have locks that the scheduler does not see."""

_CACHED = tuple(
    made.__wrapped__.__code__
    for module in (log, compiled, tcp_entries, tcp_values, grpc_entries, wire_fields)
    for made in vars(module).values()
    if hasattr(made, "cache_info") and hasattr(made.__wrapped__, "__code__")  # compiled code has none
)

IS_TRACED = sys.version_info < (3, 12)
"""Whether code that is not pyraft's is slowed down, too."""

_DELAYS = 0.03
"""How often the thread does not just stand aside for a step, but until others have got on."""
_DELAY = 0.0005  # virtual seconds, mean: five hundred steps of others

_QUIET = {
    id(code): code for code in (logging.LoggerAdapter.log.__code__, logging.Logger._log.__code__, *_CACHED)
}
"""Handlers make their texts under locks that the scheduler does not know, and whether they make
any depends on the level that is set, which must not change the schedule.  Nor must what this process
did before: whether a cached function runs at all depends on that."""


def is_production(filename: str) -> bool:
    """Whether a file belongs to the library that is simulated."""
    return filename.startswith(_HOME) and not filename.startswith(_NOT_SIMULATED)


def unseen(call: Callable[P, T]) -> Callable[P, T]:
    """``call``, which runs no line at which anybody is interrupted: where that is cheaper, nobody looks."""
    if not IS_TRACED:
        return call

    def untraced(*args: P.args, **kwargs: P.kwargs) -> T:
        before = sys.gettrace()  # none inside another such call; the driver's is a debugger's
        if before is None:
            return call(*args, **kwargs)
        sys.settrace(None)
        try:
            return call(*args, **kwargs)
        finally:
            sys.settrace(before)

    return untraced


class LinePreemption(ABC):
    """Lets the scheduler switch with a probability at every line of production code."""

    def __init__(self, scheduler: SchedulerView, probability: float) -> None:
        self._scheduler = scheduler
        self._probability = probability
        self._random = scheduler.random("lines")
        self._quiet: dict[int, FrameType] = {}  # by thread: the call that must not be interrupted

    @abstractmethod
    def begin(self) -> None:
        """From now on interrupt the calling thread, which runs a task."""

    @abstractmethod
    def end(self) -> None:
        """Undo ``begin``."""

    def _stand_aside(self) -> None:
        if self._scheduler.current.ident != get_ident():
            return
        closing = sys.exception()
        try:
            if self._random.random() < _DELAYS:
                self._scheduler.sleep(self._random.expovariate(1.0) * _DELAY)
            else:
                self._scheduler.switch(may_be_traced=False)  # what a tracer calls never is
        except BaseException:
            if self._scheduler.current.killed and isinstance(closing, GeneratorExit):
                # Python closes a generator that a killed task left behind, and would print any other
                # exception.  Whoever closes one himself is killed at his next step.
                raise closing from None
            raise


class _TracedLines(LinePreemption):
    """By ``sys.settrace``: every call of every function costs."""

    def __init__(self, scheduler: SchedulerView, probability: float) -> None:
        super().__init__(scheduler, probability)
        self._codes: list[CodeType] = []  # so that no other one gets the identity of one that is known
        self._trace = self._tracer()

    def begin(self) -> None:
        sys.settrace(self._trace)

    def end(self) -> None:
        sys.settrace(None)
        self._quiet.pop(get_ident(), None)

    def _tracer(self) -> Callable[[FrameType, str, Any], Any]:
        """What Python calls for every call: functions, not methods, for it is ten times for each step."""
        scheduler, quiet = self._scheduler, self._quiet
        draw, probability = self._random.random, self._probability
        known: dict[int, Any] = {}  # by identity: copies of a function are equal

        def on_event(frame: FrameType, event: str, argument: Any) -> Any:
            if event != "line" or scheduler.undisturbed or (quiet and get_ident() in quiet):
                return on_event
            if draw() < probability:
                self._stand_aside()
            return on_event

        def on_quiet(frame: FrameType, event: str, argument: Any) -> Any:
            if event == "return":  # also by an exception
                del quiet[get_ident()]
            return on_quiet

        def on_call(frame: FrameType, event: str, argument: Any) -> Any:
            tracer = known.get(id(frame.f_code), known)
            return tracer if tracer is not known else on_unknown(frame)

        def on_unknown(frame: FrameType) -> Any:
            code = frame.f_code
            if id(code) in _QUIET:
                frame.f_trace_lines = False
                return on_quiet if quiet.setdefault(get_ident(), frame) is frame else None
            self._codes.append(code)
            known[id(code)] = on_event if is_production(code.co_filename) else None
            return known[id(code)]

        return on_call


if sys.version_info >= (3, 12):
    _events = sys.monitoring.events

    class _MonitoredLines(LinePreemption):
        """By ``sys.monitoring``: only pyraft's code costs."""

        def begin(self) -> None:
            _monitor.attach(self)

        def end(self) -> None:
            _monitor.detach()
            self._quiet.pop(get_ident(), None)

        def at_line(self) -> None:
            """The current thread is about to run a line of production code: perhaps switch.

            Raises:
                Killed: the task's server has crashed.
            """
            scheduler = self._scheduler
            if scheduler.undisturbed or (self._quiet and self._is_quiet(sys._getframe())):
                return
            if self._random.random() < self._probability:
                self._stand_aside()

        def hush(self, frame: FrameType) -> None:
            """Do not interrupt the current thread before the call ``frame`` has ended."""
            if not self._is_quiet(frame):
                self._quiet[get_ident()] = frame

        def _is_quiet(self, frame: FrameType) -> bool:
            quiet = self._quiet.get(get_ident())
            if quiet is None:
                return False
            above: FrameType | None = frame
            while above is not None:
                if above is quiet:
                    return True
                above = above.f_back
            del self._quiet[get_ident()]
            return False

    class _Monitor:
        """This process's one subscription, kept while any thread is to be interrupted."""

        _FREE_FOR_ALL = (3, 4)  # tool ids that Python gives no meaning

        def __init__(self) -> None:
            self._lock = Lock()
            self._by_thread: dict[int, _MonitoredLines] = {}
            self._codes: dict[int, CodeType] = {}  # by identity: copies of a function are equal
            self._tool = -1

        def attach(self, preemption: _MonitoredLines) -> None:
            """Report the calling thread's lines to ``preemption``.

            Raises:
                ConfigError: other tools watch this process, and there is no place left.
            """
            with self._lock:
                if not self._by_thread:
                    self._subscribe()
                self._by_thread[get_ident()] = preemption

        def detach(self) -> None:
            """No longer report the calling thread's lines."""
            with self._lock:
                known = self._by_thread.pop(get_ident(), None)
                if known is not None and not self._by_thread:
                    self._unsubscribe()

        def _subscribe(self) -> None:
            monitoring = sys.monitoring
            free = [tool for tool in self._FREE_FOR_ALL if monitoring.get_tool(tool) is None]
            if not free:
                raise ConfigError(
                    "preempt_lines needs a tool id of sys.monitoring, and 3 and 4 are taken by "
                    f"{monitoring.get_tool(3)} and {monitoring.get_tool(4)}: run without them"
                )
            self._tool = free[0]
            monitoring.use_tool_id(self._tool, "pyraft line preemption")
            monitoring.register_callback(self._tool, _events.PY_START, self._on_start)
            monitoring.register_callback(self._tool, _events.LINE, self._on_line)
            monitoring.set_events(self._tool, _events.PY_START)
            for code in self._codes.values():
                monitoring.set_local_events(self._tool, code, _events.LINE)

        def _unsubscribe(self) -> None:
            monitoring = sys.monitoring
            monitoring.set_events(self._tool, 0)
            for code in self._codes.values():
                monitoring.set_local_events(self._tool, code, 0)
            monitoring.register_callback(self._tool, _events.PY_START, None)
            monitoring.register_callback(self._tool, _events.LINE, None)
            monitoring.free_tool_id(self._tool)

        def _on_start(self, code: CodeType, offset: int) -> Any:
            if id(code) in _QUIET:
                preemption = self._by_thread.get(get_ident())
                if preemption is not None:
                    preemption.hush(sys._getframe(1))
                return None
            if is_production(code.co_filename):
                self._codes[id(code)] = code
                sys.monitoring.set_local_events(self._tool, code, _events.LINE)
            return sys.monitoring.DISABLE  # one look at each function is enough

        def _on_line(self, code: CodeType, line: int) -> Any:
            preemption = self._by_thread.get(get_ident())
            if preemption is not None:
                preemption.at_line()

    _monitor = _Monitor()


def line_preemption(scheduler: SchedulerView, probability: float) -> LinePreemption:
    """What interrupts tasks of ``scheduler`` on this version of Python."""
    if sys.version_info >= (3, 12):
        return _MonitoredLines(scheduler, probability)
    return _TracedLines(scheduler, probability)
