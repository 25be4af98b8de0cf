"""The rule by which the network transports find a connection that has died silently.

A connection is *proven* for a short time after it was opened and after each response, unless a request on it
times out. On any other connection, a harmless probe precedes the next request. If the probe gets no response,
later requests use a new connection.

A probe cannot tell a dead connection from a congested link or a paused peer, so its failure never interrupts
a request that was sent before it. See "Dead connections" in docs/design/wire.md.
"""

from collections.abc import Callable
from math import inf

PROOF_SECONDS = 2.0
"""How long a response proves a connection. This is far below the idle timeout of any NAT or proxy."""
PROBE_SECONDS = 0.75
"""The timeout of a probe on a fast link. It leaves time for two TCP retransmissions."""
MAX_PROBE_SECONDS = 5.0


def probe_timeout(round_trip_s: float) -> float:
    """Return the timeout of a probe, given the duration of the peer's latest probe or heartbeat."""
    return min(PROBE_SECONDS + 2 * round_trip_s, MAX_PROBE_SECONDS)


class Health:
    """The evidence that one connection works. Any thread may use it; a race costs at most one probe."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.record_connecting()

    @property
    def is_proven(self) -> bool:
        return self._now() < self._proven_until

    def record_connecting(self) -> None:
        self._proven_until, self._has_responded = self._now() + PROOF_SECONDS, False

    def record_response(self) -> float:
        """Record that a response has arrived, and return the current time."""
        now = self._now()
        self._proven_until, self._has_responded = now + PROOF_SECONDS, True
        return now

    def doubt(self) -> None:
        """Require a probe, unless the connection is new: its handshakes may take longer than a request's timeout."""
        if self._has_responded:
            self._proven_until = -inf
