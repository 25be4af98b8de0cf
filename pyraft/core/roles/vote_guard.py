"""Screening of vote requests to a joining server that has not caught up. ``rules/election.py`` has the rules."""

from __future__ import annotations

from collections.abc import Callable

from ...configuration import Configuration, Server
from ...errors import RaftError, TransportError
from ...messages import RequestPreVoteRequest, RequestVoteRequest, StandingResponse
from ...transport.base import IncomingRpc
from ..context import NodeContext
from ..rules.election import is_only_other_voter, must_screen_candidates, predates_catch_up

_TIMEOUT = 1.0  # seconds
_REJECTION = "it is joining with an empty disk and does not vote until a leader has sent it entries"


def must_screen(node: NodeContext, request: RequestVoteRequest | RequestPreVoteRequest) -> bool:
    """Return whether ``request`` must pass ``screen_candidate`` first. May be called from any thread."""
    # Read the log first. The catch-up target is saved before the first entry.
    if must_screen_candidates(node.is_joining, node.state.log.last):
        return True
    return node.is_joining and predates_catch_up(node.state.hard_state.catch_up, request.last_log_term)


def screen_candidate(node: NodeContext, rpc: IncomingRpc, admit: Callable[[IncomingRpc], None]) -> None:
    """Request the candidate's configuration, then pass its vote request to ``admit`` or reject it.

    Blocks on the network, so it must run on a separate thread.
    """
    candidate = Server(rpc.request.header.id, rpc.request.header.addr)
    try:
        response = node.ask_standing(candidate, _TIMEOUT)
    except RaftError as error:
        rpc.respond(TransportError(f"{_REJECTION}; {candidate.id} did not report its voters: {error}"))
        return
    configuration = response.configuration if isinstance(response, StandingResponse) else Configuration()
    if is_only_other_voter(configuration, candidate.id, node.id):
        admit(rpc)
    else:
        rpc.respond(TransportError(_REJECTION))
