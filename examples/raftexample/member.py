"""Queue writes and membership changes, and submit them to Raft.

Every member accepts proposals. A follower forwards them to the leader with ``Raft.ask``, which uses the
existing connections between members.
"""

import time
from concurrent.futures import Future
from queue import Full, Queue
from threading import Thread
from typing import NamedTuple

from pyraft import ConfigError, NotAppliedError, OutcomeUnknownError, RaftError, RaftShutdownError
from pyraft.errors import NotDeliveredError

# Seconds that a proposal may wait in its queue, and then again seconds that it may take to commit.
TIMEOUT = 10.0
RETRY_INTERVAL = 0.05  # seconds between attempts, for example during an election
MAX_BATCH_BYTES = 1_000_000  # queued writes are batched into one log entry of about this size at most

# The leader reports a failed proposal as "STATUS: reason". The status selects the exception to raise.
ERRORS = {"not applied": NotAppliedError, "invalid": ConfigError, "unknown": OutcomeUnknownError}


class Proposal(NamedTuple):
    """A queued write or membership change, and the future for its outcome."""

    data: bytes
    outcome: Future[None]


class Member:
    def __init__(self, raft):
        self.raft = raft
        self._id = raft.status().id
        self._proposals: Queue[Proposal] = Queue(200)
        self._changes: Queue[Proposal] = Queue(10)
        raft.answer_with(self._handle_request)
        Thread(target=self._proposal_loop, daemon=True).start()
        Thread(target=self._membership_loop, daemon=True).start()

    # Client operations. Each returns a future to pass to wait(). The proposal is submitted even if the caller
    # ignores the future.

    def propose(self, command):
        return enqueue(self._proposals, command)

    def add(self, id, address):
        return enqueue(self._changes, f"add {id} {address}".encode())

    def remove(self, id):
        return enqueue(self._changes, f"remove {id}".encode())

    # The threads that drain the two queues.

    def _proposal_loop(self):
        while True:
            batch = [self._proposals.get()]
            size = len(batch[0].data)
            while size < MAX_BATCH_BYTES and not self._proposals.empty():
                batch.append(self._proposals.get())
                size += len(batch[-1].data)
            self._submit(batch, b"apply ")

    def _membership_loop(self):
        while True:
            self._submit([self._changes.get()])

    def _submit(self, batch, verb=b""):
        """Send the proposals to the leader as one request and resolve their futures."""
        batch = [proposal for proposal in batch if proposal.outcome.set_running_or_notify_cancel()]
        if not batch:
            return  # all of them timed out in the queue
        try:
            self._send_to_leader(verb + b"".join(proposal.data for proposal in batch))
        except RaftError as error:
            for proposal in batch:
                proposal.outcome.set_exception(error)
        else:
            for proposal in batch:
                proposal.outcome.set_result(None)

    def _send_to_leader(self, request):
        """Send a request to the leader. Retry until the timeout, but only if it was definitely not applied."""
        deadline = time.monotonic() + TIMEOUT
        while True:
            try:
                leader = self.raft.leader_id
                if leader is None:
                    raise NotAppliedError("no leader; check that a majority of the members is running")
                response = (
                    self._handle_request(request)
                    if leader == self._id
                    else self.raft.ask(leader, request).result()
                )
                status, _, reason = response.decode().partition(": ")
                if status in ERRORS:
                    raise ERRORS[status](reason)
                return
            except (NotAppliedError, NotDeliveredError) as error:
                if time.monotonic() > deadline:
                    raise NotAppliedError(str(error)) from error
                time.sleep(RETRY_INTERVAL)

    # The leader's side, for both local and forwarded requests.

    def _handle_request(self, request):
        try:
            self._execute(request)
        except ConfigError as error:
            return f"invalid: {error}".encode()
        except (RaftError, TimeoutError) as error:
            can_retry = isinstance(error, NotAppliedError)
            if isinstance(error, RaftShutdownError):
                can_retry = not error.outcome_unknown
            return f"{'not applied' if can_retry else 'unknown'}: {str(error) or 'timed out'}".encode()
        return b"done"

    def _execute(self, request):
        verb, _, rest = request.partition(b" ")
        if verb == b"apply":
            self.raft.apply(rest, 0).result(TIMEOUT)
            return
        id, _, address = rest.decode().partition(" ")
        if verb == b"add":
            self.raft.add_voter(id, address, timeout=TIMEOUT).result()
        elif id == self._id and len(self.raft.get_configuration().result().servers) > 1:
            # A leader that removed itself could stop before it responds, so let its successor do the removal.
            self.raft.leadership_transfer().result(TIMEOUT)
            raise NotAppliedError("leadership was transferred to another member")
        else:
            self.raft.remove_server(id, timeout=TIMEOUT).result()


def enqueue(queue, data):
    proposal = Proposal(data, Future())
    try:
        queue.put_nowait(proposal)
    except Full:
        raise NotAppliedError("the proposal queue is full; retry later") from None
    return proposal.outcome


def wait(outcome):
    """Block until the proposal is committed.

    Raises:
        NotAppliedError: If the proposal was not applied and never will be. It is safe to retry.
        OutcomeUnknownError: If the proposal may or may not have been applied.
        ConfigError: If the proposal is invalid.
    """
    try:
        outcome.result(TIMEOUT)
    except TimeoutError:
        if outcome.cancel():
            raise NotAppliedError("timed out waiting in the proposal queue") from None
        outcome.result()  # already in flight, and the submitting thread has its own timeout
