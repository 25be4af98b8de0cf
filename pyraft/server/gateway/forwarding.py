"""Send the proposals of clients from a follower's gateway to the leader's gateway, and complete their futures.

The base class ``Forwarder`` has the queue, the thread and the retries. This module supplies the requests. Unlike the
commands of ``Raft.apply``, these proposals are validated and turned into entries by the leader, which responds with
their encoded results.

A request may be delivered twice, so it ends with its sender, its number and its *slot*: the lowest integer that no
other request in flight has. The leader recognizes a duplicate by remembering the latest number of each slot.
"""

from collections.abc import Callable
from functools import partial
from math import inf

from ...configuration import Server
from ...core.channels.rpc import NoListenerError
from ...core.forwarding.forwarder import Batch, Forwarder, timeout_error
from ...errors import NotAppliedError, NotDeliveredError, RaftError, TransportError, UnsupportedProtocolError
from ...futures import RaftFuture
from ...raft import Raft, RaftInternals
from ...store._duties.requests import VERSION
from ...store._encoding.codec import pack, unpack
from .proposals import NOT_LEADER, UNKNOWN, PendingProposal, ProposalOutcome, classify_error

_MAX_IN_FLIGHT = 4
"""RPCs in flight to one leader. Those to a former leader do not count, because it may never respond."""
_MAX_BATCH_BYTES = 2 * 1024 * 1024
"""Limit on the total size of the proposals in one RPC. A single proposal may be larger."""
_MAX_QUEUED_BYTES = 64 * 1024 * 1024


class ProposalForwarder(Forwarder[PendingProposal]):
    """A queue of proposals for the leader. A gateway has several, so that slow proposals do not hold up keepalives."""

    def __init__(
        self, raft: Raft, name: str, execute_locally: Callable[[PendingProposal], None], max_batch: int = 512
    ) -> None:
        """``execute_locally`` executes a proposal on this server, or queues it again if the server does not lead."""
        super().__init__(RaftInternals(raft).services, name, inf, _MAX_QUEUED_BYTES)
        self._raft = raft
        self._execute_locally = execute_locally
        self._max_batch = max_batch  # Proposals in one RPC.
        self._number = 0  # of the latest request
        self._slots: dict[Batch[PendingProposal], int] = {}
        self._unserved_term = 0  # The term of the latest response, if its leader had no gateway.

    def put(self, pending: PendingProposal, may_wait: bool = False) -> None:
        pending.size = 64 + sum(len(field) for field in pending.fields if isinstance(field, bytes | str))
        super().put(pending, may_wait)

    def _ask(self, leader: Server, request: bytes, seconds: float) -> RaftFuture[bytes]:
        return RaftInternals(self._raft).ask_gateway(leader.id, request, seconds)

    def _send(self, leader: Server, term: int) -> None:
        while self._waiting and sum(batch.term == term for batch in self._in_flight) < _MAX_IN_FLIGHT:
            batch = self._next_batch(term, self._max_batch, _MAX_BATCH_BYTES)
            if leader.id != self._node.id:
                self._when_done(self._request(leader, batch), partial(self._on_response, batch))
                continue
            self._finish(batch, [])  # This server has become the leader.
            self._back_off(term)  # The proposals may be queued again.
            for pending in batch.proposals:
                self._execute_locally(pending)

    def _request(self, leader: Server, batch: Batch[PendingProposal]) -> RaftFuture[bytes]:
        timeout = max(pending.deadline for pending in batch.proposals) - self._node.runtime.now()
        proposals = [pending.fields for pending in batch.proposals]
        slot = next(slot for slot in range(len(self._slots) + 1) if slot not in self._slots.values())
        self._slots[batch] = slot
        self._number += 1
        try:
            request = pack([VERSION, "do", proposals, self._sender, slot, self._number])
            return self._ask(leader, request, max(timeout, 0.001))
        except RaftError as error:  # The server is shut down, or a proposal cannot be encoded or sent.
            response: RaftFuture[bytes] = RaftFuture(self._node.runtime)
            response.try_set_exception(error)
            return response

    def _on_response(self, batch: Batch[PendingProposal], response: RaftFuture[bytes]) -> None:
        del self._slots[batch]
        self._unserved_term = batch.term if isinstance(response.exception(), NoListenerError) else 0
        retries = []
        for pending, outcome in zip(batch.proposals, _outcomes(response, len(batch.proposals)), strict=True):
            if outcome.kind == NOT_LEADER or pending.should_retry(outcome, self._node.runtime.now):
                retries.append(pending)
            else:
                pending.finish(outcome)
        self._finish(batch, retries)
        has_failed = response.exception() is not None
        if retries or has_failed:
            self._back_off(batch.term, has_failed)

    def _known_cause(self) -> str | None:
        if (leader := self._raft.leader_id) is None or self._raft.term != self._unserved_term:
            return None
        return (
            f"the leader {leader} is starting or stopping, or its program serves neither clients nor operators. "
            "See pyraft.server.serve_operators"
        )

    def _unsupported_error(self, leader: Server, cause: BaseException) -> RaftError:
        return UnsupportedProtocolError(
            f"the leader {leader.id} does not accept client commands forwarded by other members: {cause}"
        )

    def _stopped_error(self, was_sent: bool) -> RaftError:
        if was_sent:
            return timeout_error()
        return NotAppliedError("the server is shutting down. Nothing was changed; retry on another member")


def _outcomes(response: RaftFuture[bytes], count: int) -> list[ProposalOutcome]:
    """Return one outcome per proposal, even if the RPC failed or its response is malformed."""
    error = response.exception()
    if isinstance(error, NotDeliveredError):
        return [ProposalOutcome(NOT_LEADER, str(error))] * count
    if isinstance(error, TransportError | UnsupportedProtocolError):
        return [
            ProposalOutcome(UNKNOWN, f"the request may have been applied, or may still be: {error}")
        ] * count
    if error is not None:  # The RPC was never sent.
        return [ProposalOutcome(classify_error(error), str(error))] * count
    try:
        outcomes = [ProposalOutcome(int(kind), data) for kind, data, *_ in unpack(response.result())]
    except (RaftError, TypeError, ValueError) as error:
        return [ProposalOutcome(UNKNOWN, f"failed to decode the leader's response: {error}")] * count
    if len(outcomes) != count:
        return [ProposalOutcome(UNKNOWN, "the leader's response has the wrong number of results")] * count
    return outcomes
