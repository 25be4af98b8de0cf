"""Track a client's pending and granted locks and queue items.

A ticket identifies each request. If the caller cancels before the response arrives, the grant is released on
arrival. A lagging server may report tickets that have ended; they are ignored.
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
"""The minimum timeout for the response to an acquire command, however briefly the caller wants to wait."""
_QUESTIONS = 5
"""The maximum number of polls for grants per ttl."""
_MOST_TICKETS = 1000
"""The maximum number of tickets in one poll."""


_LOOK_SECONDS = 1.0
"""Seconds between checks that the grants are still valid. A single timer would be late after a system
suspend.
"""

T = TypeVar("T")


class Asker:
    """A pending request for a lock or a queue item."""

    __slots__ = ("is_over", "loans", "make", "promise", "session", "shelf", "ticket", "too_late")

    def __init__(
        self,
        loans: Loans,
        shelf: str,
        make: Callable[[Loans, str, Lent], Hold],
        promise: Acquiring[Any],
        too_late: Callable[[BaseException | None], None],
    ) -> None:
        """Create a request.

        Args:
            make_hold: Builds the future's result from the grant.
            on_timeout: Called when the wait times out, with the error if no server responded, or with None if
                the request was still in the wait queue.
        """
        self.loans = loans
        self.shelf = shelf
        self.make = make
        self.promise = promise
        self.too_late = too_late
        self.ticket = 0
        self.session = ""  # The path of the session to which the ticket belongs.
        self.is_over = False  # The thread that sets this must complete the future.

    def finish(self, value: Any, error: BaseException | None = None) -> None:
        """Complete the future with a result or an error."""
        promise = self.promise
        self._let_go()
        promise.finish(value, error)

    def tell_too_late(self, error: BaseException | None) -> None:
        """Report that the wait has timed out."""
        too_late = self.too_late
        self._let_go()
        too_late(error)

    def _let_go(self) -> None:
        """Break the reference cycle with the future, which releases an unclaimed grant once it is
        unreferenced.
        """
        del self.promise, self.too_late


class Loans:
    """The grants that a client holds or waits for.

    Attributes:
        context: The client's shared state.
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
        """Whether the session is certainly alive, so that no other client can have received its grants."""
        return self.left > 0

    @property
    def left(self) -> float:
        """Seconds for which the session is certainly still alive."""
        return self._conversation.alive_until - self.core.runtime.through_sleep()

    def new_future(self, what: str) -> Acquiring[Any]:
        """Return a future for a grant. ``description`` names the operation in log messages."""
        return Acquiring(self.core.runtime, self.core.callbacks, what)

    def ask(self, asker: Asker, command: bytes, timeout: float | None) -> None:
        """Send the acquire command ``command``, and wait in the queue for up to ``timeout`` seconds."""
        until = inf if timeout is None else self.core.deadline(timeout)
        patience = self.core.timeout
        if timeout is not None:  # Even a timeout of 0 ("only if it is free") needs a round trip.
            patience = min(patience, max(timeout, _LEAST_PATIENCE))
        self.core.send(
            command,
            partial(self._answered, asker, until),
            deadline=self.core.deadline(patience),
            late=partial(self._answered_late, asker.shelf),
        )

    def leave(self, asker: Asker) -> bool:
        """Remove ``request`` from the wait queue. Return False if it was already settled."""
        with self._lock:
            if asker.is_over:
                return False
            asker.is_over = True
            ticket = asker.ticket
            self._line.pop(ticket, None)
        if ticket:
            self.give_back(commands.release(asker.shelf, ticket), asker.session)
        return True

    @property
    def session(self) -> str:
        """The path of the current session, which owns the grants."""
        return self._conversation.address

    def give_back(self, command: bytes, session: str, done: Done | None = None) -> None:
        """Retry the release or ack ``command`` until a server responds or ``session`` ends.

        ``done`` is called within the client's timeout, even if the retries continue.
        """

        def answered(value: Any, error: BaseException | None) -> None:
            if done is not None:  # The end of the session has released the grant too.
                done(value, None if isinstance(error, SessionEndedError) else error)

        until = -inf
        if done is not None:
            until = self.core.deadline()
            late = OutcomeUnknownError(
                "timed out waiting for a response; the client keeps retrying in the background"
            )
            self.core.alarms.at(until, partial(done, None, late))
        try:
            self._conversation.send(Command(command, inf, answered, until=until, session=session))
        except NotAppliedError as error:  # The client is closed, and closing its session releases the grant.
            answered(None, SessionEndedError() if self.core.is_closed else error)

    def drop(self, hold: Hold) -> None:
        """Release a grant that no caller will use."""
        if not hold.is_gone:
            hold.release().add_done_callback(lambda done: done.exception())

    def forget(self, ticket: int) -> bool:
        """Mark the grant for ``ticket`` as no longer held. Return False if it was already marked."""
        with self._lock:
            hold = self._holds.pop(ticket, None)
            if hold is None:
                return False
            hold.is_gone = True
            return True

    # ── Responses and notifications ──

    def _answered(self, asker: Asker, until: float, value: Any, error: BaseException | None) -> None:
        """Handle the result of an acquire command."""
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
        # The item is granted but too large for the response, so allow time for it to arrive separately.
        if lent.attempt and not lent.token:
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
            self.give_back(commands.release(asker.shelf, ticket), self.session)
            return
        if lent is not None:
            self._lend(asker, lent)
        # This also covers a grant that is held back until the session is confirmed.
        if until < inf and not asker.is_over:
            self.core.alarms.at(until, partial(self._expire, asker))
        if lent is None:  # Do this last, because starting a thread may fail.
            self._listen()

    def _expire(self, asker: Asker) -> None:
        if self.leave(asker):
            asker.tell_too_late(None)

    def _answered_late(self, shelf: str, value: Any) -> None:
        """Release a ticket whose response arrived after the timeout.

        ``value`` is 0 if the command was never applied.
        """
        if isinstance(value, list):
            self.give_back(commands.release(shelf, value[0]), self.session)

    def heard(self, lent: Lent) -> None:
        """Handle a notification that a ticket was granted."""
        with self._lock:
            asker = self._line.pop(lent.ticket, None)
            if asker is None:
                # The notification overtook the response to the acquire command.
                if lent.ticket > self._latest:
                    self._early[lent.ticket] = lent
                return
            # Register the hold under the same lock. If the session ended in between, the holder would never
            # be notified.
            tell = self._take_over(asker, lent)
        tell()

    def _lend(self, asker: Asker, lent: Lent) -> None:
        """Accept and deliver a grant. Runs on the session thread, so the session cannot end concurrently."""
        with self._lock:
            tell = self._take_over(asker, lent)
        tell()

    def _take_over(self, asker: Asker, lent: Lent) -> Callable[[], None]:
        """Accept a grant while holding the lock, and return the action to run after releasing the lock."""
        if not self.is_sure:  # The session may have expired since the grant; the next keepalive settles that.
            self._unsure.append((asker, lent))
            return _nothing
        if asker.is_over:
            return partial(self.give_back, commands.release(asker.shelf, lent.ticket), self.session)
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

    # ── Session events ──

    def _session_lives(self) -> None:
        if self._unsure:
            with self._lock:
                unsure, self._unsure = self._unsure, []
            for asker, lent in unsure:
                self._lend(asker, lent)
        if self._line:
            self._ask_what_is_lent()

    def _ask_what_is_lent(self) -> None:
        """Poll for grants, because the stream may be connected to a paused server and take a while to time
        out.
        """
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
            pass  # The client is closed, or too many reads are pending.

    def _told(self, loans: Any, error: BaseException | None) -> None:
        if error is not None:
            return
        try:
            for _, *lent in loans:
                self.heard(Lent(*lent))
        except (TypeError, ValueError):
            pass  # The response is not from a pyraft server.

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
        """Schedule a check no later than the moment from which the session may have expired."""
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
            hold.is_lost  # noqa: B018  (reading the property marks the hold as lost)
        self._set_alarm()

    def _listen(self) -> None:
        """Start the stream of grant notifications, unless it is already running."""
        with self._lock:
            if self._news is not None or not self._conversation.session:
                return
            news = self._news = News(self.core, self.heard)
        news.start()


