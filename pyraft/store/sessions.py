"""Sessions around any state machine: commands that are sent again count once."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf, nextafter
from typing import Any, BinaryIO, NamedTuple

from ..configuration import Configuration
from ..errors import ConfigError, StateFullError
from ..fsm import FSM, BackupRewriter, BatchingFSM, ConfigurationStore, FSMSnapshot, refuse_coroutines
from ..log import Log
from .codec import applying, pack_answer, pack_refusal, refusal
from .extensions import MARK, Do, End, Extension, Open, SetLimit, read_extension
from .semaphores import delay_grants
from .session_snapshot import as_stored, read
from .session_table import CLIENT, MOST_ANSWER_BYTES, SILENCE, Kept, Session, SessionTable
from .store import Store

FORMAT = 1
"""Of entries.  Once the log says a higher one, servers that do not know it stop instead of differing."""


class NewerFormatError(Exception):
    """The log has entries that this version would apply otherwise than newer ones."""


class _Admitted(NamedTuple):
    """A command for the state machine, and where its answer belongs."""

    place: int
    log: Log
    is_answered_in_bytes: bool
    kept: Kept | None


class Sessions(ConfigurationStore, BackupRewriter):
    """A state machine whose clients have sessions.

    Entries whose ``extensions`` are made by ``pyraft.store.extensions`` are answered in bytes, for
    ``read_answer``; all others are the inner state machine's alone.  It may have two methods more:

    - ``session_ended(session, log)``: drop what belongs to the session, whose end ``log`` says;
    - ``set_limit(name, value)``: take over a limit, and return whether it knows the name.

    Its ``apply`` may ask ``session_of(log)``.

    Attributes:
        fsm: the state machine inside.
    """

    fsm: FSM

    def __new__(cls, fsm: FSM) -> Sessions:
        """One that hands on whole batches, if ``fsm`` takes them."""
        if cls is Sessions and isinstance(fsm, BatchingFSM):
            cls = _BatchingSessions
        return super().__new__(cls)

    def __init__(self, fsm: FSM) -> None:
        """Put sessions around ``fsm``.

        Raises:
            ConfigError: it is no state machine, or has sessions already.
        """
        _check_inner(fsm)
        self.fsm = fsm
        self._takes_batches = isinstance(fsm, BatchingFSM)
        self._table = SessionTable()
        self._epoch = 0

    @property
    def open(self) -> Mapping[int, float]:
        """The ttl of each open session by its id, as it is now.  On any thread."""
        sessions = self._table.open
        # Ids, no tuples: making one may let the thread in that opens sessions.
        return {id: found.ttl for id in list(sessions) if (found := sessions.get(id)) is not None}

    @property
    def changes(self) -> int:
        """Another number whenever ``open`` may be different.  On any thread."""
        return self._table.changes

    @property
    def epoch(self) -> int:
        """Another number as soon as a restore begins, before anything of it can be seen.  On any thread."""
        return self._epoch

    @property
    def repeated(self) -> int:
        """How many commands came again and were not applied, since this server started.  On any thread."""
        return self._table.repeated

    @property
    def ended(self) -> Mapping[str, int]:
        """How many sessions ended since this server started, by "client", "silence" and "ttl".  On any thread."""
        return dict(self._table.ended)

    def is_open(self, session: int, answered_below: int = 0, ttl: float = 0.0) -> bool:
        """Whether there is that session, as it is now.  On any thread.

        Args:
            answered_below: and it has applied all commands before that one.  After a backup was restored it may not.
            ttl: and it was opened with exactly that; 0 = with any.  Clients know their own by it.
        """
        found = self._table.open.get(session)
        return found is not None and found.next >= answered_below and ttl in (0, found.ttl)

    # ── the state machine ──

    def apply(self, log: Log) -> Any:
        """Apply an entry, unless it was applied before."""
        if not self._takes_batches and not log.extensions.startswith(MARK):
            return self.fsm.apply(log)
        (answer,) = self._apply_all([log])
        if isinstance(answer, Exception):
            raise answer
        return answer

    def snapshot(self) -> FSMSnapshot | bytes:
        """The inner state machine's; behind the sessions if there are any."""
        captured = self.fsm.snapshot()
        if not isinstance(captured, bytes | FSMSnapshot):
            return captured  # the server says what is wrong with it
        return as_stored(self._table, captured)

    def restore(self, source: BinaryIO) -> None:
        """Replace the sessions and the inner state; one that was stored without sessions has none."""
        self._epoch += 1
        table, rest = read(source)
        self.fsm.restore(rest)
        table.succeed(self._table)
        self._table = table

    def restore_backup(self, source: BinaryIO, index: int) -> bool:
        """Restore a backup and close its client sessions; return whether the state differs from the backup.

        The clients of those sessions have moved on since the backup was taken, so their next requests would
        refer to grants and responses that the restored state never had.  In a ``Store``, locks and queue items
        that an earlier holder may still rely on remain held until that holder's ttl has passed.
        """
        store = self.fsm if isinstance(self.fsm, Store) else None
        replaced_ttls = self.open
        replaced = [] if store is None else store._capture_shelves()
        self.restore(source)
        table = self._table
        clients = {id: session.ttl for id, session in table.open.items() if session.next}
        for id, ttl in clients.items():
            # The session is not removed, because its client may rely on it for one more ttl.  It accepts no
            # commands and expires through the log.  Clients identify their session by its exact ttl, so the
            # changed ttl makes leaders of every version reject their keepalives.
            table.remove(id)
            table.add(id, Session(nextafter(ttl, inf), 0))
        if store is None:
            return bool(clients)
        restored = store._capture_shelves()
        shelves = delay_grants(restored, table, replaced, replaced_ttls, index)
        store._replace_shelves(shelves)
        return bool(clients) or shelves != restored

    def is_fatal(self, error: Exception) -> bool:
        """As the inner state machine says."""
        return isinstance(error, NewerFormatError) or self.fsm.is_fatal(error)

    def store_configuration(self, index: int, configuration: Configuration) -> None:
        """Hand it on to who wants it."""
        if isinstance(self.fsm, ConfigurationStore):
            self.fsm.store_configuration(index, configuration)

    # ── entries ──

    @applying()
    def _apply_all(self, logs: Sequence[Log]) -> list[Any]:
        """An answer for each; an exception stops the server, or is the answer of an entry without a session."""
        answers: list[Any] = [None] * len(logs)
        together: list[_Admitted] = []  # they go to the state machine in one batch
        for place, log in enumerate(logs):
            if not log.extensions.startswith(MARK):
                together.append(_Admitted(place, log, False, None))
                continue
            extension = _read(log)
            if isinstance(extension, Do) and not extension.ttl:
                admitted = self._admit(extension)
                if admitted is None:
                    self._hand_on(together, answers)
                    admitted = self._admit(extension)
                if isinstance(admitted, bytes):
                    answers[place] = admitted
                else:
                    together.append(_Admitted(place, log, True, admitted if extension.session else None))
                continue
            self._hand_on(together, answers)
            answers[place] = self._apply_alone(log, extension)
        self._hand_on(together, answers)
        return answers

    def _admit(self, do: Do) -> Kept | bytes | None:
        return self._table.admit(do) if do.session else _NOT_KEPT

    def _apply_alone(self, log: Log, extension: Extension | None) -> Any:
        """Open, end, set, and commands with a session of their own."""
        match extension:
            case Open(ttl):
                return self._open(log.index, ttl)
            case End(session, term):
                return self._end(session, term, log, SILENCE if term else CLIENT)
            case SetLimit(name, value):
                return self._set_limit(name, value)
            case Do():
                return self._apply_with_ttl(log, extension)
        return pack_refusal(refusal("BadCommand"))

    def _apply_with_ttl(self, log: Log, do: Do) -> Any:
        admitted = self._admit(do)
        if isinstance(admitted, bytes):
            return admitted
        answers = [None]
        command = _Admitted(0, log, True, admitted if do.session else None)
        if self._table.is_full(for_client=False):
            return _keep(command, pack_refusal(StateFullError("sessions")))
        self._table.add(log.index, Session(do.ttl, 0))
        self._hand_on([command], answers)
        if _is_success(answers[0]):
            return answers[0]
        ended = self._end(log.index, 0, log)  # what was refused has nothing to keep
        return ended if isinstance(ended, Exception) else answers[0]

    def _open(self, id: int, ttl: float) -> bytes:
        if self._table.is_full(for_client=True):
            return pack_refusal(StateFullError("sessions"))
        self._table.add(id, Session(ttl))
        return pack_answer(id)

    def _end(self, session: int, term: int, log: Log, why: str = "") -> Any:
        """A leader's verdict that a client is silent counts in its own term only: a later one may have heard of it."""
        if (term and term != log.term) or not self._table.remove(session, why):
            return pack_answer(False)
        tell = getattr(self.fsm, "session_ended", None)
        if tell is not None:
            try:
                tell(session, log)
            except Exception as error:
                return error if self.fsm.is_fatal(error) else pack_refusal(error)
        return pack_answer(True)

    def _set_limit(self, name: str, value: int) -> Any:
        if name == "format":
            if value > FORMAT:
                return NewerFormatError(
                    f"the log says that its entries have format {value}, and this version of pyraft knows {FORMAT}: "
                    f"update this server"
                )
            return pack_answer(True)
        if name == "sessions":
            self._table.most = value
            return pack_answer(True)
        take_over = getattr(self.fsm, "set_limit", None)
        return pack_answer(bool(take_over and take_over(name, value)))

    # ── the state machine inside ──

    def _hand_on(self, commands: list[_Admitted], answers: list[Any]) -> None:
        """Let it apply ``commands``, which is empty then, and note what it answers."""
        if not commands:
            return
        results = self._results([command.log for command in commands])
        for command, (result, error) in zip(commands, results, strict=True):
            if error is not None and (not command.is_answered_in_bytes or self.fsm.is_fatal(error)):
                answers[command.place] = error
            elif command.is_answered_in_bytes:
                answers[command.place] = _keep(
                    command, pack_answer(result) if error is None else pack_refusal(error)
                )
            else:
                answers[command.place] = result
        commands.clear()

    def _results(self, logs: list[Log]) -> list[tuple[Any, Exception | None]]:
        if isinstance(self.fsm, BatchingFSM):
            results = self.fsm.apply_batch(logs)
            if len(results) != len(logs):
                raise ValueError(
                    f"apply_batch() was given {len(logs)} commands and returned {len(results)} results"
                )
            return [(None, one) if isinstance(one, Exception) else (one, None) for one in results]
        return [self._result(log) for log in logs]

    def _result(self, log: Log) -> tuple[Any, Exception | None]:
        try:
            return self.fsm.apply(log), None
        except Exception as error:
            return None, error


