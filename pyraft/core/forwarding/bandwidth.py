"""The timeout of a forwarded request. Safety does not depend on it. Forwarder thread only."""

from ..context import NodeContext

_MIN_BYTES_PER_SECOND, _MAX_BYTES_PER_SECOND = 16 * 1024, 1024 * 1024
"""The range of the bandwidth that the timeout of a request assumes.

A lost request holds up all later ones until its timeout, so the estimate starts high and falls with each timeout.
"""


class BandwidthEstimate:
    """The speed at which this server's requests reach the leader."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._bytes_per_second: float = _MAX_BYTES_PER_SECOND

    def timeout(self, size: int) -> float:
        """Return the seconds that a request of ``size`` bytes may take."""
        return self._node.config.election_timeout * 2 + size / self._bytes_per_second

    def is_measurable(self, size: int) -> bool:
        """Return whether a request of ``size`` bytes is large enough to pass to ``record``."""
        return size > _MIN_BYTES_PER_SECOND

    def record(self, size: int, sent_at: float, _: object) -> None:
        """Allow the next request of this size four times as long as this one took to succeed or fail."""
        seconds = max(4 * (self._node.runtime.now() - sent_at), size / _MAX_BYTES_PER_SECOND)
        self._bytes_per_second = max(size / seconds, _MIN_BYTES_PER_SECOND)
