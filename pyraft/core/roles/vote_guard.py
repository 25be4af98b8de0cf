"""Screening of vote requests to an empty server that runs no discovery. ``rules/election.py`` has the rules."""

from __future__ import annotations

from collections.abc import Callable

from ...configuration import Configuration, Server
from ...errors import RaftError, TransportError, UnsupportedProtocolError
from ...messages import RequestPreVoteRequest, RequestVoteRequest, StandingResponse
from ...transport.base import IncomingRpc
from ..context import NodeContext
from ..rules.election import (
    is_only_other_voter,
    may_be_first_leader,
    must_screen_candidates,
    predates_catch_up,
)

_TIMEOUT = 1.0  # seconds
_REJECTION = "it is joining with an empty disk and does not vote until a leader has sent it entries"


def must_screen(node: NodeContext, request: RequestVoteRequest | RequestPreVoteRequest) -> bool:
    """Return whether ``request`` must pass ``screen_candidate`` first. May be called from any thread."""
    # Read the log first. The catch-up target is saved before the first entry.
    last = node.state.log.last
    hard_state = node.state.hard_state
    if not node.is_joining and (
        not node.skips_discovery
        or (
            hard_state.catch_up is not None and not hard_state.catch_up.is_joining
        )  # It grants no vote at all.
        or may_be_first_leader(hard_state, request.header.id, request.last_log_index)
    ):
        return False
    if must_screen_candidates(last):
        return True
    return predates_catch_up(hard_state.catch_up, request.last_log_term)


def screen_candidate(node: NodeContext, rpc: IncomingRpc, admit: Callable[[IncomingRpc], None]) -> None:
    """Request the candidate's configuration, then pass its vote request to ``admit`` or reject it.

    Blocks on the network, so it must run on a separate thread.
    """
    candidate = Server(rpc.request.header.id, rpc.request.header.addr)
    try:
        response = node.ask_standing(candidate, _TIMEOUT)
    except RaftError as error:
        # hashicorp/raft adds a voter before it has caught up, and may need its vote at once. It sends no lineage.
        is_go = isinstance(error, UnsupportedProtocolError) and not getattr(rpc.request, "lineage", b"")
        if is_go and not node.is_joining:
            admit(rpc)
        else:
            rpc.respond(TransportError(f"{_REJECTION}; {candidate.id} did not report its voters: {error}"))
        return
    configuration = response.configuration if isinstance(response, StandingResponse) else Configuration()
    if is_only_other_voter(configuration, candidate.id, node.id):
        admit(rpc)
    else:
        rpc.respond(TransportError(_REJECTION))
