"""Forward proposals to the leader, retrying with the next leader only if they were certainly not applied.

One thread does the forwarding. Proposals that arrive while RPCs are in flight are batched into the next RPC,
so many clients on a follower cost the leader only a few RPCs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from ...errors import (
    NotAppliedError,
    NotDeliveredError,
    OutcomeUnknownError,
    RaftError,
    TransportError,
    UnsupportedProtocolError,
)
from ...futures import RaftFuture
from ...raft import Raft
from ...runtime import Inbox, Runtime, Task
from ...store.codec import pack, unpack
from .proposals import MOVED, UNKNOWN, VERSION, ChangeMembers, Job, Outcome, kind_of

_PAUSE_SECONDS = 0.02
"""Seconds between attempts to find a leader."""
_PROBE_SECONDS = 1.0
_MOST_UNDER_WAY = 4
"""RPCs in flight per queue. Membership changes can take minutes, so they have a queue of their own."""
_MOST_ORDERS = 512
_MOST_BYTES = 2 * 1024 * 1024
"""Limit on the total size of the proposals in one RPC. A single proposal may be larger."""
_MOST_WAITING_BYTES = 64 * 1024 * 1024


class _Lane:
    """A queue of proposals, which may wait for each other but never for those of another queue."""

    __slots__ = ("most_together", "under_way", "waiting")

    def __init__(self, most_together: int) -> None:
        self.most_together = most_together
        self.waiting: list[Job] = []
        self.under_way: list[list[Job]] = []

    @property
    def may_send(self) -> bool:
        return bool(self.waiting) and len(self.under_way) < _MOST_UNDER_WAY

    def next_batch(self) -> list[Job]:
        """Remove a batch of the oldest waiting proposals, mark it as in flight, and return it."""
        count, size = 0, 0
        for job in self.waiting[: self.most_together]:
            size += job.size
            if count and size > _MOST_BYTES:
                break
            count += 1
        jobs, self.waiting = self.waiting[:count], self.waiting[count:]
        self.under_way.append(jobs)
        return jobs


class _Answered(NamedTuple):
    lane: _Lane
    jobs: list[Job]
    answer: RaftFuture[bytes]


class _Probed(NamedTuple):
    leader: str
    answer: RaftFuture[bytes]


class _Stop:
    pass


class Forwarder:
    """The forwarding thread. ``put`` may be called from any thread and never blocks."""

    def __init__(self, raft: Raft, runtime: Runtime, name: str, do_here: Callable[[Job], None]) -> None:
        """Start the thread.

        Args:
            do_here: A function that executes a proposal locally, and queues it again if this server is no
                longer the leader.
        """
        self._raft = raft
        self._runtime = runtime
        self._do_here = do_here
        self._id = raft.status().id
        self._inbox: Inbox = runtime.inbox(name)
        self._commands, self._changes = self._lanes = _Lane(_MOST_ORDERS), _Lane(1)
        self._lock = runtime.lock()
        self._bytes = 0
        self._is_stopping = False
        self._not_before = 0.0
        # The leader that is known to accept forwarded proposals. A hashicorp/raft server does not.
        self._known = ""
        self._is_probing = False
        self._task: Task = runtime.spawn(name, self._run)

    def put(self, job: Job) -> None:
        """Queue a proposal for the leader, or fail it if the queue is full."""
        with self._lock:
            has_room = self._bytes + job.size <= _MOST_WAITING_BYTES
            self._bytes += job.size if has_room else 0
        if has_room:
            self._inbox.put(job)
        else:
            job.future.try_set_exception(
                NotAppliedError(
                    "too many commands on this server are waiting for a leader. Nothing was changed; retry "
                    "later"
                )
            )

    def stop(self) -> None:
        """Stop the thread and fail all pending proposals."""
        self._inbox.put(_Stop())
        self._task.join(5.0)

    # -- forwarding thread -----------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._is_stopping:
                self._take(self._wake_at())
                self._expire()
                self._send()
        finally:
            self._inbox.close(self._dispose)
            for job in self._all_waiting():
                job.future.try_set_exception(_stopped())
            for job in self._all_under_way():
                job.future.try_set_exception(_unknown())

    def _all_waiting(self) -> list[Job]:
        return [job for lane in self._lanes for job in lane.waiting]

    def _all_under_way(self) -> list[Job]:
        return [job for lane in self._lanes for jobs in lane.under_way for job in jobs]

    def _wake_at(self) -> float | None:
        jobs = [*self._all_waiting(), *(job for job in self._all_under_way() if not job.future.done())]
        soonest = min((job.deadline for job in jobs), default=None)
        may_send = any(lane.may_send for lane in self._lanes) and not self._is_probing
        if soonest is not None and may_send:
            soonest = min(soonest, max(self._not_before, self._runtime.now()))
        return soonest

    def _take(self, until: float | None) -> None:
        """Process all queued events, waiting for the first one no later than ``until``."""
        event = self._inbox.take(until)
        now = self._runtime.now()
        while event is not None:
            if isinstance(event, Job):
                lane = self._changes if isinstance(event.proposal, ChangeMembers) else self._commands
                lane.waiting.append(event)
            elif isinstance(event, _Answered):
                self._take_answer(event)
            elif isinstance(event, _Probed):
                self._take_probe(event)
            else:
                self._is_stopping = True
                return
            event = self._inbox.take(now)

    def _dispose(self, event: Any) -> None:
        if isinstance(event, Job):
            event.future.try_set_exception(_stopped())
        elif isinstance(event, _Answered):
            self._take_answer(event)

    def _expire(self) -> None:
        now = self._runtime.now()
        late = [job for job in self._all_waiting() if job.deadline <= now]
        if late:
            why = "; ".join(self._raft.status().problems) or "retry the request"
            for job in late:
                self._forget(job)
                job.future.try_set_exception(
                    NotAppliedError(f"no leader accepted the request in time, and nothing was changed: {why}")
                )
            for lane in self._lanes:
                lane.waiting = [job for job in lane.waiting if job.deadline > now]
        for job in self._all_under_way():
            if job.deadline <= now:
                job.future.try_set_exception(_unknown())

    def _forget(self, job: Job) -> None:
        with self._lock:
            self._bytes -= job.size

    def _send(self) -> None:
        """Send one batch from each queue to the leader, if a leader is known."""
        if self._is_stopping or self._runtime.now() < self._not_before:
            return
        lanes = [lane for lane in self._lanes if lane.waiting]
        if not lanes:
            return
        leader = self._raft.leader_id
        if leader is None:
            self._not_before = self._runtime.now() + _PAUSE_SECONDS
        elif leader == self._id:
            # Back off in case the proposals are queued again.
            self._not_before = self._runtime.now() + _PAUSE_SECONDS
            for job in self._take_all_waiting():
                self._do_here(job)
        elif leader != self._known:
            self._probe(leader)
        else:
            for lane in lanes:
                if lane.may_send:
                    self._ask(leader, lane)

    def _take_all_waiting(self) -> list[Job]:
        jobs = self._all_waiting()
        for lane in self._lanes:
            lane.waiting = []
        for job in jobs:
            self._forget(job)
        return jobs

    def _ask(self, leader: str, lane: _Lane) -> None:
        jobs = lane.next_batch()
        patience = max(job.deadline for job in jobs) - self._runtime.now()
        try:
            question = pack([VERSION, "do", [job.fields for job in jobs]])
            answer = self._raft.ask(leader, question, max(patience, 0.001))
        except RaftError as error:  # The server is shut down, or a proposal cannot be encoded or sent.
            answer = RaftFuture(self._runtime)
            answer.try_set_exception(error)
        answer.add_done_callback(lambda _: self._inbox.put(_Answered(lane, jobs, answer)))

    def _probe(self, leader: str) -> None:
        """Check that ``leader`` supports application RPCs before sending one that changes state."""
        if not self._is_probing:
            self._is_probing = True
            answer = self._raft.ask(leader, b"", _PROBE_SECONDS)
            answer.add_done_callback(lambda _: self._inbox.put(_Probed(leader, answer)))

    def _take_probe(self, event: _Probed) -> None:
        self._is_probing = False
        error = event.answer.exception()
        if error is None:
            self._known = event.leader
        elif isinstance(error, UnsupportedProtocolError):
            text = (
                f"the leader {event.leader} does not accept client commands forwarded by other members: "
                f"{error}"
            )
            for job in self._take_all_waiting():
                job.future.try_set_exception(UnsupportedProtocolError(text))
        else:
            self._not_before = self._runtime.now() + _PAUSE_SECONDS

    def _take_answer(self, event: _Answered) -> None:
        lane = event.lane
        lane.under_way = [jobs for jobs in lane.under_way if jobs is not event.jobs]
        outcomes = self._outcomes(event)
        again = []
        for job, outcome in zip(event.jobs, outcomes, strict=True):
            if outcome.kind == MOVED and not self._is_stopping:
                again.append(job)
            else:
                self._forget(job)
                job.finish(outcome)
        if again:
            lane.waiting = again + lane.waiting
            self._not_before = self._runtime.now() + _PAUSE_SECONDS

    def _outcomes(self, event: _Answered) -> list[Outcome]:
        """Return one outcome per proposal, even if the RPC failed or its response is malformed."""
        error = event.answer.exception()
        if error is not None:
            self._known = ""
        count = len(event.jobs)
        if isinstance(error, NotDeliveredError):
            return [Outcome(MOVED, str(error))] * count
        if isinstance(error, TransportError | UnsupportedProtocolError):
            return [Outcome(UNKNOWN, f"the request may have been applied, or may still be: {error}")] * count
        if error is not None:  # The RPC was never sent.
            return [Outcome(kind_of(error), str(error))] * count
        try:
            outcomes = [Outcome(int(kind), data) for kind, data, *_ in unpack(event.answer.result())]
        except (RaftError, TypeError, ValueError) as error:
            return [Outcome(UNKNOWN, f"failed to decode the leader's response: {error}")] * count
        if len(outcomes) != count:
            return [Outcome(UNKNOWN, "the leader's response has the wrong number of results")] * count
        return outcomes


def _stopped() -> RaftError:
    return NotAppliedError("the server is shutting down. Nothing was changed; retry on another member")


def _unknown() -> RaftError:
    return OutcomeUnknownError(
        "timed out waiting for a response: the request may have been applied, or may still be"
    )
