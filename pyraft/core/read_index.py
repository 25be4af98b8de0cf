"""Linearizable reads on any member: whoever asks gets the leader's read index, and waits for the FSM.

Runs on the ``pyraft-<id>-read`` thread.  What waits when a round begins shares it; what
comes later shares the next one, because a round proves nothing about questions that were
asked after it began.  Calls to another server are made on the ``pyraft-<id>-call`` thread, so
that each read ends at its own deadline, whatever the question that it shares waits for.

Source: dissertation §6.4.

Reads of the state machine between two commands: a function of the user's, on the thread that applies them.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Sequence
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR, signature
from math import inf
from typing import Any, NamedTuple

from ..configuration import Server
from ..errors import ConfigError, RaftError, ReadTimeoutError, UnsupportedProtocolError
from ..fsm import FSM
from ..futures import RaftFuture
from ..messages import ReadIndexRequest, ReadIndexResponse, Response
from ..runtime.threads import Inbox, Runtime
from ..transport.base import ask_peer
from .apply.fsm_runner import FsmRunner
from .services import Parts
from .state.events import ReadIndexAsked
from .state.node_state import RaftState

_PAUSE = 0.02
"""Seconds between two tries while nobody leads."""
_LONG_READ = 10.0
"""Seconds after which a function that reads the state is said to hold up the commands."""

_UNCONFIRMED = "no leader confirmed a read index; is there one, and can it reach a majority?"
_BEHIND = "the read index is confirmed, and the FSM has not applied it yet; wait longer, or read elsewhere"
_RUNNING = "its function has been called, and has not returned yet: it holds up all commands of this server"

_LATER = CO_COROUTINE | CO_GENERATOR | CO_ASYNC_GENERATOR


class _Read(NamedTuple):
    future: RaftFuture[Any]  # its result is the read index, or what a StateRead makes of it
    deadline: float


class _Question(NamedTuple):
    round: object
    leader: Server
    until: float


class _Answer(NamedTuple):
    round: object
    result: int | Response | RaftError


class _Again(NamedTuple):
    futures: Sequence[RaftFuture[int]]


class _Stop:
    pass


class Reader:
    """Owns the inboxes of the read thread and of the one that calls.  ``ask`` and ``stop`` never block."""

    def __init__(self, node: Parts) -> None:
        self._node = node
        self._inbox: Inbox = node.runtime.inbox(f"{node.id}-read")
        self._questions: Inbox = node.runtime.inbox(f"{node.id}-call")
        self._waiting: list[_Read] = []  # for the next round
        self._asking: list[_Read] = []  # those whose question is under way
        self._confirmed: list[_Read] = []  # the FSM has still to get there
        self._soonest = inf  # no read that is left has an earlier deadline
        self._look_at = inf  # when to look whether a function that reads the state returns
        self._has_failed = False  # the latest round
        self._stopping = False

    # -- any thread ----------------------------------------------------------------------------

    def ask(self, future: RaftFuture[Any], deadline: float | None) -> None:
        """Finish ``future`` with a read index once the FSM has applied it."""
        self._inbox.put(_Read(future, inf if deadline is None else deadline))

    def ask_again(self, futures: Sequence[RaftFuture[int]]) -> None:
        """Get another read index for ``futures``: what they had is of no use."""
        self._inbox.put(_Again(futures))

    def stop(self) -> None:
        """Let the threads end; what waits is failed."""
        self._inbox.put(_Stop())
        self._questions.put(_Stop())

    def abandon(self) -> None:
        """The thread was never started: fail what waits for it."""
        self._stopping = True
        self.run()

    # -- the thread that may be blocked ----------------------------------------------------------

    def call(self) -> None:
        """The thread's life: it asks other servers, while reads come and run out of time."""
        while isinstance(question := self._questions.take(), _Question):
            patience = question.until - self._node.runtime.now()
            request = ReadIndexRequest(self._node.header)
            try:
                result: Response | RaftError = ask_peer(
                    self._node.transport, question.leader, request, max(patience, 0.001)
                )
            except RaftError as error:
                result = error
            self._inbox.put(_Answer(question.round, result))

    # -- the read thread -----------------------------------------------------------------------

    def run(self) -> None:
        """The thread's life."""
        try:
            while not self._stopping:
                self._take(self._wake_at())
                self._confirmed = [read for read in self._confirmed if not read.future.done()]
                self._expire_late()
                self._look_for_long_reads()
                if self._waiting and not self._stopping:
                    self._round()
        finally:
            waiting, self._waiting, self._asking = self._asking + self._waiting, [], []
            self._inbox.close(self._dispose)
            for read in waiting:
                self._dispose(read)

    def _wake_at(self) -> float | None:
        soonest = min(self._soonest, self._look_at)
        if self._waiting:  # they came during a round, or it failed
            soonest = min(soonest, self._node.runtime.now() + (_PAUSE if self._has_failed else 0))
        return None if soonest == inf else soonest

    def _take(self, until: float | None) -> _Answer | None:
        """Take in what has come, waiting for it at most ``until``; return an answer if there is one."""
        event = self._inbox.take(until)
        now = self._node.runtime.now()
        while event is not None:
            if isinstance(event, _Answer):
                return event
            if isinstance(event, _Stop):
                self._stopping = True
                return None
            if isinstance(event, _Again):
                self._waiting += self._reads_of(event.futures)
            else:
                self._waiting.append(event)
                self._soonest = min(self._soonest, event.deadline)
            event = self._inbox.take(now)  # all that is there, and then on
        return None

    def _reads_of(self, futures: Sequence[RaftFuture[int]]) -> list[_Read]:
        """The reads of ``futures``, which were confirmed before."""
        deadlines = {id(read.future): read.deadline for read in self._confirmed}
        self._confirmed = [read for read in self._confirmed if read.future not in futures]
        return [_Read(future, deadlines.get(id(future), inf)) for future in futures if not future.done()]

    def _round(self) -> None:
        """One question to the leader for all that wait; they go on waiting if it fails."""
        self._asking, self._waiting = self._waiting, []
        began = self._node.runtime.measured()
        result = self._ask_leader()
        self._node.metrics.read_round_seconds.add(self._node.runtime.measured() - began)
        reads, self._asking = self._asking, []
        self._has_failed = False
        if isinstance(result, int):
            self._node.fsm.read_at(result, [read.future for read in reads])
            self._confirmed += [r for r in reads if r.deadline < inf or isinstance(r.future, StateRead)]
            if self._look_at == inf and any(isinstance(read.future, StateRead) for read in reads):
                self._look_at = self._node.runtime.now() + _LONG_READ
        elif isinstance(result, UnsupportedProtocolError):
            futures = [read.future for read in reads]
            text = f"the leader cannot tell a read index (is it a Go server?): {result}"
            self._node.notifier.fail(futures, lambda: UnsupportedProtocolError(text))
        else:
            self._waiting = reads + self._waiting
            self._has_failed = True

    def _ask_leader(self) -> int | RaftError:
        node, this_round = self._node, object()
        # As long as anybody has time: cut to the least patient, no question would ever be answered where
        # such reads keep coming.
        most_patient = max(read.deadline for read in self._asking)
        until = min(node.runtime.now() + node.config.election_timeout, most_patient)
        leader = node.state.leader
        if leader is None:
            return ReadTimeoutError("no leader is known")
        if node.state.role is RaftState.LEADER:
            node.inbox.put(ReadIndexAsked(lambda result: self._inbox.put(_Answer(this_round, result))))
        else:
            self._questions.put(_Question(this_round, Server(*leader), until))
        result = self._answer_to(this_round, until)
        return result if isinstance(result, int | RaftError) else self._index_in(result)

    def _answer_to(self, this_round: object, until: float) -> int | Response | RaftError:
        """Wait for it while a read is left that wants it; meanwhile others come, or run out of time."""
        while self._asking and not self._stopping:
            answer = self._take(min(until, self._soonest))
            if answer is not None and answer.round is this_round:
                return answer.result
            self._expire_late()
            if self._node.runtime.now() >= until:
                break
        return ReadTimeoutError("no answer in time")

    def _index_in(self, answer: Response) -> int | RaftError:
        if not isinstance(answer, ReadIndexResponse):
            return ReadTimeoutError("the leader answered something else")
        snapshot = self._node.state.log.snapshot
        if answer.index <= snapshot.index and answer.term > snapshot.term:
            # A leader reads behind an entry of its own term. If our snapshot goes further, it went on without that one.
            return ReadTimeoutError(
                "this server stands on a snapshot from outside that the leader has not got"
            )
        return answer.index

    def _expire_late(self) -> None:
        if self._node.runtime.now() < self._soonest:
            return  # it comes here for every read, of which there may be thousands
        self._waiting = self._expire(self._waiting, _UNCONFIRMED)
        self._asking = self._expire(self._asking, _UNCONFIRMED)
        running = [read for read in self._confirmed if _began(read) is not None]
        if running:
            behind = [read for read in self._confirmed if _began(read) is None]
            self._confirmed = self._expire(running, _RUNNING) + self._expire(behind, _BEHIND)
        else:
            self._confirmed = self._expire(self._confirmed, _BEHIND)
        left = [*self._waiting, *self._asking, *self._confirmed]
        self._soonest = min((read.deadline for read in left), default=inf)

    def _look_for_long_reads(self) -> None:
        """Say so if a function that reads the state does not return: commands wait for it."""
        if self._look_at == inf or (now := self._node.runtime.now()) < self._look_at:
            return
        reads = [read.future for read in self._confirmed if isinstance(read.future, StateRead)]
        self._look_at = now + _LONG_READ if reads else inf
        for read in reads:
            if read.began is not None and now - read.began >= _LONG_READ:
                self._node.log.warning(
                    "the function %s, given to read(), has been running for %.0f s, and no command is applied "
                    "meanwhile: let it copy what it needs, and compute afterwards",
                    read.function,
                    now - read.began,
                )

    def _expire(self, reads: list[_Read], why: str) -> list[_Read]:
        """Fail those that have waited for too long; return the others."""
        now = self._node.runtime.now()
        late = [read.future for read in reads if read.deadline <= now]
        text = f"{self._node.id} cannot serve this read in time: {why}"
        self._node.notifier.fail(late, lambda: ReadTimeoutError(text))
        return [read for read in reads if read.deadline > now]

    def _dispose(self, event: Any) -> None:
        if isinstance(event, _Read):
            self._node.notifier.fail([event.future], self._node.shut_down_error)
        elif isinstance(event, _Again):
            self._node.notifier.fail(event.futures, self._node.shut_down_error)


