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
from .proposals import (
    NOT_LEADER,
    UNKNOWN,
    VERSION,
    ChangeMembers,
    PendingProposal,
    ProposalOutcome,
    classify_error,
)

_BACKOFF_SECONDS = 0.02
"""Seconds between attempts to find a leader."""
_PROBE_SECONDS = 1.0
_MAX_IN_FLIGHT = 4
"""RPCs in flight per queue. Membership changes can take minutes, so they have a queue of their own."""
_MAX_BATCH_PROPOSALS = 512
_MAX_BATCH_BYTES = 2 * 1024 * 1024
"""Limit on the total size of the proposals in one RPC. A single proposal may be larger."""
_MAX_QUEUED_BYTES = 64 * 1024 * 1024


class _Queue:
    """A queue of proposals, which may wait for each other but never for those of another queue."""

    __slots__ = ("in_flight", "max_batch", "waiting")

    def __init__(self, max_batch: int) -> None:
        self.max_batch = max_batch
        self.waiting: list[PendingProposal] = []
        self.in_flight: list[list[PendingProposal]] = []

    @property
    def may_send(self) -> bool:
        return bool(self.waiting) and len(self.in_flight) < _MAX_IN_FLIGHT

    def next_batch(self) -> list[PendingProposal]:
        """Remove a batch of the oldest waiting proposals, mark it as in flight, and return it."""
        count, size = 0, 0
        for pending in self.waiting[: self.max_batch]:
            size += pending.size
            if count and size > _MAX_BATCH_BYTES:
                break
            count += 1
        batch, self.waiting = self.waiting[:count], self.waiting[count:]
        self.in_flight.append(batch)
        return batch


class _BatchCompleted(NamedTuple):
    queue: _Queue
    batch: list[PendingProposal]
    response: RaftFuture[bytes]


class _ProbeCompleted(NamedTuple):
    leader: str
    response: RaftFuture[bytes]


class _Stop:
    pass


