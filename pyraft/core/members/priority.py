"""Leader priority: return leadership to a preferred voter once it has kept up for a while.

A follower with a priority repeatedly asks the leader for the leadership, from its ``priority`` thread. Once this
*claim* has lasted for the follower's delay, the leader starts an ordinary transfer. A transfer that the application
requests suspends the claims for a while (a *hold*). Elections are unaffected, and without priorities nothing is sent.
"""

from math import inf
from typing import Any, NamedTuple

from ...configuration import Server
from ...errors import RaftError, RaftShutdownError, UnsupportedProtocolError
from ...futures import RaftFuture
from ...status import RaftState
from ..channels.channel import Message
from ..context import NodeContext
from ..leader.availability import fit_members
from ..state.events import TransferRequested
from .channel import MembersChannel

_HOLD_DELAYS = 30
"""The multiple of ``leader_priority_delay`` for which a requested transfer overrides the priorities."""
_MAX_DOUBLINGS = 6  # How often a follower doubles its delay, once after each transfer that did not last.
_MAX_GAP_TIMEOUTS = 2
"""How long a claim lasts unless it is renewed, in multiples of election_timeout."""


class _Claim(NamedTuple):
    """The leader's record of a follower's latest claim."""

    run: tuple[int, int]  # The leader's term and the follower's start time. A change restarts the delay.
    priority: int
    due_at: float
    renewed_at: float


class LeaderPriority:
    """The follower's and the leader's side of leader priority."""

    def __init__(self, node: NodeContext, channel: MembersChannel) -> None:
        self._node = node
        self._channel = channel
        channel.handlers.update(claim=self._on_claim, hold=self._on_hold)
        self._claims: dict[str, _Claim] = {}
        self._is_in_use = node.config.leader_priority > 0  # Whether any member is known to have a priority.
        self._hold = 0, -inf  # The term that a requested transfer started, and when the hold ends.
        self._stopping = node.runtime.signal() if self._is_in_use else None

    def stop(self) -> None:
        if self._stopping is not None:
            self._stopping.set()

    # -- Transfers that the application requests --

    def respect(self, transfer: RaftFuture[None], has_target: bool) -> None:
        """Start a hold if the application's ``transfer`` succeeds, so that the priorities do not undo it at once.

        Without a target, the caller only wants this server not to lead, usually in order to restart it. Only
        this server then stops claiming the leadership, and the other servers may still claim it.
        """

        def on_done(_: object) -> None:
            node, leader = self._node, self._node.state.leader
            if transfer.exception() is not None or leader is None:
                return
            seconds = _HOLD_DELAYS * node.config.leader_priority_delay
            hold = {"kind": "hold", "term": node.state.hard_state.term, "seconds": seconds}
            self._on_hold(hold)
            hold["seconds"] = seconds if has_target else 0.0
            self._channel.send(Server(*leader), hold, node.config.election_timeout)

        if self._is_in_use:
            transfer.add_done_callback(on_done)

    def _on_hold(self, request: Message) -> Message:
        self._is_in_use = True
        self._hold = request["term"], self._node.runtime.now() + request["seconds"]
        return {}

    def _is_held(self) -> bool:
        term, until = self._hold
        return term == self._node.state.hard_state.term and self._node.runtime.now() < until

    # -- The follower --

    def run(self) -> None:
        """Send claims until the server stops."""
        node = self._node
        assert self._stopping is not None
        # ``transfers`` counts the granted claims, for the backoff. ``following_at`` is when this server last was a
        # follower. ``ignored_term`` is a term whose leader does not support claims.
        started_at, transfers, following_at, ignored_term = node.runtime.wall_time_ns(), 0, -inf, -1
        committed = 0  # The commit index at the previous iteration.
        while not self._stopping.wait(node.config.heartbeat_timeout / 4):
            now, delay = node.runtime.now(), node.config.leader_priority_delay
            leader, term = node.state.leader, node.state.hard_state.term
            if node.state.role is RaftState.LEADER:
                # Reset the backoff only after a long leadership, because a short one counts as a failed transfer.
                if now - following_at >= _HOLD_DELAYS * delay:
                    transfers = 0
                continue
            following_at = now
            # A server whose state machine lags, or that has recently given way, would be a bad leader.
            is_slow = node.fsm.applied.index < committed or node.has_failed_to_serve(node.id)
            committed, is_eligible = node.state.commit_index, node.state.is_voter and not is_slow
            if leader is None or not is_eligible or term == ignored_term or self._is_held():
                continue
            try:
                transfers += self._claim(
                    Server(*leader), started_at, delay * 2 ** min(transfers, _MAX_DOUBLINGS)
                )
            except UnsupportedProtocolError:
                ignored_term = term
            except RaftShutdownError:
                return
            except RaftError as error:
                node.log.debug("failed to claim leadership from leader=%s: %s", leader[0], error)

    def _claim(self, leader: Server, started_at: int, delay: float) -> bool:
        """Send a claim, and return whether the leader has started a transfer."""
        node, timeout = self._node, self._node.config.election_timeout
        claim = {
            "kind": "claim",
            "id": node.id,
            "started_at": started_at,
            "priority": node.config.leader_priority,
            "delay": delay,
        }
        call = self._channel.send(leader, claim, timeout)
        self._channel.wait_until(call.done, timeout)
        return bool(self._channel.response(call)["is_granted"])

    # -- The leader --

    def _on_claim(self, request: Message) -> Message:
        node, id = self._node, request["id"]
        self._is_in_use = True
        if not self._renew(request) or self._is_held():
            return {"is_granted": False}
        self._claims.pop(id, None)
        node.log.info("peer=%s has the higher leader priority=%d", id, request["priority"])
        future: RaftFuture[Any] = RaftFuture(node.runtime)
        node.inbox.put(TransferRequested(future, id, None))  # The main thread logs a failure.
        return {"is_granted": True}

    def _renew(self, request: Message) -> bool:
        """Record a claim, and return whether it is due. Any lapse restarts the follower's delay."""
        node, id, priority = self._node, request["id"], request["priority"]
        now, run = node.runtime.now(), (node.state.hard_state.term, request["started_at"])
        lapsed_before = now - _MAX_GAP_TIMEOUTS * node.config.election_timeout
        is_eligible = id in fit_members(node) and node.state.configuration.is_voter(id)
        if not is_eligible or priority <= node.config.leader_priority:
            self._claims.pop(id, None)
            return False
        due_at, previous = now + request["delay"], self._claims.get(id)
        if previous is not None and previous.run == run and previous.renewed_at >= lapsed_before:
            due_at = previous.due_at
        self._claims[id] = _Claim(run, priority, due_at, now)
        # Wait if a follower with a higher priority is about to be due, so that leadership moves only once.
        return now >= due_at and not any(
            other.priority > priority
            and other.renewed_at >= lapsed_before
            and other.due_at <= due_at + request["delay"]
            for other in list(self._claims.values())
        )