def _began(read: _Read) -> float | None:
    """When its function was called, if it has one and that has happened."""
    return read.future.began if isinstance(read.future, StateRead) else None


class StateRead(RaftFuture[Any]):
    """Resolves to what ``function`` returns or raises, once the read index that it is finished with is applied.

    Attributes:
        function: what is called, for messages.
        began: the instant at which it was called, None before.
    """

    def __init__(self, runtime: Runtime, runner: FsmRunner, fsm: FSM, function: Callable[..., Any]) -> None:
        """Prepare.

        Raises:
            ConfigError: ``function`` cannot be called, or would not run there and then.
        """
        super().__init__(runtime)
        self._call = _bound(function, fsm)
        self._runner = runner
        self.function = getattr(function, "__qualname__", None) or repr(function)
        self.began: float | None = None

    def try_set_result(self, value: Any) -> bool:
        """Call the function and finish with what comes of it.  FSM thread only, between two commands."""
        if self.done():
            return False  # it took too long to get here: nobody wants it any more
        self._runner.calling = "read"
        self.began = self._runtime.now()
        try:
            result = _at_once(self._call())
        except BaseException as error:  # SystemExit, too: the thread is not the function's to end
            # Without this frame, which would keep the future that keeps the error.
            return self.try_set_exception(
                error.with_traceback(error.__traceback__ and error.__traceback__.tb_next)
            )
        finally:
            self._runner.calling = None
        return super().try_set_result(result)


