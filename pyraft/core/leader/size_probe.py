"""Detection of a leader whose large packets are dropped, as after an MTU mismatch.

Heartbeats still pass, so neither the quorum check nor the followers notice. Entries that do not commit prove
nothing either, because a slow disk or a narrow link also delays them. The leader therefore sends each voter a
request that is just larger than a packet, between two small ones. If only the large ones are lost, it
transfers leadership.

Main thread only, except for the short-lived threads that send the requests.
"""

from __future__ import annotations

from functools import partial

from ...errors import RaftError
from ...futures import RaftFuture
from ...log import Log, LogType
from ...messages import AppendEntriesRequest, AppendEntriesResponse
from ..context import NodeContext
from ..rules.election import is_elected
from ..rules.timing import adaptive_timeout
from ..state.events import TransferRequested
from ..state.leadership import Leadership, PeerReplication
from .availability import why_unfit

_PACKET_BYTES = 1500
_MAX_PACKETS = 6
"""The request and its timeout grow by this factor while the commit is overdue, to exceed a jumbo frame too."""
_HOLD_TIMEOUTS = 60
"""The election timeouts for which a server does not give way again, in case every server has the fault."""


class SizeProbe:
    """The probes of one term of leadership."""

    def __init__(self, node: NodeContext, leadership: Leadership) -> None:
        self._node = node
        self._leadership = leadership
        self._probe_at = 0.0
        self._held_until = node.gave_way_at + _HOLD_TIMEOUTS * node.config.election_timeout

    def poll(self, waited_s: float) -> None:
        """Probe the voters or give way, if the ``waited_s`` seconds without a commit are unusually long."""
        node, peers, configuration = self._node, self._leadership.peers, self._node.state.configuration
        now, timeout = node.runtime.now(), node.config.election_timeout
        if waited_s < timeout / 4 + self._leadership.commit_s:
            for peer in peers.values():
                peer.blocked_at = None
            return
        voters = [id for id in peers if configuration.is_voter(id) and now - peers[id].contact < timeout]
        can_commit = is_elected(configuration, [node.id, *(id for id in voters if not peers[id].is_blocked)])
        # This server's log is longer, so a successor must win without its vote.
        if not can_commit and is_elected(configuration, voters) and now >= self._held_until:
            node.log.warning("giving up leadership: only small messages reach a quorum; check the MTU")
            node.gave_way_at, self._held_until = now, now + 2 * timeout  # A failed transfer is retried.
            target = max(voters, key=lambda id: (peers[id].match_index, why_unfit(node, id) is None))
            node.inbox.put(TransferRequested(RaftFuture(node.runtime), target, None, is_forced=True))
        elif now >= self._probe_at:
            packets = min(1 + int(waited_s / timeout / 2), _MAX_PACKETS)
            self._probe_at = now + packets * timeout  # This leaves most of a narrow link to the entries.
            for id in voters:
                node.spawn(f"size-{id}", partial(self._probe, peers[id], packets))

    def _probe(self, peer: PeerReplication, packets: int) -> None:
        matched, before = peer.match_index, self._last_index(peer, 0)
        is_lost = before is not None and self._last_index(peer, packets) is None
        # A log that has grown shows that the large request only waited for the peer's disk.
        peer.blocked_at = matched if is_lost and self._last_index(peer, 0) == before else None

    def _last_index(self, peer: PeerReplication, packets: int) -> int | None:
        """Send a request for term 0, which every Raft server rejects. Return the peer's last index, or None."""
        node = self._node
        # Empty servers of Go and of releases before 0.5 accept term 0, but they lack the previous entry.
        padding = [Log(2, 1, LogType.NOOP, bytes(packets * _PACKET_BYTES))] if packets else []
        timeout = max(packets, 1) * adaptive_timeout(node.config, 2 * peer.round_trip_s)
        try:
            response = node.call(peer.peer, AppendEntriesRequest(node.header, 0, 1, 1, padding), timeout)
        except RaftError:
            return None
        return response.last_log if isinstance(response, AppendEntriesResponse) else None
