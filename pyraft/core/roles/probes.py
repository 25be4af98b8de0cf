"""Probes that detect a duplicate server ID and that diagnose why there is no leader.

Main thread only, except for the short-lived threads that send the requests.
"""

from __future__ import annotations

from ...configuration import Server
from ...errors import RaftError, UnsupportedProtocolError
from ...messages import StandingRequest, StandingResponse
from ...transport.base import ask_peer, transport_errors
from ..context import NodeContext
from ..state.events import DoubleLookedFor

# Seconds between checks if the configuration lists a different address for this server. Such a server rarely
# leads for long.
_DUPLICATE_CHECK_INTERVAL = 1.0
_SELDOM = 10.0  # seconds, if the listed address is this server's own

_PROBE_INTERVAL = 10.0  # seconds


class Doubles:
    """A candidate's or leader's check that no other server with its ID runs at its configured address.

    A duplicate means that a data directory was copied. The two servers can cast two votes per term under one
    ID, and each can form a quorum with a different half of the other voters, so entries acknowledged by one
    are lost by the other. A different address is not proof, because a server that has moved may lead before
    its address is updated in the configuration. The server therefore queries its configured address when it
    campaigns and while it leads.

    Attributes:
        may_lead: Whether the check has passed or is unnecessary.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._next_at = 0.0
        self.may_lead = not self._is_elsewhere() and not node.has_double

    def look(self) -> None:
        """Start a check if a duplicate could be running. The result arrives as an event."""
        node = self._node
        place, is_elsewhere = node.state.configuration.find(node.id), self._is_elsewhere()
        if not is_elsewhere and (node.transport.listens_there or node.state.is_alone):
            self.may_lead = True
        elif place is not None and (now := node.runtime.now()) >= self._next_at:
            self._next_at = now + (_DUPLICATE_CHECK_INTERVAL if is_elsewhere else _SELDOM)
            node.spawn("double", lambda: self._ask(place))

    def has_one(self, event: DoubleLookedFor) -> bool:
        """Record the result of a check, and return whether another server has this server's ID."""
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
                # Drop the connection, because the host name may soon resolve to a different server.
                node.transport.forget(place)
            # This server did not receive the request itself, so the response came from another one.
            if answer.header.id == node.id and node.heard_itself == before:
                text = _describe(node, place)
        except RaftError:
            pass  # no pyraft server is reachable at that address
        node.inbox.put(DoubleLookedFor(self, text))


def _describe(node: NodeContext, place: Server) -> str:
    own = "" if place.address == node.header.addr else f" at {node.header.addr!r}"
    id, address = node.id, place.address
    return (
        f"duplicate server ID: another server with ID {id!r} is running at the configured address "
        f"{address!r}, and this server{own} has a copy of its data directory. This server will not lead, "
        "because two servers voting under one ID can lose acknowledged writes. Stop this server, or stop "
        "the other one if this is the one to keep"
    )


def look_around(node: NodeContext) -> None:
    """Query the other voters if there has been no leader for an election timeout. Rate limited.

    The responses are used only to explain the missing leader in the log and the status. They affect no
    decision.
    """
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
    def run() -> None:
        try:
            answer = ask_peer(
                node.transport, voter, StandingRequest(node.header), node.config.election_timeout
            )
        except UnsupportedProtocolError:
            return  # a hashicorp/raft server: keep the result of the last vote request
        except RaftError as error:
            node.problems.missed(voter, error)
            return
        node.problems.reached(voter.id)
        if isinstance(answer, StandingResponse):
            node.problems.heard_of_cluster(voter.id, answer.configuration)

    node.spawn(f"ask-{voter.id}", run)