class Forwarder:
    """The forwarding thread. ``put`` may be called from any thread and never blocks."""

    def __init__(
        self, raft: Raft, runtime: Runtime, name: str, execute_locally: Callable[[PendingProposal], None]
    ) -> None:
        """Start the thread.

        Args:
            execute_locally: A function that executes a proposal on this server, and queues it again if this
                server is no longer the leader.
        """
        self._raft = raft
        self._runtime = runtime
        self._execute_locally = execute_locally
        self._id = raft.status().id
        self._inbox: Inbox = runtime.inbox(name)
        self._commands, self._changes = self._queues = _Queue(_MAX_BATCH_PROPOSALS), _Queue(1)
        self._lock = runtime.lock()
        self._bytes = 0
        self._is_stopping = False
        self._not_before = 0.0
        # The id of the leader that passed the probe, and so accepts forwarded proposals. A hashicorp/raft
        # leader fails the probe.
        self._probed_leader = ""
        self._is_probing = False
        self._task: Task = runtime.spawn(name, self._run)

    def put(self, pending: PendingProposal) -> None:
        """Queue a proposal for the leader, or fail it if the queue is full."""
        with self._lock:
            fits = self._bytes + pending.size <= _MAX_QUEUED_BYTES
            self._bytes += pending.size if fits else 0
        if fits:
            self._inbox.put(pending)
        else:
            pending.future.try_set_exception(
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
                self._process_events(self._wake_at())
                self._expire()
                self._send()
        finally:
            self._inbox.close(self._dispose)
            for pending in self._all_waiting():
                pending.future.try_set_exception(_shutdown_error())
            for pending in self._all_in_flight():
                pending.future.try_set_exception(_timeout_error())

    def _all_waiting(self) -> list[PendingProposal]:
        return [pending for queue in self._queues for pending in queue.waiting]

    def _all_in_flight(self) -> list[PendingProposal]:
        return [pending for queue in self._queues for batch in queue.in_flight for pending in batch]

    def _wake_at(self) -> float | None:
        unfinished = [
            *self._all_waiting(),
            *(pending for pending in self._all_in_flight() if not pending.future.done()),
        ]
        soonest = min((pending.deadline for pending in unfinished), default=None)
        may_send = any(queue.may_send for queue in self._queues) and not self._is_probing
        if soonest is not None and may_send:
            soonest = min(soonest, max(self._not_before, self._runtime.now()))
        return soonest

    def _process_events(self, until: float | None) -> None:
        """Process all queued events, waiting for the first one no later than ``until``."""
        event = self._inbox.take(until)
        now = self._runtime.now()
        while event is not None:
            if isinstance(event, PendingProposal):
                queue = self._changes if isinstance(event.proposal, ChangeMembers) else self._commands
                queue.waiting.append(event)
            elif isinstance(event, _BatchCompleted):
                self._on_batch_completed(event)
            elif isinstance(event, _ProbeCompleted):
                self._on_probe_completed(event)
            else:
                self._is_stopping = True
                return
            event = self._inbox.take(now)

    def _dispose(self, event: Any) -> None:
        if isinstance(event, PendingProposal):
            event.future.try_set_exception(_shutdown_error())
        elif isinstance(event, _BatchCompleted):
            self._on_batch_completed(event)

    def _expire(self) -> None:
        now = self._runtime.now()
        expired = [pending for pending in self._all_waiting() if pending.deadline <= now]
        if expired:
            detail = "; ".join(self._raft.status().problems) or "retry the request"
            for pending in expired:
                self._release(pending)
                pending.future.try_set_exception(
                    NotAppliedError(
                        f"no leader accepted the request in time, and nothing was changed: {detail}"
                    )
                )
            for queue in self._queues:
                queue.waiting = [pending for pending in queue.waiting if pending.deadline > now]
        for pending in self._all_in_flight():
            if pending.deadline <= now:
                pending.future.try_set_exception(_timeout_error())

    def _release(self, pending: PendingProposal) -> None:
        with self._lock:
            self._bytes -= pending.size

    def _send(self) -> None:
        """Send one batch from each queue to the leader, if a leader is known."""
        if self._is_stopping or self._runtime.now() < self._not_before:
            return
        queues = [queue for queue in self._queues if queue.waiting]
        if not queues:
            return
        leader = self._raft.leader_id
        if leader is None:
            self._not_before = self._runtime.now() + _BACKOFF_SECONDS
        elif leader == self._id:
            # Back off in case the proposals are queued again.
            self._not_before = self._runtime.now() + _BACKOFF_SECONDS
            for pending in self._drain_waiting():
                self._execute_locally(pending)
        elif leader != self._probed_leader:
            self._probe(leader)
        else:
            for queue in queues:
                if queue.may_send:
                    self._send_batch(leader, queue)

    def _drain_waiting(self) -> list[PendingProposal]:
        drained = self._all_waiting()
        for queue in self._queues:
            queue.waiting = []
        for pending in drained:
            self._release(pending)
        return drained

    def _send_batch(self, leader: str, queue: _Queue) -> None:
        batch = queue.next_batch()
        timeout = max(pending.deadline for pending in batch) - self._runtime.now()
        try:
            request = pack([VERSION, "do", [pending.fields for pending in batch]])
            response = self._raft.ask(leader, request, max(timeout, 0.001))
        except RaftError as error:  # The server is shut down, or a proposal cannot be encoded or sent.
            response = RaftFuture(self._runtime)
            response.try_set_exception(error)
        response.add_done_callback(lambda _: self._inbox.put(_BatchCompleted(queue, batch, response)))

    def _probe(self, leader: str) -> None:
        """Check that ``leader`` supports application RPCs before sending one that changes state."""
        if not self._is_probing:
            self._is_probing = True
            response = self._raft.ask(leader, b"", _PROBE_SECONDS)
            response.add_done_callback(lambda _: self._inbox.put(_ProbeCompleted(leader, response)))

    def _on_probe_completed(self, event: _ProbeCompleted) -> None:
        self._is_probing = False
        error = event.response.exception()
        if error is None:
            self._probed_leader = event.leader
        elif isinstance(error, UnsupportedProtocolError):
            text = (
                f"the leader {event.leader} does not accept client commands forwarded by other members: "
                f"{error}"
            )
            for pending in self._drain_waiting():
                pending.future.try_set_exception(UnsupportedProtocolError(text))
        else:
            self._not_before = self._runtime.now() + _BACKOFF_SECONDS

    def _on_batch_completed(self, event: _BatchCompleted) -> None:
        queue = event.queue
        queue.in_flight = [batch for batch in queue.in_flight if batch is not event.batch]
        outcomes = self._outcomes(event)
        retries = []
        for pending, outcome in zip(event.batch, outcomes, strict=True):
            if outcome.kind == NOT_LEADER and not self._is_stopping:
                retries.append(pending)
            else:
                self._release(pending)
                pending.finish(outcome)
        if retries:
            queue.waiting = retries + queue.waiting
            self._not_before = self._runtime.now() + _BACKOFF_SECONDS

    def _outcomes(self, event: _BatchCompleted) -> list[ProposalOutcome]:
        """Return one outcome per proposal, even if the RPC failed or its response is malformed."""
        error = event.response.exception()
        if error is not None:
            self._probed_leader = ""
        count = len(event.batch)
        if isinstance(error, NotDeliveredError):
            return [ProposalOutcome(NOT_LEADER, str(error))] * count
        if isinstance(error, TransportError | UnsupportedProtocolError):
            return [
                ProposalOutcome(UNKNOWN, f"the request may have been applied, or may still be: {error}")
            ] * count
        if error is not None:  # The RPC was never sent.
            return [ProposalOutcome(classify_error(error), str(error))] * count
        try:
            outcomes = [
                ProposalOutcome(int(kind), data) for kind, data, *_ in unpack(event.response.result())
            ]
        except (RaftError, TypeError, ValueError) as error:
            return [ProposalOutcome(UNKNOWN, f"failed to decode the leader's response: {error}")] * count
        if len(outcomes) != count:
            return [ProposalOutcome(UNKNOWN, "the leader's response has the wrong number of results")] * count
        return outcomes


def _shutdown_error() -> RaftError:
    return NotAppliedError("the server is shutting down. Nothing was changed; retry on another member")


def _timeout_error() -> RaftError:
    return OutcomeUnknownError(
        "timed out waiting for a response: the request may have been applied, or may still be"
    )