def _bound(function: Callable[..., Any], fsm: FSM) -> Callable[[], Any]:
    """``function`` with the state machine as its argument, unless it needs none."""
    if not callable(function):
        raise ConfigError(
            f"read({function!r}): this is no function. Pass one that reads the state, as read(lambda fsm: fsm.total)"
        )
    code = getattr(function, "__code__", None)
    if code is not None and code.co_flags & _LATER:
        raise ConfigError(
            f"read({function!r}): it would not run between two commands, but when somebody awaits it or takes from it. "
            f"Write it without async and yield"
        )
    return function if _needs_nothing(function) else lambda: function(fsm)


def _needs_nothing(function: Callable[..., Any]) -> bool:
    try:
        parameters = signature(function).parameters.values()
    except (TypeError, ValueError):  # some that are written in C have none that Python could tell
        return False
    if not hasattr(function, "__code__"):  # list and alike take something, and can do without
        return not parameters
    return all(p.default is not p.empty or p.kind is p.VAR_KEYWORD for p in parameters)


def _at_once(result: Any) -> Any:
    if isinstance(result, Generator | Coroutine | AsyncGenerator):
        result.close() if not isinstance(result, AsyncGenerator) else None
        raise ConfigError(
            f"the function given to read() returned a {type(result).__name__}, which reads the state only later, while "
            f"commands change it: return a value, as list(...) makes one"
        )
    return result
