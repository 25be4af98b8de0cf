"""The next request for one peer: which entries, after which one, and what shows that it stands on the peer's log.

A part of the replicator, on its thread.  What it sends comes from the session (term, commit index) and
the log, never from the node's state, and it looks at the session after reading the log (see leadership.py).

What a peer answers to a stream of entries, as the transport's thread hears it.

A part of the replicator.  What an answer proves goes to the main thread from here, without the way
through the replicator's.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from ...errors import LogNotFoundError, RaftError, TransportError
from ...log import Log
from ...messages import AppendEntriesRequest, AppendEntriesResponse, RpcHeader
from ...runtime.threads import Inbox, Runtime
from ...transport.base import check_sender
from ..rules.election import LogPosition
from ..rules.log_checksum import Lineage, Mark, add_to_checksum, encode_lineage
from ..state.events import ForeignLogFound, HigherTermSeen, PeerHeard, PeerMatched
from ..state.leadership import Session
from ..state.node_log import NodeLog
from .flow_control import MOST_BYTES, Answer, CatchUpPace, Stream


class Requests:
    """Those of one session.

    Attributes:
        needs_snapshot: what the peer lacks is not in our log any more.
        read_store: whether the latest request had to be read from there.
    """

    def __init__(
        self, runtime: Runtime, header: RpcHeader, session: Session, log: NodeLog, pace: CatchUpPace
    ) -> None:
        self._runtime = runtime
        self._header = header
        self._session = session
        self._entries = log
        self._pace = pace
        self.needs_snapshot = False
        self.read_store = False
        self._summed = 0, 0  # the log's checksum, behind what was last read from the store

    def build(self, first: int, slowness: int = 1, *, probe: bool = False) -> AppendEntriesRequest | None:
        """The request that begins with entry ``first``, or None if nothing may be sent now.

        A probe carries no entries: whether the logs meet is cheap to ask, and a slow link must
        not have to carry a batch within one deadline only to find that they do not.

        Args:
            slowness: carry so many times fewer bytes.
        """
        leadership = self._session.leadership
        prev = first - 1
        end = self._entries.last.index
        prev_term = self._entries.term_at(prev)
        try:
            logs: Sequence[Log] = ()
            if end > prev and prev_term is not None and not probe:
                logs = self._read(prev, end, slowness)
        except LogNotFoundError:
            prev_term = None
        commit = leadership.commit_index
        lineage = b"" if prev_term is None else self._lineage(LogPosition(prev_term, prev), logs, probe)
        # Only now: had the session ended before the reading, what was read may be another
        # leader's.
        if not self._session.alive:
            return None
        self.needs_snapshot = prev_term is None
        if prev_term is None:
            return None
        if not self._session.may_send(self._runtime.now(), leadership.config.election_timeout):
            return None  # our disk has stalled, and somebody else should lead
        # Never above what this request proves: a follower of another library would commit
        # leftovers of its own.
        commit = min(commit, prev + len(logs))
        request = AppendEntriesRequest(self._header, leadership.term, prev, prev_term, logs, commit, lineage)
        return self._as_for_others(request) if logs else request

    def of_staged(self, logs: Sequence[Log], before: LogPosition) -> AppendEntriesRequest:
        """The request with ``logs``, which were just staged behind ``before``.  Main thread."""
        leadership = self._session.leadership
        latest = leadership.latest_request
        if latest is not None and latest.entries is logs:
            return latest
        commit = min(leadership.commit_index, before.index + len(logs))
        lineage = self._entries.checksum.name(before)
        request = AppendEntriesRequest(
            self._header, leadership.term, before.index, before.term, logs, commit, lineage
        )
        leadership.latest_request = request
        return request

    def _as_for_others(self, request: AppendEntriesRequest) -> AppendEntriesRequest:
        """The one that another peer got, if it is the same: then a transport encodes it only once."""
        leadership = self._session.leadership
        latest = leadership.latest_request
        if (
            latest is not None
            and len(latest.entries) == len(request.entries)
            # What comes before an entry in one log is always the same (§5.3), and both are of this leader's.
            and latest.entries[-1] is request.entries[-1]
            and latest.leader_commit_index == request.leader_commit_index
            and latest.lineage == request.lineage
        ):
            return latest
        leadership.latest_request = request
        return request

    def _read(self, prev: int, end: int, slowness: int) -> Sequence[Log]:
        """Entries after ``prev``, at most to ``end``: as many as one request may carry.

        Fewer if the store has to be read: decoding holds the interpreter, and commands wait.

        Raises:
            LogNotFoundError: they are gone.
        """
        config = self._session.leadership.config
        most, most_bytes = config.max_append_entries, config.max_append_bytes // slowness
        self.read_store = not self._entries.is_in_memory(prev + 1)
        if self.read_store:
            most, most_bytes = min(most, self._pace.begin_reading()), min(most_bytes, MOST_BYTES)
        logs = self._entries.read(prev + 1, min(end, prev + most), most_bytes)
        if self.read_store:
            self._pace.read_count = len(logs)
        return logs

    def _lineage(self, prev: LogPosition, logs: Sequence[Log], probe: bool) -> bytes:
        """What shows the peer that the entry before ``logs`` is the one that it has."""
        checksum = self._entries.checksum
        if probe:
            return checksum.lineage(prev)
        if not self.read_store:
            return checksum.name(prev)
        # Far behind the values that are kept at hand: go on from the last request's.
        index, value = self._summed
        known = value if index == prev.index else checksum.at(prev.index)
        if known is None:
            return b""
        self._summed = prev.index + len(logs), add_to_checksum(known, logs)
        return encode_lineage(Lineage(checksum.since, (Mark(prev.index, prev.term, known),)))


class Answered(NamedTuple):
    """There is an answer on the stream."""


class Broke(NamedTuple):
    stream: Stream
    error: RaftError
    answer: AppendEntriesResponse | None = None  # of another server than the peer


class Answers:
    """Those of one session's peer.

    Attributes:
        is_patient: whether an accepted request leaves the replicator nothing to do at once.
    """

    def __init__(
        self,
        runtime: Runtime,
        session: Session,
        log: NodeLog,
        to_main: Callable[[Any], None],
        inbox: Inbox,
    ) -> None:
        """Prepare; ``inbox`` is the replicator's."""
        self._runtime = runtime
        self._session = session
        self._entries = log
        self._to_main = to_main
        self._inbox = inbox
        self.is_patient = False

    def on_reply(self, stream: Stream, response: AppendEntriesResponse) -> None:
        """Match ``response`` to its request, and wake the replicator if it must look at it."""
        try:
            check_sender(self._session.peer, response)
            sent = stream.unanswered.popleft()
        except TransportError as error:
            self._inbox.put(Broke(stream, error, response))
            return
        except IndexError:
            self._inbox.put(Broke(stream, TransportError("an answer that nobody asked for")))
            return
        self._session.in_flight = len(stream.unanswered)
        now = self._runtime.now()
        self.report(sent.request, response, sent.at, now)
        stream.answers.append(Answer(sent, response, now))
        if not self.is_patient or not self.is_routine(response):
            self._inbox.put(Answered())

    def on_error(self, stream: Stream, error: RaftError) -> None:
        """The stream ended."""
        self._inbox.put(Broke(stream, error))

    def report(
        self, request: AppendEntriesRequest, response: AppendEntriesResponse, sent_at: float, now: float
    ) -> None:
        """Tell the main thread what an answer proves that came ``now``."""
        session = self._session
        term = session.leadership.term
        if response.foreign or self.is_of_another_log(response):
            self._to_main(ForeignLogFound(session))
        elif response.term > term:
            self._to_main(HigherTermSeen(session, response.term))
        elif response.term == term:
            asked = session.heard(sent_at)
            if response.success:
                took = now - sent_at if request.entries else None
                self._to_main(PeerMatched(session, request.prev_log_entry + len(request.entries), took))
            elif asked:
                self._to_main(PeerHeard(session))
        # An answer of an older term is of no use: the peer no longer stands by it.

    def is_routine(self, response: AppendEntriesResponse) -> bool:
        """Whether it says only that the peer has what it was sent."""
        return response.success and response.term == self._session.leadership.term

    def is_of_another_log(self, response: AppendEntriesResponse) -> bool:
        """Whether the peer's snapshot covers entries of our term that we never wrote."""
        return (
            not response.success
            and response.hint_term == response.term == self._session.leadership.term
            and response.hint_index > self._entries.last.index
        )
