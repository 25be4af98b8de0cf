"""The leader's view of which members are available. The functions may be called from any thread."""

from __future__ import annotations

from ...configuration import Configuration
from ..context import NodeContext
from ..rules.election import majority


def available_members(node: NodeContext) -> frozenset[str] | None:
    """Return the IDs of the leader and of the peers that accept its entries, or None on any other server."""
    leadership = node.leadership
    if leadership is None:
        return None
    silent_since = node.runtime.now() - node.config.election_timeout
    # A new leader starts with a fresh contact time for every peer, including dead ones, so the peer must also
    # have acknowledged an entry.
    peers = [
        id
        for id, peer in leadership.peers.items()
        if peer.match_index
        and peer.contact >= silent_since
        and peer.state != "snapshot"
        and not peer.is_foreign
        and node.problems.failure_reason(id) is None
    ]
    return frozenset([node.id, *peers])


def failure_tolerance(node: NodeContext, configuration: Configuration) -> int | None:
    """Return how many more voters may fail before the quorum is lost, or None on any server but the leader."""
    available, voters = available_members(node), configuration.voters
    if available is None:
        return None
    return max(sum(voter.id in available for voter in voters) - majority(len(voters)), 0)