def _nothing() -> None:
    pass


class News(Follower):
    """The stream of grant notifications for one session."""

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
        """Request a keepalive and retry.

        If the session has expired, the keepalive detects it and stops this stream.
        """
        self._check_session()
        return True


class Lent(NamedTuple):
    """The state of a ticket as reported by a server."""

    ticket: int
    token: int
    """The fencing token. It is 0 while the ticket waits, or, with ``attempt`` set, if the granted item is too
    large for the response.
    """
    item: bytes
    attempt: int


class Hold:
    """A granted lock or queue item. Thread-safe.

    A paused process can resume after its grant has expired. To be safe against this, pass ``token`` to the
    protected resource, which should reject any token lower than the highest it has seen.

    Attributes:
        token: The fencing token, which is greater than that of every earlier holder.
        lost: A future that completes once another client may hold the grant, including after a release.
        is_gone: Whether ``lost`` has completed or is about to. This is set first, because the thread that
            completes ``lost`` may be paused before it does so.
    """

    def __init__(self, loans: Loans, shelf: str, lent: Lent, client: object) -> None:
        """Create a hold. It keeps ``client`` from being garbage collected and thereby closed."""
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
        """Verify that the grant is still held.

        Raises:
            LockLostError: The grant was released, or the session may have expired.
            ForkedProcessError: The caller is a forked child of the holder.
        """
        if self._is_over():
            why = "it was released" if self._was_given_back else "the client's session may have expired"
            raise LockLostError(f"another client may hold {self._shelf!r:.200} by now: {why}")

    @property
    def is_lost(self) -> bool:
        """Whether another client may hold the grant although this client did not release it."""
        return self._is_over() and not self._was_given_back

    def _is_over(self) -> bool:
        """Return whether another client may hold the grant."""
        self._loans.core.check_process()  # A forked child's copy of the state is never updated.
        if self.is_gone:
            return True
        if self._loans.is_sure:
            return False
        if self.lose():  # The session may still be alive, so release the grant explicitly.
            self._loans.give_back(commands.release(self._shelf, self._ticket), self._session)
        return True

    @property
    def remaining(self) -> float:
        """Seconds for which the grant is guaranteed to last, even if no server responds from now on."""
        return 0.0 if self.is_gone else max(self._loans.left, 0.0)

    @property
    def left(self) -> float:
        """Alias of ``remaining``."""
        return self.remaining

    def release(self) -> RaftFuture[None]:
        """Release the grant, and return a future that completes once other clients can acquire it."""
        return self._end(commands.release(self._shelf, self._ticket), lambda _: None)

    def leave(self) -> RaftFuture[bool]:
        """Release the grant at the end of a ``with`` block.

        Returns:
            A future of whether the grant was lost during the block without the client noticing.
        """
        core, now = self._loans.core, self._loans.core.runtime.through_sleep
        # After this time, the session may have expired since the block ended, which is harmless.
        until = now() + self.remaining

        def was_lost(was_ours: bool | None) -> bool:
            return not was_ours and now() < until and not core.is_closed

        return self._end(commands.release(self._shelf, self._ticket), was_lost)

    def lose(self) -> bool:
        """Mark the grant as lost and run the callbacks. Return False if it was already lost or released."""
        if not self._loans.forget(self._ticket):
            return False
        # An exception must not keep the session's other holders from being notified.
        run_safely(partial(self.lost.set_result, None))
        for call in self._on_loss:
            run_safely(call)
        return True

    def forget(self) -> None:
        """Schedule the release of a grant that the application never claimed.

        Lock-free, for use in finalizers.
        """
        self._loans.core.alarms.soon(lambda: self._loans.drop(self))

    def when_lost(self, call: Callable[[], None]) -> None:
        """Register ``call`` to run if the grant is lost rather than released.

        The callback must not block, and may be called twice.
        """
        self._on_loss.append(call)
        if self.lost.done():
            call()

    def _end(self, command: bytes, change: Callable[[Any], T]) -> RaftFuture[T]:
        # The grant belongs to the parent process, which may still rely on it.
        self._loans.core.check_process()
        promise: Promise[T] = self._loans.core.promise("release")
        self._on_loss = []
        if not self.is_gone:
            self._was_given_back = True
            self.lose()  # Mark it first: no thread may rely on the grant once the command is sent.
        self._loans.give_back(command, self._session, promise.follow(change))
        return promise


class Acquiring(Promise[T]):
    """The future of a grant. If the application never claims the result, the grant is released."""

    asker: Asker
    _is_taken = False
    _is_given_up = False

    def result(self, timeout: float | None = None) -> T:
        value = super().result(timeout)
        if self._is_given_up:
            raise _given_up()  # The grant has already been released.
        self._is_taken = True
        return value

    def finish(self, value: Any, error: BaseException | None = None) -> None:
        super().finish(value, error)
        if self._is_given_up:
            self._give_back()

    def give_up(self) -> None:
        """Abandon the wait: leave the queue, or release the grant if it has arrived."""
        # Set this first: a concurrent ``finish`` stores the result and then reads the flag.
        self._is_given_up = True
        if self.asker.loans.leave(self.asker):
            self._is_read = True  # The caller canceled, so do not log an unread error.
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
            if not self._is_done or error is not self._exception:  # The awaiting task was canceled.
                self.give_up()
            raise

    def __del__(self) -> None:
        if self._is_done and not self._is_taken and isinstance(self._result, Hold):
            self._result.forget()
        super().__del__()


def _given_up() -> NotAppliedError:
    return NotAppliedError(
        "the wait was canceled earlier and lost its position in the queue; request it again"
    )
