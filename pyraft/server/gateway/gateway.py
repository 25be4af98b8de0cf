"""Takes requests of clients on any member: commands go to the leader, reads are served here.

Requests in, futures out.  No socket, no clock and no thread but through the ``Runtime``, so that all of it runs in the
simulator; HTTP is a thin shell around it (app.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any, TypeVar

from ..._advice import in_commands
from ...client.tracing import find_tracer
from ...configuration import Suffrage
from ...errors import ConfigError, OutcomeUnknownError, RaftError, ReadTimeoutError, UnsupportedProtocolError
from ...fsm import FSM
from ...futures import RaftFuture
from ...log import Log
from ...raft import Raft
from ...runtime import Runtime, ThreadRuntime
from ...store import Sessions, Store, extensions
from ...store.codec import pack, unpack
from ...store.dispatch import check_command_limits
from ..http.backup import Transfers
from ..http.dashboard import Overview
from ..http.metrics import Requests
from .forwarder import Forwarder, Job
from .membership import TakingIn, demote, remove
from .proposals import MOVED, VERSION, WRONG, Order, Outcome, kind_of, no_member, outcome_of, pack_outcomes
from .reads import answer_reads
from .sessions import EXTENSION_BYTES, Answers, Opened, SessionOrders, pack_request
from .tracing import Tracing

T = TypeVar("T")

_TOGETHER_SECONDS = 0.1
"""So long a question to a member is one for all who want to know the same: members take few at a time."""
CHANGES = ("add", "add-nonvoter", "join", "demote", "remove", "lead")
"""What can be ordered of members."""


class Gateway:
    """What clients may ask of one member.  Its methods never block, and may be called from any thread.

    There is one for each thing that can be asked, and one for its answer, so they are many.

    Attributes:
        raft: the server.
        fsm: its state machine.
        store: that, or the one inside, if it is a ``Store``; else None.
        transfers: of backups.
        overview: for people who look.
        requests: how many there were, for metrics.
        tracing: of commands; None unless the program has set up OpenTelemetry before.
    """

    def __init__(
        self,
        raft: Raft,
        fsm: FSM,
        *,
        about: Callable[[], dict[str, Any]] = dict,
        runtime: Runtime | None = None,
        directory: str | None = None,
    ) -> None:
        """Begin to answer other members.

        Args:
            about: what others may know of this member beside its state, as where its clients go, and ``problems``;
                ``joins``: it asks to become a member.
            directory: where a backup is kept while it comes in; None = where the system has temporary files.
        """
        self.raft = raft
        self.fsm = fsm
        inner = fsm.fsm if isinstance(fsm, Sessions) else fsm
        self.store: Store | None = inner if isinstance(inner, Store) else None
        self.transfers = Transfers(directory)
        self._about = about
        self._runtime = ThreadRuntime() if runtime is None else runtime
        self.requests = Requests(self._runtime.lock())
        self._id = raft.status().id
        tracer = find_tracer()
        self.tracing = None if tracer is None else Tracing(tracer, raft, self._runtime)
        # The latest question to each member.
        self._who: dict[str, tuple[float, RaftFuture[dict[str, Any]]]] = {}
        # The epoch in which the latest read index that was answered had been asked for, and when.
        self._confirmed = 0, -inf
        self._sessions = (
            SessionOrders(raft, fsm, self._runtime, self.index) if isinstance(fsm, Sessions) else None
        )
        self._leader_clients: tuple[tuple[str | None, int], str | None] = (None, 0), None
        self._forwarder = Forwarder(raft, self._runtime, f"pyraft-{self._id}-forward", self._begin)
        self.overview = Overview(self, self._runtime)
        self._taking_in = TakingIn(raft, self._runtime)
        raft.answer_with(self._answer)

    def close(self) -> None:
        """Tell who waits that nothing more comes, and end the thread."""
        self.raft.answer_with(None)
        self.overview.close()
        self._forwarder.stop()
        if self.tracing is not None:
            self.tracing.stop()
        if self._sessions is not None:
            self._sessions.stop()

    # -- for clients -----------------------------------------------------------------------------

    def apply(self, command: bytes, timeout: float = 10.0, ttl: float = 0.0) -> RaftFuture[Any]:
        """Have the cluster apply ``command``; the future has its answer once it is committed.

        It fails with what the state machine raised; NotAppliedError if repeating is safe, OutcomeUnknownError if not.

        Args:
            timeout: how long to look for a leader, and to wait for one elsewhere.
            ttl: more than 0 = what the command binds to a session goes after so many seconds.
        """
        if ttl:
            self._check_sessions()
            return self._order(["keep", command, ttl], timeout)
        return self._order(["apply", command], timeout)

    def open_session(self, ttl: float, timeout: float = 10.0) -> RaftFuture[Opened]:
        """Open a session that ends once nobody has heard of its client for ``ttl`` seconds."""
        self._check_sessions()
        most = self.raft.config.max_command_bytes - EXTENSION_BYTES
        return self._then(self._order(["open", float(ttl)], timeout), lambda id: Opened(id, most))

    def do(
        self,
        session: int,
        number: int = 0,
        answered_below: int = 0,
        commands: Sequence[bytes | tuple[bytes, float]] = (),
        timeout: float = 10.0,
    ) -> RaftFuture[Answers]:
        """Have commands applied once each and in order; none of them = a sign of life.

        Args:
            number: of the first one; they are counted from 1 on.
            answered_below: the client has the answers of those before.
            commands: bytes, or those and the ttl of a session of the command's own.

        The future may have fewer answers than there are commands, but one at least: send the others again.
        """
        request = pack_request(number, answered_below, commands) if commands else b""
        return self.do_packed(session, request, timeout)

    def do_packed(self, session: int, request: bytes, timeout: float = 10.0) -> RaftFuture[Answers]:
        """As ``do``, with what a client has packed; b"" = a sign of life."""
        self._check_sessions()
        return self._then(self._order(["do", session, request], timeout), lambda found: Answers(*found))

    def end_session(self, session: int, timeout: float = 10.0, ttl: float = 0.0) -> RaftFuture[None]:
        """End a session for its client.  Fails with SessionEndedError if it is over already.

        Args:
            ttl: with which it was opened; 0 = with any.
        """
        self._check_sessions()
        return self._then(self._order(["end", session, float(ttl)], timeout), lambda _: None)

    def _check_sessions(self) -> None:
        if self._sessions is None:
            raise UnsupportedProtocolError(
                "there are no sessions around the state machine here: put pyraft.store.Sessions(...) around it"
            )

    def _then(self, future: RaftFuture[Any], make: Callable[[Any], T]) -> RaftFuture[T]:
        """What ``make`` makes of the result."""
        made: RaftFuture[T] = RaftFuture(self._runtime)

        def finish(_: object) -> None:
            error = future.exception()
            made.try_set_exception(error) if error else made.try_set_result(make(future.result()))

        future.add_done_callback(finish)
        return made

    def change(self, verb: str, id: str, address: str = "", timeout: float = 30.0) -> RaftFuture[Any]:
        """Change the members; ``verb`` is one of ``CHANGES``.  It fails if there is no such member."""
        if verb not in CHANGES:
            raise ConfigError(f"members cannot be told to {verb!r}: use one of {', '.join(CHANGES)}")
        future = self._order(["members", verb, id, address], timeout)
        return self._unless_gone(future, id, self._runtime.now() + timeout) if verb == "remove" else future

    def _unless_gone(self, removed: RaftFuture[Any], id: str, deadline: float) -> RaftFuture[Any]:
        """``removed``; or, if nobody knows what became of that, whether there is such a member.

        A leader that removes itself ends, and often before its answer gets out.
        """
        future: RaftFuture[Any] = RaftFuture(self._runtime)

        def look(unknown: OutcomeUnknownError, confirmed: RaftFuture[None]) -> None:
            status = self.raft.status()
            is_gone = (
                status.configuration.find(id) is None and status.configuration_index <= status.commit_index
            )
            if confirmed.exception() is None and is_gone:
                future.try_set_result(None)
            else:
                future.try_set_exception(unknown)

        def finish(_: object) -> None:
            error = removed.exception()
            left = deadline - self._runtime.now()
            if isinstance(error, OutcomeUnknownError) and left > 0:
                confirmed = self.refresh(0.0, left)
                confirmed.add_done_callback(lambda _: look(error, confirmed))
            elif error is not None:
                future.try_set_exception(error)
            else:
                future.try_set_result(removed.result())

        removed.add_done_callback(finish)
        return future

    def index(self) -> int:
        """No answer that was given here is of a later index."""
        return self.raft.commit_index if self.store is None else self.store.index

    @property
    def epoch(self) -> int:
        """Another number once the state is replaced: a read counts if it is the same as before ``refresh``."""
        return self.fsm.epoch if isinstance(self.fsm, Sessions | Store) else 0

    def refresh(self, max_age: float = 0.0, timeout: float = 10.0, seen: int = 0) -> RaftFuture[None]:
        """Done once our state machine holds all that was acknowledged ``max_age`` seconds before this call.

        Served at once if a read index was asked for within that time, or if it is infinite.  Fails as
        ``Raft.read_index`` does; one of infinite age is served, too, if nobody confirms it.

        Args:
            seen: and what it was at this index: time does not run backwards for who asks several members, but where
                nobody can confirm that and any age will do.
        """
        future: RaftFuture[None] = RaftFuture(self._runtime)
        now = self._runtime.through_sleep()  # the others write while this machine sleeps
        here = self.raft.applied_index if self.store is None else self.store.index
        epoch = self.epoch
        if seen <= here and (max_age == inf or self._confirmed >= (epoch, now - max_age)):
            future.try_set_result(None)
            return future

        def confirmed(done: Any) -> None:
            error = done.exception()
            if error is None:
                self._confirmed = max(self._confirmed, (epoch, now))
            if error is None or max_age == inf:
                future.try_set_result(None)
            else:
                future.try_set_exception(self._explained(error))

        # Who is content with any age is to be answered before his time is over.
        self.raft.read_index(timeout / 2 if max_age == inf else timeout).add_done_callback(confirmed)
        return future

    def _explained(self, error: BaseException) -> BaseException:
        """Of a read that nobody confirmed: what is known to be wrong."""
        why = "; ".join(self.raft.status().problems) if isinstance(error, ReadTimeoutError) else ""
        return ReadTimeoutError(f"{error} {why}") if why else error

    def answer_reads(self, reads: Sequence[Any]) -> Answers:
        """A stored answer for each, from what is here: call it once ``refresh`` is done.

        Reads are ``["get", key]``, ``["list", prefix, after, limit]``, ``["query", question]``, ``["holders", shelf]``
        and ``["loans", session, ttl, tickets]``, or the first two of it.  The last answers may be missing if they are
        large, but there is one at least.  Queries run here, and may take long.
        """
        answers = answer_reads(self.fsm, reads)
        return Answers(self.index(), answers)  # an index that is not before any of them

    def who(self, id: str, timeout: float = 1.0) -> RaftFuture[dict[str, Any]]:
        """What the member ``id`` says of itself: see ``describe``.  Do not change it: others may get the same."""
        now = self._runtime.now()
        asked_at, asked = self._who.get(id, (-inf, None))
        if asked is not None and not asked.done() and now - asked_at < _TOGETHER_SECONDS:
            return asked
        future: RaftFuture[dict[str, Any]] = RaftFuture(self._runtime)
        if id == self._id:
            future.try_set_result(self.describe())
            return future
        self._who[id] = now, future

        def answered(done: Any) -> None:
            try:
                found = unpack(done.result())
                future.try_set_result(self.compared(found) if isinstance(found, dict) else {})
            except Exception as error:
                future.try_set_exception(error)

        self.raft.ask(id, pack([VERSION, "who"]), timeout).add_done_callback(answered)
        return future

    def compared(self, member: dict[str, Any]) -> dict[str, Any]:
        """What another member has just said of itself, and how its clock and its tokens differ from ours."""
        clock, tokens = member.pop("clock", None), member.pop("tokens", None)  # older ones do not say it
        member.pop("joins", None)
        if isinstance(clock, float):
            member["clock_ahead"] = round(clock - self._runtime.wall_time_ns() / 1e9, 1)
        own = self._about().get("tokens")
        if None not in (tokens, own):
            member["same_tokens"] = tokens == own
        return member

    def members_index(self) -> int:
        """Another number, and a greater one, whenever there are other members; 0 = unknown.  Never waits."""
        try:
            return self.raft.get_configuration().index
        except RaftError:  # it is shut down
            return 0

    def leader_clients(self) -> str | None:
        """Where the leader's clients go, "host:port"; None if that is not known yet.  Never waits."""
        leader, term = self.raft.leader_id, self.raft.term
        if leader is None:
            return None
        if leader == self._id:
            return _text(self._about().get("clients"))
        asked, clients = self._leader_clients
        if asked != (leader, term):
            self._leader_clients = (leader, term), None
            self.who(leader).add_done_callback(partial(self._take_leader_clients, (leader, term)))
        return clients if asked == (leader, term) else None

    def _take_leader_clients(self, leader: tuple[str, int], answer: Any) -> None:
        if answer.exception() is None:
            self._leader_clients = leader, _text(answer.result().get("clients"))
        else:
            self._leader_clients = (None, 0), None  # ask again

    def describe(self) -> dict[str, Any]:
        """This member as it sees itself now."""
        status, numbers = self.raft.status(), self.raft.metrics()
        about = self._about()
        for name in ("tokens", "joins"):
            about.pop(name, None)
        return {
            **about,
            "id": status.id,
            "role": str(status.state).lower(),
            "term": status.term,
            "leader": status.leader_id,
            "last_index": status.last_index,
            "commit_index": status.commit_index,
            "applied_index": status.applied_index,
            "heard": None if status.last_contact is None else round(status.last_contact, 3),
            "failure": None if status.failure is None else str(status.failure),
            "write": round(numbers["log_write_latest_seconds"], 6),
            "late": round(numbers["main_lateness_seconds"], 6),
            "clock_ahead": 0.0,
            "problems": [in_commands(text) for text in (*status.problems, *about.get("problems", ()))],
        }

    # -- orders ------------------------------------------------------------------------------------

    def _order(self, order: Order, timeout: float) -> RaftFuture[Any]:
        if self.tracing is not None:
            order = self.tracing.mark(order)
        job = Job(order, self._runtime.now() + timeout, RaftFuture(self._runtime))
        if self._leads():
            self._begin(job)
        else:
            self._forwarder.put(job)
        return job.future

    def _leads(self) -> bool:
        return self.raft.leader_id == self._id

    def _begin(self, job: Job) -> None:
        """Do it here; if another one leads by now, that one gets it."""

        def done(outcome: Outcome) -> None:
            if outcome.kind == MOVED and self._runtime.now() < job.deadline:
                self._forwarder.put(job)
            else:
                job.finish(outcome)

        self._do(job.order, done)

    def _do(self, order: Order, done: Callable[[Outcome], None]) -> None:
        """Carry out ``order`` as the leader, and call ``done`` later, once."""
        try:
            match order:
                case ["apply" | "keep", bytes(command), *_]:
                    check_command_limits(self.fsm, command)  # An older follower forwards it unchecked.
            match order:
                case ["apply", bytes(command), *_] if self._sessions is not None:
                    # Of none, but answered in bytes as those of sessions are.
                    log = Log(data=command, extensions=extensions.do())
                    future: RaftFuture[Any] = self.raft.apply_log(log, 0)
                case ["apply", bytes(command), *_]:
                    future = self.raft.apply(command, 0)
                case ["keep", bytes(command), float(ttl), *_] if self._sessions is not None:
                    future = self.raft.apply_log(Log(data=command, extensions=extensions.do(ttl=ttl)), 0)
                case ["open" | "do" | "end", *_] if self._sessions is not None:
                    futures = self._sessions.begin(order, done)
                    if self.tracing is not None:
                        self.tracing.follow(order, futures)
                    return
                case ["members", str(verb), str(id), str(address), *_]:
                    future = self._change(verb, id, address)
                case _:
                    done(Outcome(WRONG, "this member does not know that order: is it of an older version?"))
                    return
        except (RaftError, TypeError) as error:
            done(Outcome(kind_of(error), str(error)))
            return
        if self.tracing is not None:
            self.tracing.follow(order, [future])
        is_stored_answer = self._sessions is not None and order[0] != "members"
        future.add_done_callback(lambda _: done(outcome_of(future, is_stored_answer)))

    def _change(self, verb: str, id: str, address: str) -> RaftFuture[Any]:
        raft = self.raft
        member = raft.get_configuration().configuration.find(id)
        if member is None and (verb not in ("add", "add-nonvoter", "join") or not address):
            raise no_member(id)
        address = address or (member.address if member is not None else "")
        match verb:
            case "add":
                return raft.add_voter(id, address)
            case "join":
                return self._taking_in.begin(id, address)
            case "add-nonvoter" if member is not None and member.suffrage is Suffrage.VOTER:
                return demote(raft, id, address)
            case "add-nonvoter":
                return raft.add_nonvoter(id, address)
            case "demote":
                return demote(raft, id)
            case "remove":
                return remove(raft, id)
        if id == self._id:  # as wanted, so that a script may say it twice
            return raft.verify_leader()
        return raft.leadership_transfer(id)

    # -- for other members -------------------------------------------------------------------------

    def _answer(self, question: bytes) -> bytes | RaftFuture[bytes]:
        match unpack(question):
            case [1, "who", *more]:
                found = self.overview.describe() if more[:1] == ["closely"] else self.describe()
                about = self._about()
                for_members = {
                    "clock": self._runtime.wall_time_ns() / 1e9,
                    "tokens": about.get("tokens"),
                    "joins": about.get("joins", False),
                }
                return pack({**found, **for_members})
            case [1, "do", list(orders), *_]:
                return self._answer_orders(orders)
            case [1, "trace", list(traced), *_]:
                if self.tracing is not None:
                    self.tracing.hear(traced)
                return pack(None)
            case [1, "join", str(id), str(address), *_]:
                return self._answer_join(id, address)
        raise ConfigError("this member does not know that question: is it of an older version?")

    def _answer_join(self, id: str, address: str) -> RaftFuture[bytes]:
        """Have the leader take a server in, whoever that is."""
        answer: RaftFuture[bytes] = RaftFuture(self._runtime)
        future = self.change("join", id, address, timeout=60.0)
        future.add_done_callback(lambda _: answer.try_set_result(pack(outcome_of(future))))
        return answer

    def _answer_orders(self, orders: list[Order]) -> RaftFuture[bytes]:
        answer: RaftFuture[bytes] = RaftFuture(self._runtime)
        outcomes: dict[int, Outcome] = {}
        lock = self._runtime.lock()

        def done(number: int, outcome: Outcome) -> None:
            with lock:
                outcomes[number] = outcome
                is_last = len(outcomes) == len(orders)
            if is_last:
                answer.try_set_result(pack_outcomes([outcomes[one] for one in range(len(orders))]))

        if not orders:
            answer.try_set_result(pack([]))
        for number, order in enumerate(orders):
            self._do(order, partial(done, number))
        return answer


def _text(value: Any) -> str | None:
    return value if isinstance(value, str) else None
