"""Keeping the log for peers that are being rebuilt from a snapshot.

A transfer may take minutes. If the leader compacted its log in the meantime, the peer would need another
snapshot as soon as it had installed the first.

Nothing is kept for a peer that stays silent. A new leader knows nothing of a transfer, and may have to send
another snapshot.
"""

from math import inf

from ...snapshots.base import SnapshotMeta
from ..services import NodeServices
from ..state.leadership import PeerReplication

_SILENT_TIMEOUTS = 10
"""How long a peer may be silent before the log is no longer kept for it, in multiples of election_timeout."""
MIN_BYTES = 64 * 1024 * 1024
"""The size up to which the log is kept even if the snapshot is smaller."""


class LogRetention:
    """The snapshot that each peer was last given. Thread-safe, because each dict operation is atomic."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._given: dict[PeerReplication, SnapshotMeta] = {}

    def add(self, replication: PeerReplication, meta: SnapshotMeta) -> None:
        """Keep the entries after ``meta`` until the peer has acknowledged them."""
        self._given[replication] = meta

    def expire(self) -> None:
        """Forget the peers whose replication has ended."""
        for peer in self._given.copy():
            if not peer.alive:
                self._given.pop(peer, None)

    def oldest_needed(self) -> int | None:
        """Return the index of the oldest entry that a peer is to continue from, or None."""
        return min(filter(None, (self._needed(*given) for given in self._given.copy().items())), default=None)

    def is_responding(self, replication: PeerReplication, progress_at: float = -inf) -> bool:
        """Return whether this server still replicates to the peer and has heard from it recently.

        Args:
            progress_at: When a transfer to the peer last made progress, which counts as a response.
        """
        silent_s = self._node.runtime.now() - max(replication.contact, progress_at)
        return replication.alive and silent_s < _SILENT_TIMEOUTS * self._node.config.election_timeout

    def can_continue(self, meta: SnapshotMeta) -> bool:
        """Return whether the log would be kept for a peer that installs ``meta`` now."""
        return self._node.state.log.term_at(meta.index) == meta.term and self._is_worthwhile(meta.index, meta)

    def _needed(self, replication: PeerReplication, meta: SnapshotMeta) -> int:
        """Return the index that the peer is to continue from, or 0 if nothing is kept for it."""
        index = max(meta.index, replication.acked_index)
        is_available = index >= self._node.state.log.oldest_known()
        return (
            index
            if is_available and self.is_responding(replication) and self._is_worthwhile(index, meta)
            else 0
        )

    def _is_worthwhile(self, index: int, meta: SnapshotMeta) -> bool:
        """Return whether sending the entries after ``index`` is cheaper than sending a new snapshot."""
        return self._node.state.log.sizes.bytes_after(index) <= max(meta.size, MIN_BYTES)
