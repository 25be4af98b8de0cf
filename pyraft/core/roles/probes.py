"""Does another server with our id run where the cluster looks for us?  Then one of the two has a copy of the directory.

Two with one id have two votes in each term, and what both hold counts as one copy: with one half of the others each
of them would be a majority, and what is acknowledged by one is lost by the other.  A server that has moved may lead
before anybody has changed its address in the cluster.  So it asks at that address before it stands, and while it leads.

A server without a leader asks the others what they have, so that people get to read why.

Nothing is decided by the answers.  Main thread only; one short-lived thread asks each.
"""

from __future__ import annotations

from ...configuration import Server
from ...errors import RaftError, UnsupportedProtocolError
from ...messages import StandingRequest, StandingResponse
from ...transport.base import ask_peer, transport_errors
from ..context import NodeContext
from ..state.events import DoubleLookedFor

_DUPLICATE_CHECK_INTERVAL = 1.0  # seconds, where we are not; such a server mostly does not lead for long
_SELDOM = 10.0  # where we should be

_PROBE_INTERVAL = 10.0  # seconds


class Doubles:
    """The question of one candidate or leader.

    Attributes:
        may_lead: whether no other server has our id, as far as we have heard.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._next_at = 0.0
        self.may_lead = not self._is_elsewhere() and not node.has_double

    def look(self) -> None:
        """Ask where the cluster has us, if another one could be there; the answer comes as an event."""
        node = self._node
        place, is_elsewhere = node.state.configuration.find(node.id), self._is_elsewhere()
        if not is_elsewhere and (node.transport.listens_there or node.state.is_alone):
            self.may_lead = True
        elif place is not None and (now := node.runtime.now()) >= self._next_at:
            self._next_at = now + (_DUPLICATE_CHECK_INTERVAL if is_elsewhere else _SELDOM)
            node.spawn("double", lambda: self._ask(place))

    def has_one(self, event: DoubleLookedFor) -> bool:
        """Note the answer, and return whether there is another server with our id."""
        if event.asked_by is not self:
            return False
        self._node.has_double = event.text is not None
        self.may_lead = not self._node.has_double
        self._node.problems.note("double", event.text)
        return not self.may_lead

    def _is_elsewhere(self) -> bool:
        node = self._node
        own = node.state.configuration.find(node.id)
        return own is not None and own.address != node.header.addr and not node.state.is_alone

    def _ask(self, place: Server) -> None:
        node, text = self._node, None
        before = node.heard_itself
        try:
            with transport_errors(node.transport):
                answer = node.transport.call(
                    place, StandingRequest(node.header), node.config.election_timeout / 2
                )
                node.transport.forget(
                    place
                )  # or its connection is kept, and the name may lead elsewhere soon
            if answer.header.id == node.id and node.heard_itself == before:  # it was not we who answered
                text = _describe(node, place)
        except RaftError:
            pass  # nobody is there, or nobody of this kind
        node.inbox.put(DoubleLookedFor(self, text))


def _describe(node: NodeContext, place: Server) -> str:
    own = "" if place.address == node.header.addr else f", at {node.header.addr!r},"
    id, address = node.id, place.address
    return (
        f"another server with the id {id!r} runs at {address!r}, where the cluster has it, and this one{own} "
        f"has a copy of its directory: it does not lead, for with two votes under one id the cluster would lose what "
        f"it acknowledges. Stop this one, or the other if this is the one to keep"
    )


def look_around(node: NodeContext) -> None:
    """Ask every other voter, if there has been no leader for a while, and not too often."""
    now = node.runtime.now()
    if (
        node.problems.leaderless_s(now) < node.config.election_timeout
        or now < node.looked_around_at + _PROBE_INTERVAL
    ):
        return
    node.looked_around_at = now
    for voter in node.state.configuration.voters:
        if voter.id != node.id:
            _ask(node, voter)


def _ask(node: NodeContext, voter: Server) -> None:
    def ask() -> None:
        try:
            answer = ask_peer(
                node.transport, voter, StandingRequest(node.header), node.config.election_timeout
            )
        except UnsupportedProtocolError:
            return  # a Go server; what came of asking it for a vote stands
        except RaftError as error:
            node.problems.missed(voter, error)
            return
        node.problems.reached(voter.id)
        if isinstance(answer, StandingResponse):
            node.problems.heard_of_cluster(voter.id, answer.configuration)

    node.spawn(f"ask-{voter.id}", ask)
