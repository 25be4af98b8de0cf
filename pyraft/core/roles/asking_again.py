"""A server whose disk was wiped asks its leader how far it really has to get.

The longest log that it heard of may have been a former leader's, whose end was never committed and is gone by now.
Until as many entries are written again it would not vote, and in an idle cluster that is for ever.
What follows from the answer is decided in rules/membership.py.

Main thread only; a short-lived thread asks.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from math import inf

from ...configuration import Server
from ...errors import RaftError
from ...messages import StandingRequest, StandingResponse
from ...transport.base import ask_peer
from ..context import NodeContext
from ..rpc_handlers import committed_position, grow_up
from ..rules.membership import Standing, bounded_by_leader, waits_for_an_index
from ..shared.events import StandingHeard


class AskingAgain:
    """For one stint as a follower."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._ask_at = -inf

    def look(self) -> None:
        """Ask if nothing but an index is lacking, once in an election timeout at most."""
        node, now = self._node, self._node.runtime.now()
        if now < self._ask_at or (leader := self._leader_to_ask()) is None:
            return
        self._ask_at = now + node.config.election_timeout
        node.spawn(f"ask-{leader.id}", partial(self._ask, leader))
        listed = node.state.configuration.find(leader.id)
        if listed is not None and listed.address != leader.address:  # it has moved, or does not know its own
            node.spawn(f"ask-{leader.id}", partial(self._ask, listed))

    def heard(self, event: StandingHeard) -> None:
        """Wait for no more than the leader has.

        Raises:
            StorageError: that is not durable; this server must stop.
        """
        node, ballot, leader = self._node, self._node.state.ballot, self._leader_to_ask()
        if ballot.newborn is None or leader is None or leader.id != event.peer:
            return
        newborn = bounded_by_leader(ballot.newborn, committed_position(node), event.standing)
        node.state.save_ballot(replace(ballot, newborn=newborn))
        grow_up(node)

    def _leader_to_ask(self) -> Server | None:
        state = self._node.state
        leader = state.leader
        if leader is None or not waits_for_an_index(state.ballot, committed_position(self._node)):
            return None
        return Server(*leader)

    def _ask(self, leader: Server) -> None:
        """On a thread of its own."""
        node = self._node
        try:
            answer = ask_peer(
                node.transport, leader, StandingRequest(node.header), node.config.election_timeout
            )
        except RaftError as error:
            node.log.debug("leader=%s did not say how much it has, and is asked again: %s", leader.id, error)
            return
        if isinstance(answer, StandingResponse) and answer.header.id == leader.id:
            node.inbox.put(StandingHeard(leader.id, Standing(answer.term, answer.last_log)))
