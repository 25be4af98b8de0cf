"""Who of us waits for something that is lent, and what is lent to us.

Tickets make it safe.  Who gives up before an answer came gives back what it brings; and servers that are behind may
tell of tickets that are over.

What somebody has while nobody else can: a lock, or an item of a queue.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable, Generator, Mapping
from functools import partial
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from ...errors import LockLostError, NotAppliedError, OutcomeUnknownError, RaftError, SessionEndedError
from ...futures import RaftFuture
from ...store import commands
from ..futures import Promise, run_safely
from ..http.events import Follower
from ..outbox import Command, Done

if TYPE_CHECKING:
    from ..context import Core

_LEAST_PATIENCE = 2.0
"""Seconds for the first answer, however short somebody wants to wait in line."""
_QUESTIONS = 5
"""In one ttl, at most, about what was lent to us."""
_MOST_TICKETS = 1000
"""In one question."""


_LOOK_SECONDS = 1.0
"""Between two looks whether what we have is still ours: alarms stand still while the machine sleeps."""

T = TypeVar("T")


class Asker:
    """Somebody who waits for a loan."""

    __slots__ = ("is_over", "loans", "make", "promise", "session", "shelf", "ticket", "too_late")

    def __init__(
        self,
        loans: Loans,
        shelf: str,
        make: Callable[[Loans, str, Lent], Hold],
        promise: Acquiring[Any],
        too_late: Callable[[BaseException | None], None],
    ) -> None:
        """Make one.

        Args:
            make: what the promise is to get.
            too_late: called when its time is over; with an error if no server answered, without if others were first.
        """
        self.loans = loans
        self.shelf = shelf
        self.make = make
        self.promise = promise
        self.too_late = too_late
        self.ticket = 0
        self.session = ""  # in which that is his
        self.is_over = False  # whoever sets it finishes the promise

    def finish(self, value: Any, error: BaseException | None = None) -> None:
        """Tell him what came of it."""
        promise = self.promise
        self._let_go()
        promise.finish(value, error)

    def tell_too_late(self, error: BaseException | None) -> None:
        """His time is over."""
        too_late = self.too_late
        self._let_go()
        too_late(error)

    def _let_go(self) -> None:
        """Keep the promise no longer: it gives back what it has once nobody has it, and it has us."""
        del self.promise, self.too_late


class Loans:
    """All that is lent to a client, or will be.

    Attributes:
        core: the client's parts.
    """

    def __init__(self, core: Core) -> None:
        self.core = core
        self._conversation = core.conversation
        self._lock = core.runtime.lock()
        self._holds: dict[int, Hold] = {}
        self._line: dict[int, Asker] = {}
        self._early: dict[int, Lent] = {}
        self._latest = 0
        self._unsure: list[tuple[Asker, Lent]] = []
        self._news: News | None = None
        self._has_alarm = False
        self._ask_at = -inf
        core.on_life.append(self._session_lives)
        core.on_end.append(self._session_ended)

    @property
    def is_sure(self) -> bool:
        """Whether nobody else can have what is lent to us."""
        return self.left > 0

    @property
    def left(self) -> float:
        """Seconds until we are not sure any more."""
        return self._conversation.alive_until - self.core.runtime.through_sleep()

    def new_future(self, what: str) -> Acquiring[Any]:
        """Return a future for a grant, described as ``what`` in error messages."""
        return Acquiring(self.core.runtime, self.core.callbacks, what)

    def ask(self, asker: Asker, command: bytes, timeout: float | None) -> None:
        """Stand in line with ``command`` for ``timeout`` seconds."""
        until = inf if timeout is None else self.core.deadline(timeout)
        patience = self.core.timeout
        if timeout is not None:  # 0 = only if it is free, and that, too, has to be asked
            patience = min(patience, max(timeout, _LEAST_PATIENCE))
        self.core.send(
            command,
            partial(self._answered, asker, until),
            deadline=self.core.deadline(patience),
            late=partial(self._answered_late, asker.shelf),
        )

    def leave(self, asker: Asker) -> bool:
        """``asker`` does not wait any more; False if that is known."""
        with self._lock:
            if asker.is_over:
                return False
            asker.is_over = True
            ticket = asker.ticket
            self._line.pop(ticket, None)
        if ticket:
            self.give_back(commands.back(asker.shelf, ticket), asker.session)
        return True

    @property
    def session(self) -> str:
        """The address of the latest one: what is lent to us belongs to it."""
        return self._conversation.address

    def give_back(self, command: bytes, session: str, done: Done | None = None) -> None:
        """Send ``command`` until it is answered, or ``session`` over; ``done`` hears of it within our timeout."""

        def answered(value: Any, error: BaseException | None) -> None:
            if done is not None:  # without its session it is free
                done(value, None if isinstance(error, SessionEndedError) else error)

        until = -inf
        if done is not None:
            until = self.core.deadline()
            late = OutcomeUnknownError("no server answered in time: it is sent until one does")
            self.core.alarms.at(until, partial(done, None, late))
        try:
            self._conversation.send(Command(command, inf, answered, until=until, session=session))
        except NotAppliedError as error:  # the client is closed, and its session is being ended
            answered(None, SessionEndedError() if self.core.is_closed else error)

    def drop(self, hold: Hold) -> None:
        """Give it back for somebody who has gone."""
        if not hold.is_gone:
            hold.release().add_done_callback(lambda done: done.exception())

    def forget(self, ticket: int) -> bool:
        """Another one may have what was lent for ``ticket``; False if that is known."""
        with self._lock:
            hold = self._holds.pop(ticket, None)
            if hold is None:
                return False
            hold.is_gone = True
            return True

    # ── what servers say ──

    def _answered(self, asker: Asker, until: float, value: Any, error: BaseException | None) -> None:
        """The command to stand in line was."""
        if error is not None:
            if not self._claim(asker):
                return
            if until < inf and type(error) in (NotAppliedError, OutcomeUnknownError):
                asker.tell_too_late(error)
            else:
                asker.finish(None, error)
            return
        lent: Lent | None = Lent(*value)
        assert lent is not None
        ticket = lent.ticket
        if lent.attempt and not lent.token:  # nobody is first, and the item only takes its time
            until = max(until, self.core.deadline())
        with self._lock:
            self._latest = ticket
            if not lent.token:
                lent = self._early.pop(ticket, None)
            self._early = {one: early for one, early in self._early.items() if one > ticket}
            if lent is None and not asker.is_over:
                asker.ticket, asker.session = ticket, self.session
                self._line[ticket] = asker
                is_over = False
            else:
                is_over = asker.is_over
        if is_over:
            self.give_back(commands.back(asker.shelf, ticket), self.session)
            return
        if lent is not None:
            self._lend(asker, lent)
        if until < inf and not asker.is_over:  # also if it is not sure that what was lent is still ours
            self.core.alarms.at(until, partial(self._expire, asker))
        if lent is None:  # last: there may be no thread for it
            self._listen()

    def _expire(self, asker: Asker) -> None:
        if self.leave(asker):
            asker.tell_too_late(None)

    def _answered_late(self, shelf: str, value: Any) -> None:
        """Nobody waited any more; 0 if the command was never applied."""
        if isinstance(value, list):
            self.give_back(commands.back(shelf, value[0]), self.session)

    def heard(self, lent: Lent) -> None:
        """News of a ticket."""
        with self._lock:
            asker = self._line.pop(lent.ticket, None)
            if asker is None:
                if lent.ticket > self._latest:  # its answer is still on the way
                    self._early[lent.ticket] = lent
                return
            # Now: if the session ended in between, nobody would tell the holder.
            tell = self._take_over(asker, lent)
        tell()

    def _lend(self, asker: Asker, lent: Lent) -> None:
        """On the thread on which sessions end."""
        with self._lock:
            tell = self._take_over(asker, lent)
        tell()

    def _take_over(self, asker: Asker, lent: Lent) -> Callable[[], None]:
        """Have what was lent; return what is to be done without the lock."""
        if not self.is_sure:  # it was true once; the next sign of life tells if it still is
            self._unsure.append((asker, lent))
            return _nothing
        if asker.is_over:
            return partial(self.give_back, commands.back(asker.shelf, lent.ticket), self.session)
        asker.is_over = True
        hold = self._holds[lent.ticket] = asker.make(self, asker.shelf, lent)
        return partial(self._hand_over, asker, hold)

    def _hand_over(self, asker: Asker, hold: Hold) -> None:
        self._set_alarm()
        asker.finish(hold)

    def _claim(self, asker: Asker) -> bool:
        with self._lock:
            is_over, asker.is_over = asker.is_over, True
        return not is_over

    # ── the session ──

    def _session_lives(self) -> None:
        if self._unsure:
            with self._lock:
                unsure, self._unsure = self._unsure, []
            for asker, lent in unsure:
                self._lend(asker, lent)
        if self._line:
            self._ask_what_is_lent()

    def _ask_what_is_lent(self) -> None:
        """The news may come from a server whose process stands still, and nobody misses it for a while."""
        now, pause = self.core.runtime.now(), self.core.ttl / _QUESTIONS
        if now < self._ask_at:
            return
        self._ask_at = now + pause
        with self._lock:
            tickets = [*islice(self._line, _MOST_TICKETS)]
        question = ["loans", self._conversation.session, self._conversation.session_ttl, tickets]
        try:
            self.core.read(question, pause / 2, self._told, self.core.deadline(self.core.ttl))
        except NotAppliedError:
            pass  # the client is closed, or has too many questions

    def _told(self, loans: Any, error: BaseException | None) -> None:
        if error is not None:
            return
        try:
            for _, *lent in loans:
                self.heard(Lent(*lent))
        except (TypeError, ValueError):
            pass  # it is no server of pyraft's

    def _session_ended(self, session: int) -> None:
        with self._lock:
            holds = [*self._holds.values()]
            askers = [*self._line.values(), *(asker for asker, _ in self._unsure)]
            self._line, self._early, self._unsure = {}, {}, []
            news, self._news = self._news, None
        if news is not None:
            news.stop()
        for hold in holds:
            hold.lose()
        for asker in askers:
            if self._claim(asker):
                asker.finish(None, SessionEndedError(session))

    def _set_alarm(self) -> None:
        """Come when nobody knows any more whether the session lives."""
        with self._lock:
            if self._has_alarm or not self._holds:
                return
            self._has_alarm = True
        self.core.alarms.at(self.core.runtime.now() + min(self.left, _LOOK_SECONDS), self._look)

    def _look(self) -> None:
        with self._lock:
            self._has_alarm = False
            lost = [] if self.is_sure else [*self._holds.values()]
        for hold in lost:
            hold.is_lost  # noqa: B018  (it finds that out)
        self._set_alarm()

    def _listen(self) -> None:
        """Hear what is lent to those who wait."""
        with self._lock:
            if self._news is not None or not self._conversation.session:
                return
            news = self._news = News(self.core, self.heard)
        news.start()


def _nothing() -> None:
    pass


class News(Follower):
    """Listens to what is lent to a session."""

    def __init__(self, core: Core, heard: Callable[[Lent], None]) -> None:
        super().__init__(core.runtime, core.new_wire(), core.servers, "pyraft-client-loans")
        self._target = core.conversation.address.replace("?", "/news?")
        self._heard = heard
        self._check_session = core.conversation.say_something

    def question(self) -> tuple[str, Mapping[str, str]]:
        return self._target, {}

    def take(self, id: str, data: dict[str, Any]) -> None:
        if data.get("ended"):
            self._check_session()
            return
        for loan in data["loans"]:
            self._heard(Lent(loan["ticket"], loan["token"], b64decode(loan["item"]), loan["attempt"]))

    def fail(self, error: RaftError) -> bool:
        """If the session is over, the next sign of life says so, and we are stopped; else it is worth another try."""
        self._check_session()
        return True


class Lent(NamedTuple):
    """What a server says of a ticket."""

    ticket: int
    token: int
    """0: others are first; or it is lent, with an attempt, and the item is too large for an answer."""
    item: bytes
    attempt: int


class Hold:
    """Something that nobody else has.  Any thread may use it.

    Attributes:
        token: greater than that of every holder before: what the lock guards can refuse smaller ones.
        lost: done once another one may have it; also when it was given back.
        is_gone: ``lost`` is done, or will be: the thread that says so may stand still before it does.
    """

    def __init__(self, loans: Loans, shelf: str, lent: Lent, client: object) -> None:
        """``client`` goes on as long as this one is held, also if nobody else has it."""
        self._client = client
        self.token = lent.token
        self.lost: RaftFuture[None] = loans.core.promise("lost")
        self.is_gone = False
        self._loans = loans
        self._shelf = shelf
        self._ticket = lent.ticket
        self._session = loans.session
        self._was_given_back = False
        self._on_loss: list[Callable[[], None]] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._shelf!r:.200} token={self.token}>"

    def check(self) -> None:
        """Raise LockLostError once another one may have it; in a forked child, ForkedProcessError."""
        if self._is_over():
            why = "it was given back" if self._was_given_back else "the servers may have given up this client"
            raise LockLostError(f"another one may have {self._shelf!r:.200} by now: {why}")

    @property
    def is_lost(self) -> bool:
        """Whether another one may have it although it was not given back."""
        return self._is_over() and not self._was_given_back

    def _is_over(self) -> bool:
        """Whether another one may have it."""
        self._loans.core.check_process()  # what a forked child knows is of its parent's time
        if self.is_gone:
            return True
        if self._loans.is_sure:
            return False
        if self.lose():  # the session may live after all
            self._loans.give_back(commands.back(self._shelf, self._ticket), self._session)
        return True

    @property
    def remaining(self) -> float:
        """For so many seconds it is certainly ours, even if no server is heard any more."""
        return 0.0 if self.is_gone else max(self._loans.left, 0.0)

    @property
    def left(self) -> float:
        """Alias of ``remaining``."""
        return self.remaining

    def release(self) -> RaftFuture[None]:
        """Give it back; done once others can have it."""
        return self._end(commands.back(self._shelf, self._ticket), lambda _: None)

    def leave(self) -> RaftFuture[bool]:
        """As ``release``, behind the body of a ``with``; True if it was lost in there, and we had not heard of it."""
        core, now = self._loans.core, self._loans.core.runtime.through_sleep
        until = now() + self.remaining  # our silence since the body ended can cost it only then

        def was_lost(was_ours: bool | None) -> bool:
            return not was_ours and now() < until and not core.is_closed

        return self._end(commands.back(self._shelf, self._ticket), was_lost)

    def lose(self) -> bool:
        """Another one may have it from now on; False if that was known."""
        if not self._loans.forget(self._ticket):
            return False
        # Safely, or the others that are lost with it would not be told.
        run_safely(partial(self.lost.set_result, None))
        for call in self._on_loss:
            run_safely(call)
        return True

    def forget(self) -> None:
        """Nobody ever took it: give it back.  Takes no lock."""
        self._loans.core.alarms.soon(lambda: self._loans.drop(self))

    def when_lost(self, call: Callable[[], None]) -> None:
        """Make ``call``, which must not block, if it is lost and was not given back.  It may be made twice."""
        self._on_loss.append(call)
        if self.lost.done():
            call()

    def _end(self, command: bytes, change: Callable[[Any], T]) -> RaftFuture[T]:
        self._loans.core.check_process()  # it is its parent's, who may go on
        promise: Promise[T] = self._loans.core.promise("giving back")
        self._on_loss = []
        if not self.is_gone:
            self._was_given_back = True
            self.lose()  # first: nobody may rely on it any more
        self._loans.give_back(command, self._session, promise.follow(change))
        return promise


class Acquiring(Promise[T]):
    """A future of something that is to be lent.  If nobody is there to take it, it is given back."""

    asker: Asker
    _is_taken = False
    _is_given_up = False

    def result(self, timeout: float | None = None) -> T:
        value = super().result(timeout)
        if self._is_given_up:
            raise _given_up()  # what came was given back
        self._is_taken = True
        return value

    def finish(self, value: Any, error: BaseException | None = None) -> None:
        super().finish(value, error)
        if self._is_given_up:
            self._give_back()

    def give_up(self) -> None:
        """Nobody waits for it any more: leave the line, or give back what came meanwhile."""
        self._is_given_up = True  # first: who brings something just now looks at it afterwards
        if self.asker.loans.leave(self.asker):
            self._is_read = True  # he knows
            self.asker.finish(None, _given_up())
        else:
            self._give_back()

    def _give_back(self) -> None:
        if self._is_done and isinstance(self._result, Hold):
            self.asker.loans.drop(self._result)

    def __await__(self) -> Generator[Any, None, T]:
        try:
            return (yield from super().__await__())
        except BaseException as error:
            if not self._is_done or error is not self._exception:  # the wait was cancelled
                self.give_up()
            raise

    def __del__(self) -> None:
        if self._is_done and not self._is_taken and isinstance(self._result, Hold):
            self._result.forget()
        super().__del__()


def _given_up() -> NotAppliedError:
    return NotAppliedError("the wait for it was given up before, and its place with it: ask for it again")
