"""The replicator, which brings one peer's log up to date.

It runs on the ``pyraft-<id>-repl-<peer>`` thread. The replicator *probes* with one request at a time until
the peer accepts one. It then *streams*: it pipelines requests without waiting for earlier responses. After a
rejection or a pipeline failure it returns to probing from the last position known to match.

This module contains the thread's loop. ``progress`` tracks the next index and the backoff, ``append_entries``
builds requests and handles responses, ``flow_control`` decides when and on which thread to send, and
``snapshot_sender`` sends snapshots.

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

_POKED_BACK_OFF = 0.05  # seconds to back off from a failing peer even if there are new entries
_IDLE = 60.0  # seconds between checks when there is nothing to do until a notification


class _Poked(NamedTuple):
    """A wake-up: the log or the commit index has advanced."""


class _Reachable(NamedTuple):
    """A wake-up: the peer has reconnected, restarted or lost entries, and must be probed."""


class _Stop(NamedTuple):
    """A wake-up: replication to the peer has ended."""


_EMPTY = 1
"""The last index after a bootstrap on an empty disk. Such a server reports the data loss itself."""


class Replicator:
    """The sender of log entries and snapshots to one peer."""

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
        """Initialize the replicator.

        Args:
            on_result: Called with the error that blocks replication, and with None once replication works
                again.
            on_lost_entries: Called if the peer has lost entries that it acknowledged, with the last
                acknowledged index and the peer's current last index.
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
        self._commit_due: float | None = None  # when to send the commit index if no other request carries it
        self._turn = Turn(self._inbox)
        self._wakes_at = 0.0
        self._looked_at = 0.0
        self._stream: Stream | None = None
        self._snapshots = SnapshotSender(runtime, header, transport, session, snapshots, log)
        self._is_back = False  # set until the replicator thread has handled the reconnect
        self._back_at = 0.0  # when the heartbeat thread last saw the peer reconnect
        self._pace = CatchUpPace(runtime, log.last.index)
        self._requests = Requests(runtime, header, session, log, self._pace)
        self._window = Window(session, runtime)
        self._progress = Progress(session, log)
        self._tell_loss = tell_loss
        self._failures = Failures(runtime, session, header.id, note)
        self._answers = Answers(runtime, session, log, to_main, self._inbox)

    # -- called from other threads --

    def poke(self) -> None:
        """Notify the replicator of new entries or a new commit index."""
        self._news.poke()

    def offer(self, logs: Sequence[Log], size: int, before: LogPosition, now: float) -> bool:
        """Send newly staged entries from the main thread if the batch is small and the replicator is idle.

        Otherwise notify the replicator thread, which sends them. Main thread only; never blocks.

        Args:
            size: The size of ``logs`` in bytes.
            before: The position of the entry that precedes ``logs``.

        Returns:
            Whether the caller must call ``notify`` later, because the replicator thread would otherwise sleep
            too long to follow up on the request.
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
        """Report that the peer has reconnected, which ends the backoff and closes an idle pipeline."""
        self._back_at = self._runtime.now()
        # Set this before waking the thread. The main thread must not use the old pipeline until the
        # replicator has handled the event.
        self._is_back = True
        self._inbox.put(_Reachable())

    def stop(self) -> None:
        """Wake the thread so that it exits. ``PeerReplication`` must have been ended first."""
        self._inbox.put(_Stop())

    # -- replicator thread --

    def run(self) -> None:
        """Alternate between probing and streaming until replication to the peer ends."""
        try:
            while self._session.alive:
                if self._probe():
                    self._keep_up()
        finally:
            self._close_stream()
            self._inbox.close(lambda event: None)

    # probing

    def _probe(self) -> bool:
        """Send one probe and wait for the response. Return whether streaming can start."""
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
        """Wait before retrying a failing peer. Return False if replication ended in the meantime."""
        began = self._runtime.now()
        deadline = began + seconds
        while True:
            event = self._inbox.take(deadline)
            if event is None or isinstance(event, _Reachable):
                return self._session.alive
            if isinstance(event, _Stop) or not self._session.alive:
                return False
            if isinstance(event, _Poked):
                # New entries shorten the backoff but do not end it. Otherwise a dead peer would be retried
                # for every command.
                self._news.clear()
                deadline = min(deadline, began + _POKED_BACK_OFF)

    # streaming

    def _keep_up(self) -> None:
        """Stream entries to the peer until replication ends, a request is rejected or the pipeline fails."""
        if not self._open_stream():
            return
        while self._session.alive and self._streams():
            self._news.clear()
            self._take_answers()
            wake_at = self._send_what_is_due()
            if wake_at is None or not self._streams():
                return  # the pipeline failed during a send
            for event in self._park(wake_at):
                if isinstance(event, Broke):
                    self._on_broken(event)
                elif isinstance(event, _Reachable):
                    # If requests are in flight, let their responses or the timeout decide. Closing the
                    # pipeline would resend them from the first byte, and on a slow link they would never
                    # complete.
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
        """Release the send token and wait for events. Return them once the token has been reacquired."""
        stream = self._stream
        assert stream is not None
        is_patient = self._entries.last.index < self._progress.next
        if self._window.in_flight:
            look_at = self._window.in_flight[-1].at + self._session.leadership.config.commit_timeout / 4
            is_patient = is_patient and look_at > self._looked_at  # already overdue: wake on the response
            if is_patient:
                wake_at = min(wake_at, look_at)
        self._answers.is_patient = is_patient
        # Check for responses only after setting the flag. A response that arrives later sees the flag and
        # wakes this thread if necessary, so none is missed.
        if stream.answers:
            return []
        self._wakes_at = wake_at
        return self._turn.park(wake_at)

    def _send_parked(self, logs: Sequence[Log], size: int, before: LogPosition, now: float) -> bool:
        """Send ``logs`` unless the replicator has other work to do first. Return False if it has.

        Runs on the main thread, which must hold the send token.
        """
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
        """Process the responses that arrived at or before ``until``."""
        stream = self._stream
        while (
            stream is not None and stream is self._stream and stream.answers and stream.answers[0].at <= until
        ):
            self._on_reply(stream.answers.popleft())

    def _on_broken(self, event: Broke) -> None:
        if event.stream is self._stream:
            self._take_answers()  # these arrived before the failure
        if event.stream is self._stream:
            self._give_up_stream(event.error)
        if event.answer is not None:
            with suppress(RaftError):  # drops a connection that leads to the wrong server
                check_answer(self._transport, self._session.peer, event.answer)

    def _check_progress(self) -> None:
        """Abandon the pipeline if its responses have timed out: the peer is paused or the connection is dead."""
        if not self._window.in_flight:
            self._failures.stream_held()  # an idle pipeline counts as healthy
            return
        silent_s = self._runtime.now() - self._window.silent_since()
        if silent_s >= self._window.patience:
            self._give_up_stream(TransportError(f"no response to AppendEntries for {silent_s:.1f} s"))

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
        """Send as many of the pending entries as flow control allows.

        Returns:
            The time at which to check again if no event arrives, or None if the pipeline was closed.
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
        """Send the commit index on its own if that is due, and return when to check again.

        Called when there are no entries to send. The timer stops once the peer knows that all its entries are
        committed.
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
            # Measure from the arrival of the response, which may have been processed later.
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
        """Send ``request`` on the pipeline, and return the error if that failed."""
        stream = self._stream
        assert stream is not None and stream.pipeline is not None
        self._window.add(stream, request, now, size)
        self._progress.next = self._session.next_index = request.prev_log_entry + len(request.entries) + 1
        self._commit_due = None
        try:
            stream.pipeline.send(request)
        except RaftError as error:  # must come first: some RaftErrors are also OSErrors
            return error
        except OSError as trouble:
            return of_network(self._transport, trouble)
        return None

    def _on_reply(self, answer: Answer) -> None:
        self._window.remove(answer)
        if not self._go_on_after(answer.sent.request, answer.response):
            self._back_to_probing()

    def _back_to_probing(self) -> None:
        """Close the pipeline, and rewind the next index to the first entry that was not acknowledged."""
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

    # probing and streaming

    def _go_on_after(self, request: AppendEntriesRequest, response: AppendEntriesResponse) -> bool:
        """Update the next index and the backoff, and return whether the peer accepted the request."""
        failures = self._failures
        is_of_no_use = response.term != self._session.leadership.term or response.foreign
        if is_of_no_use or self._answers.is_of_another_log(response):
            # Either leadership is about to end or an operator must intervene. Back off until then.
            failures.in_a_row += 1
            return False
        if response.success:
            # A probe carries no entries, so it does not show that entries get through.
            if self._stream is None:
                failures.in_a_row = 0
            else:
                failures.entries_taken()
            self._progress.accepted(request)
            return True
        # Back off if the peer rejects the entries that follow a snapshot it has just installed. Otherwise the
        # snapshot would be resent in a tight loop.
        if response.no_retry_backoff and not self._progress.is_after_snapshot(request):
            failures.in_a_row = 0
        else:
            failures.count()
        if _EMPTY < response.last_log < self._session.holds:
            self._tell_loss(self._session.holds, response.last_log)
        if not self._progress.refused(request, response):
            failures.in_a_row += 1  # no other index to try: back off before repeating this one
        self._window.forget()  # every later request depends on the rejected one
        return False

    # snapshots

    def _send_snapshot(self) -> None:
        """Send the newest snapshot and continue replication after it. Blocks during the transfer."""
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
        """Record a failure and return to probing, with a backoff that grows until entries get through."""
        self._failures.failed(error, of_probe)
        self._back_to_probing()
        self._progress.begin_anew()