class _BatchingSessions(Sessions, BatchingFSM):
    """Around a state machine that takes batches."""

    def apply(self, log: Log) -> Any:
        return self.apply_batch([log])[0]

    def apply_batch(self, logs: Sequence[Log]) -> Sequence[Any]:
        return self._apply_all(logs)


def _check_inner(fsm: Any) -> None:
    if not isinstance(fsm, FSM) or isinstance(fsm, Sessions):
        raise ConfigError(
            f"fsm={str(fsm)[:200]!r} is not a state machine without sessions: pass an instance of your own"
        )
    refuse_coroutines(fsm)


_NOT_KEPT = Kept()
"""For commands of no session."""

_SUCCESS = pack_answer(None)[:2]


def _is_success(answer: Any) -> bool:
    return isinstance(answer, bytes) and answer.startswith(_SUCCESS)


def _read(log: Log) -> Extension | None:
    try:
        return read_extension(log)
    except ConfigError:
        return None


def _keep(command: _Admitted, answer: bytes) -> bytes:
    """Store the answer, if the command has a session; what it is answered now and ever."""
    if command.kept is None:
        return answer
    if len(answer) > MOST_ANSWER_BYTES:
        answer = pack_refusal(refusal("ResultTooLarge", len(answer)))
    command.kept.answer = answer
    return answer
