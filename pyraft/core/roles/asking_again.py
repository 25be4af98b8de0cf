"""A server whose disk was wiped asks the others once more, when it does not get as far as their logs went.

The longest log that it heard of may have been a former leader's, whose end was never committed and is gone by now.
Until as many entries are written again it would not vote, and in an idle cluster that is for ever.

Main thread only; one short-lived thread asks each.
"""

from __future__ import annotations

from math import inf

from ...configuration import Server
from ...errors import RaftError
from ...messages import StandingRequest, StandingResponse
from ...transport.base import ask_peer
from ..context import NodeContext
from ..rpc_handlers import committed_position, vote_again
from ..rules.membership import Standing, has_all_that_is_left, voters_to_hear, waits_for_an_index
from ..shared.events import StandingHeard


class AskingAgain:
    """For one stint as a follower."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._heard: dict[str, Standing] = {}
        self._look_at = -inf
        self._commit_index = 0  # at the latest look

    def look(self) -> None:
        """Ask if nothing was committed here for an election timeout."""
        node, now = self._node, self._node.runtime.now()
        if now < self._look_at:
            return
        self._look_at = now + node.config.election_timeout
        before, self._commit_index = self._commit_index, node.state.commit_index
        if before != self._commit_index:
            self._heard.clear()  # they may name voters that are gone since
            return
        for server in self._to_hear():
            self._ask(server)

    def heard(self, event: StandingHeard) -> None:
        """Vote again if everybody has answered, and nobody has more than is committed here.

        Raises:
            StorageError: that is not durable; this server must stop.
        """
        self._heard[event.peer] = event.standing
        needed = {server.id for server in self._to_hear()}
        if needed and needed <= self._heard.keys():
            standings = [self._heard[id] for id in needed]
            if has_all_that_is_left(committed_position(self._node), standings):
                vote_again(self._node)

    def _to_hear(self) -> list[Server]:
        """As at its arrival, and the leader, who may be giving up its vote; nobody unless it waits for an index."""
        node, state = self._node, self._node.state
        leader = state.leader
        if leader is None or not waits_for_an_index(state.ballot, committed_position(node)):
            return []
        where = voters_to_hear(node.id, state.configuration, self._heard.values())
        where.setdefault(leader[0], {leader[1]})
        return [Server(id, address) for id in sorted(where) for address in sorted(where[id])]

    def _ask(self, server: Server) -> None:
        node = self._node

        def ask() -> None:
            try:
                answer = ask_peer(
                    node.transport, server, StandingRequest(node.header), node.config.election_timeout
                )
            except RaftError:
                return  # it is asked again
            if isinstance(answer, StandingResponse):
                standing = Standing(answer.term, answer.last_log, answer.configuration)
                node.inbox.put(StandingHeard(server.id, standing))

        node.spawn(f"ask-{server.id}", ask)
