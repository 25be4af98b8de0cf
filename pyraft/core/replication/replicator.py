"""The Replicator: brings one peer's log up to date, for one session.

Runs on the ``pyraft-<id>-repl-<peer>`` thread.  It *probes* with single requests until the
peer accepts one, then *streams*: further requests go out before the answers to earlier ones
are in.  Any refusal or broken stream leads back to probing from what is known to match.

This file has the thread.  Its parts answer one question each: where the logs agree
(``peer_progress``), what the next request holds (``peer_requests``), whether it may go yet and how long its
answer may take (``peer_window``), what an answer proves (``peer_answers``), how long to leave a peer alone
(``peer_failures``), whether this thread sends or the main thread does (``peer_turn``), how fast one that is
far behind is served (``catch_up_pace``), and how it gets a snapshot (``snapshot_sending``).

Source: Raft paper §5.3; dissertation §10.2.1.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, NamedTuple

from ...errors import RaftError, TransportError
from ...log import Log
from ...messages import AppendEntriesRequest, AppendEntriesResponse, RpcHeader
from ...runtime.threads import Inbox, NotifyChannel, Runtime
from ...transport.base import Transport, ask_peer, check_answer, of_network, transport_errors
from ..rules.election import LogPosition
from ..rules.timing import randomized
from ..state.events import ForeignLogFound, HigherTermSeen, PeerMatched
from ..state.leadership import Session
from ..state.node_log import NodeLog
from .append_entries import Answers, Broke, Requests
from .flow_control import (
    WORTH_A_MESSAGE_BYTES,
    WORTH_A_MESSAGE_ENTRIES,
    Answer,
    CatchUpPace,
    Stream,
    Turn,
    Window,
)
from .progress import Failures, Progress
from .snapshot_sender import Snapshots, SnapshotSender

_POKED_BACK_OFF = 0.05  # seconds that a failing peer is left alone even when there is news
_IDLE = 60.0  # seconds between looks when nothing can happen without a poke


class _Poked(NamedTuple):
    """The log or the commit index moved: look at them."""


class _Reachable(NamedTuple):
    """A peer is back, after failures or without what it had or knew: ask it what it holds."""


class _Stop(NamedTuple):
    """The session ended."""


_EMPTY = 1
"""Index of the last entry of a server with an empty disk, if it was told the first members.  It says so itself."""


class Replicator:
    """Sends one peer what it lacks."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        header: RpcHeader,
        log: NodeLog,
        transport: Transport,
        session: Session,
        to_main: Callable[[Any], None],
        snapshots: Snapshots,
        note: Callable[[RaftError | None], None] = lambda error: None,
        tell_loss: Callable[[int, int], None] = lambda had, has: None,
    ) -> None:
        """Prepare.

        Args:
            note: as for ``Failures``.
            tell_loss: called when the peer has acknowledged entries to us and lost them: up to which, and up to where
                its log goes.
        """
        self._runtime = runtime
        self._header = header
        self._entries = log
        self._transport = transport
        self._session = session
        self._to_main = to_main
        self._rng = runtime.random(f"replicator:{header.id}:{session.peer.id}")
        self._inbox: Inbox = runtime.inbox(f"{header.id}-repl-{session.peer.id}")
        self._news = NotifyChannel(self._inbox, _Poked())
        self._commit_due: float | None = None  # when to tell it the next one, if nothing else is sent
        self._turn = Turn(self._inbox)
        self._wakes_at = 0.0
        self._looked_at = 0.0
        self._stream: Stream | None = None
        self._snapshots = SnapshotSender(runtime, header, transport, session, snapshots, log)
        self._is_back = False  # whether the stream's thread has still to hear of that
        self._back_at = 0.0  # when the heartbeat's thread last found that the peer is back
        self._pace = CatchUpPace(runtime, log.last.index)
        self._requests = Requests(runtime, header, session, log, self._pace)
        self._window = Window(session, runtime)
        self._progress = Progress(session, log)
        self._tell_loss = tell_loss
        self._failures = Failures(runtime, session, header.id, note)
        self._answers = Answers(runtime, session, log, to_main, self._inbox)

    # -- any thread ------------------------------------------------------------------------

    def poke(self) -> None:
        """There are new entries, or a new commit index."""
        self._news.poke()

    def offer(self, logs: Sequence[Log], size: int, before: LogPosition, now: float) -> bool:
        """Send entries that were just staged, here and now if they are few and nothing else is under way.

        Main thread only; never blocks.  Otherwise it pokes.

        Args:
            size: bytes of ``logs``.
            before: what they follow.

        Returns whether to poke later on: the thread is to see to it that the answer comes.
        """
        if len(logs) >= WORTH_A_MESSAGE_ENTRIES or size >= WORTH_A_MESSAGE_BYTES or not self._turn.take():
            self._news.poke()
            return False
        try:
            is_sent = self._send_parked(logs, size, before, now)
        finally:
            self._turn.give_back()
        if not is_sent:
            self._news.poke()
        commit_timeout = self._session.leadership.config.commit_timeout
        return is_sent and self._wakes_at > now + min(commit_timeout, self._window.patience / 4)

    def peer_is_reachable(self) -> None:
        """The peer is back: no reason to wait any longer, nor to trust an old stream."""
        self._back_at = self._runtime.now()
        self._is_back = True  # before the thread knows: main must not use the old stream until it does
        self._inbox.put(_Reachable())

    def stop(self) -> None:
        """Let the thread end.  The session must have been ended before."""
        self._inbox.put(_Stop())

    # -- its own thread ----------------------------------------------------------------------

    def run(self) -> None:
        """The thread's life: until the session ends."""
        try:
            while self._session.alive:
                if self._probe():
                    self._keep_up()
        finally:
            self._close_stream()
            self._inbox.close(lambda event: None)

    # probing

    def _probe(self) -> bool:
        """Send one request and wait for its answer; return True once the peer accepts one."""
        if self._failures.in_a_row and not self._wait_out(self._failures.pause()):
            return False
        config = self._session.leadership.config
        self._news.clear()
        request = self._requests.build(self._progress.next, probe=True)
        if self._requests.needs_snapshot:
            self._send_snapshot()
            return False
        if request is None:
            self._wait_out(config.heartbeat_timeout / 10)
            return False
        sent_at = self._runtime.now()
        try:
            response = ask_peer(self._transport, self._session.peer, request, config.election_timeout)
        except RaftError as error:
            self._failed(error, of_probe=True)
            return False
        if not isinstance(response, AppendEntriesResponse):
            return False
        if response.success:
            self._failures.reached()
        self._answers.report(request, response, sent_at, self._runtime.now())
        return self._go_on_after(request, response) and not self._progress.skip_ahead(response)

    def _wait_out(self, seconds: float) -> bool:
        """Wait before trying a failing peer again; False if the session ended meanwhile."""
        began = self._runtime.now()
        deadline = began + seconds
        while True:
            event = self._inbox.take(deadline)
            if event is None or isinstance(event, _Reachable):
                return self._session.alive
            if isinstance(event, _Stop) or not self._session.alive:
                return False
            if isinstance(event, _Poked):
                # News is a reason to try again soon, but not at once: a dead peer under load
                # would be tried at every command.
                self._news.clear()
                deadline = min(deadline, began + _POKED_BACK_OFF)

    # streaming

    def _keep_up(self) -> None:
        """Keep the peer up to date until the session ends or something goes wrong."""
        if not self._open_stream():
            return
        while self._session.alive and self._streams():
            self._news.clear()
            self._take_answers()
            wake_at = self._send_what_is_due()
            if wake_at is None or not self._streams():
                return  # sending broke the stream
            for event in self._park(wake_at):
                if isinstance(event, Broke):
                    self._on_broken(event)
                elif isinstance(event, _Reachable):
                    # With requests on their way, their answers will tell, or their absence; ending
                    # the stream would send them again from the first byte, on a slow link for ever.
                    self._is_back = False
                    self._take_answers(until=self._back_at)
                    if not self._window.in_flight:
                        self._back_to_probing()
                elif isinstance(event, _Stop):
                    return
                elif event is None:
                    self._take_answers()
                    self._check_progress()

    def _streams(self) -> bool:
        return self._stream is not None

    def _park(self, wake_at: float) -> list[Any]:
        """Wait for events; meanwhile the main thread may send from here.  Returns them with the turn."""
        stream = self._stream
        assert stream is not None
        is_patient = self._entries.last.index < self._progress.next
        if self._window.in_flight:
            look_at = self._window.in_flight[-1].at + self._session.leadership.config.commit_timeout / 4
            is_patient = is_patient and look_at > self._looked_at  # else it is slow: wait for it
            if is_patient:
                wake_at = min(wake_at, look_at)
        self._answers.is_patient = is_patient
        if stream.answers:  # looked at only now: whoever answers from here on knows whether to wake us
            return []
        self._wakes_at = wake_at
        return self._turn.park(wake_at)

    def _send_parked(self, logs: Sequence[Log], size: int, before: LogPosition, now: float) -> bool:
        """On the main thread, with the turn: send ``logs`` unless there is anything else to do first."""
        stream, session = self._stream, self._session
        if stream is None or stream.pipeline is None or self._is_back:
            return False
        while stream.answers:
            if not self._answers.is_routine(stream.answers[0].response):
                return False
            self._on_reply(stream.answers.popleft())
        if self._progress.next != before.index + 1 or not self._window.may_follow(len(logs)):
            return False
        if not session.alive:
            return False
        error = self._send(self._requests.of_staged(logs, before), now, size)
        if error is not None:
            self._inbox.put(Broke(stream, error))
        return True

    def _take_answers(self, until: float = inf) -> None:
        """Look at the answers that came at ``until`` or before."""
        stream = self._stream
        while (
            stream is not None and stream is self._stream and stream.answers and stream.answers[0].at <= until
        ):
            self._on_reply(stream.answers.popleft())

    def _on_broken(self, event: Broke) -> None:
        if event.stream is self._stream:
            self._take_answers()  # they came before
        if event.stream is self._stream:
            self._give_up_stream(event.error)
        if event.answer is not None:
            with suppress(RaftError):  # forgets a connection that leads to another server
                check_answer(self._transport, self._session.peer, event.answer)

    def _check_progress(self) -> None:
        """Give up on a peer that answers nothing: it is frozen, or the connection is dead."""
        if not self._window.in_flight:
            self._failures.stream_held()  # with nothing to carry
            return
        silent_s = self._runtime.now() - self._window.silent_since()
        if silent_s >= self._window.patience:
            self._give_up_stream(TransportError(f"no answer to an AppendEntries for {silent_s:.1f} s"))

    def _give_up_stream(self, error: RaftError) -> None:
        self._window.was_given_up()
        self._failed(error)

    def _open_stream(self) -> bool:
        stream, answers = Stream(), self._answers
        try:
            with transport_errors(self._transport):
                stream.pipeline = self._transport.pipeline(
                    self._session.peer, partial(answers.on_reply, stream), partial(answers.on_error, stream)
                )
        except RaftError as error:
            self._failed(error)
            return False
        self._stream = stream
        self._is_back = False
        self._session.state = "replicate"
        return True

    def _send_what_is_due(self) -> float | None:
        """Send as much as the window and the entries at hand allow.

        Returns the instant at which to look again even without news, None once the stream broke.
        """
        window = self._window
        while self._stream is not None:
            now = self._looked_at = self._runtime.now()
            end = self._entries.last.index
            self._pace.saw_end(end, now)
            waiting = end - self._progress.next + 1
            if waiting <= 0:
                return self._tell_commit(now)
            if not window.may_send_more(waiting, now):
                return window.look_again_at(now)
            if now < self._pace.rest_until:
                return self._pace.rest_until
            request = self._requests.build(self._progress.next, window.slowness)
            if self._requests.needs_snapshot:
                self._back_to_probing()
                return None
            if request is None:
                return now + self._session.leadership.config.heartbeat_timeout / 10
            size = sum([len(entry.encoded) for entry in request.entries])
            later = window.hold_back(len(request.entries), size, now)
            if later is not None:
                return later
            error = self._send(request, now, size)
            if error is not None:
                self._failed(error)
            if self._requests.read_store:
                self._pace.rest(now)
        return None

    def _tell_commit(self, now: float) -> float:
        """Nothing to send but perhaps news of a commit, once it is old enough.

        The ticks stop when the peer knows that all it holds is committed.
        """
        window, progress, leadership = self._window, self._progress, self._session.leadership
        if window.in_flight:
            self._commit_due = None
            return window.silent_since() + window.patience
        if progress.commit_sent >= progress.next - 1:
            self._commit_due = None
            return now + _IDLE
        due = self._commit_due
        if due is None:
            # From the answer on, which may have waited to be looked at.
            due = self._commit_due = window.heard_at + randomized(leadership.config.commit_timeout, self._rng)
        if now >= due:
            due = self._commit_due = now + randomized(leadership.config.commit_timeout, self._rng)
            if leadership.commit_index > progress.commit_sent:
                request = self._requests.build(progress.next, window.slowness)
                error = None if request is None else self._send(request, now)
                if error is not None:
                    self._failed(error)
                return now + window.patience
        return due

    def _send(self, request: AppendEntriesRequest, now: float, size: int = 0) -> RaftError | None:
        """Send on the stream; return why that failed, if it did."""
        stream = self._stream
        assert stream is not None and stream.pipeline is not None
        self._window.add(stream, request, now, size)
        self._progress.next = self._session.next_index = request.prev_log_entry + len(request.entries) + 1
        self._commit_due = None
        try:
            stream.pipeline.send(request)
        except RaftError as error:  # first: some are OSErrors, too
            return error
        except OSError as trouble:
            return of_network(self._transport, trouble)
        return None

    def _on_reply(self, answer: Answer) -> None:
        self._window.remove(answer)
        if not self._go_on_after(answer.sent.request, answer.response):
            self._back_to_probing()

    def _back_to_probing(self) -> None:
        """Trust nothing that was on its way; go on after what the peer is known to hold."""
        if self._window.in_flight:
            first = self._window.in_flight[0].request.prev_log_entry + 1
            self._progress.next = min(self._progress.next, first)
        self._close_stream()

    def _close_stream(self) -> None:
        stream, self._stream = self._stream, None
        self._window.forget()
        self._session.in_flight = 0
        self._session.knows_committed = 0
        self._session.state = "probe"
        if stream is not None and stream.pipeline is not None:
            stream.pipeline.close()

    # both

    def _go_on_after(self, request: AppendEntriesRequest, response: AppendEntriesResponse) -> bool:
        """Find out where to go on; return whether the peer accepted the request."""
        failures = self._failures
        is_of_no_use = response.term != self._session.leadership.term or response.foreign
        if is_of_no_use or self._answers.is_of_another_log(response):
            # The session is about to end, or an operator has to do something: do not ask at full speed until then.
            failures.in_a_row += 1
            return False
        if response.success:
            if self._stream is None:  # a probe proves nothing about entries, for it carries none
                failures.in_a_row = 0
            else:
                failures.entries_taken()
            self._progress.accepted(request)
            return True
        # A peer that has a snapshot and refuses what follows it would get it again at once.
        if response.no_retry_backoff and not self._progress.is_after_snapshot(request):
            failures.in_a_row = 0
        else:
            failures.count()
        if _EMPTY < response.last_log < self._session.holds:
            self._tell_loss(self._session.holds, response.last_log)
        if not self._progress.refused(request, response):
            failures.in_a_row += 1  # there is nowhere else to try: do not ask the same at full speed
        self._window.forget()  # all of it stood on what was refused
        return False

    # snapshots

    def _send_snapshot(self) -> None:
        """Bring the peer to where our log begins, and go on from there.  Blocks while it is sent."""
        session = self._session
        self._requests.needs_snapshot = False
        try:
            meta, response = self._snapshots.send_newest(lambda: self._back_at)
        except RaftError as error:
            self._failed(error)
            return
        self._failures.snapshot_taken()
        if response.foreign:
            self._to_main(ForeignLogFound(session))
        elif response.term > session.leadership.term:
            self._to_main(HigherTermSeen(session, response.term))
        if response.term != session.leadership.term or not response.success:
            self._failures.count()
            return
        self._progress.has_snapshot(meta.index)
        self._to_main(PeerMatched(session, meta.index))

    def _failed(self, error: RaftError, of_probe: bool = False) -> None:
        """Begin anew with the peer, after a pause that grows until entries get through."""
        self._failures.failed(error, of_probe)
        self._back_to_probing()
        self._progress.begin_anew()
