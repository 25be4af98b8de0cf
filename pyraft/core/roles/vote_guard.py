"""Screening of vote requests to a joining server whose log is empty. ``rules/election.py`` has the rule."""

from __future__ import annotations

from collections.abc import Callable

from ...configuration import Configuration, Server
from ...errors import RaftError, TransportError
from ...messages import StandingRequest, StandingResponse
from ...transport.base import IncomingRpc, ask_peer
from ..context import NodeContext
from ..rules.election import is_only_other_voter

_TIMEOUT = 1.0  # seconds
_REJECTION = "it is joining with an empty disk and does not vote until a leader has sent it entries"


def screen_candidate(node: NodeContext, rpc: IncomingRpc, admit: Callable[[IncomingRpc], None]) -> None:
    """Request the candidate's configuration, then pass its vote request to ``admit`` or reject it.

    Blocks on the network, so it must run on a separate thread.
    """
    candidate = Server(rpc.request.header.id, rpc.request.header.addr)
    try:
        response = ask_peer(node.transport, candidate, StandingRequest(node.header), _TIMEOUT)
    except RaftError as error:
        rpc.respond(TransportError(f"{_REJECTION}; {candidate.id} did not report its voters: {error}"))
        return
    configuration = response.configuration if isinstance(response, StandingResponse) else Configuration()
    if is_only_other_voter(configuration, candidate.id, node.id):
        admit(rpc)
    else:
        rpc.respond(TransportError(_REJECTION))
