"""The retry policy of ``Client`` and the CLI: which rejections are final, which server is next, and when.

A denial of access by one server is not final. Tokens, permissions, certificates and versions are rolled out
one server at a time, so another server may accept the request.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from ...errors import (
    CommandTooLargeError,
    ConfigError,
    NotAppliedError,
    OutcomeUnknownError,
    RaftError,
    SessionEndedError,
    StateFullError,
    UnsupportedProtocolError,
)
from .transport import Place, Reply

if TYPE_CHECKING:
    import random

    from ...runtime import Runtime
    from .endpoints import Servers


_LONGEST_PAUSE = 1.0
_FIRST_PAUSE = 0.01
_SLOW_SECONDS = 0.4
"""An attempt that lasts this long counts as slow. The value is below the shortest attempt timeout."""
_NOT_DONE = (408, 429, 503)
_WILL_NOT = (501, 507)
"""Any other status from 500 up leaves the outcome unknown: servers send 500 and 504, and proxies many more."""
_HOPE_SECONDS = 5.0
"""Seconds to keep retrying denials while another server is unreachable, because that server may be
restarting.
"""
_FORGOTTEN_SECONDS = 10.0
"""Seconds after which earlier denials are forgotten, because the servers' settings may have changed."""
_LEAST_REFUSALS = 3
"""Behind a load balancer, each connection to the same endpoint may reach a different server."""


class Pace:
    """Exponential backoff: 0, 10, 20, 40 ms and so on up to a second, each shortened by up to half at random."""

    def __init__(self, rng: random.Random) -> None:
        self.failures = 0
        self._rng = rng

    def reset(self) -> None:
        """Reset the backoff after a success."""
        self.failures = 0

    def pause(self) -> float:
        """Record a failure, and return the seconds to wait before the next attempt."""
        self.failures += 1
        if self.failures == 1:
            return 0.0
        longest = min(_FIRST_PAUSE * 2 ** min(self.failures - 2, 10), _LONGEST_PAUSE)
        return longest * self._rng.uniform(0.5, 1.0)


class Patience:
    """The timeout of a single attempt, which doubles after each slow failure because the network may be slow.

    An immediate failure, such as a refused connection, is no evidence of latency and leaves it unchanged.
    """

    def __init__(self, least: float, longest: float, runtime: Runtime) -> None:
        self._least = least
        self._longest = longest
        self._now = runtime.now
        self._asked_at = 0.0
        self._misses = 0

    def begin(self, most: float = inf) -> float:
        """Start an attempt and return its timeout, capped at ``limit`` but never below the minimum."""
        self._asked_at = self._now()
        return min(self._least * 2 ** min(self._misses, 10), self._longest, max(most, self._least))

    def reset(self) -> None:
        """Reset the timeout after a response."""
        self._misses = 0

    def miss(self) -> None:
        """Record a failed attempt. Only a slow failure doubles the next timeout."""
        self._misses += self._now() - self._asked_at >= _SLOW_SECONDS


class RetryPolicy:
    """Backoff, server rotation and classification of rejections for one failover loop. Not thread-safe."""

    def __init__(self, servers: Servers, runtime: Runtime, name: str, *, fail_fast: bool = False) -> None:
        """Create a policy whose jitter comes from the random stream ``name``.

        Args:
            fail_fast: For short-lived callers. Try all servers in turn, and make a denial of access final once
                each has denied it or was unreachable. By default a failed server is skipped for a while, and an
                unreachable one gets a few seconds to come back.
        """
        self._servers = servers
        self._runtime = runtime
        self._now = runtime.now
        self._fail_fast = fail_fast
        self._pace = Pace(runtime.random(name))
        self._place: Place | None = None
        self._closed: set[Place] = set()
        self._count = 0
        self._since = -inf
        self._latest_at = -inf
        self._latest = ""

    @property
    def place(self) -> Place:
        """The server for the current attempt."""
        if self._place is None:
            self._place = self._servers.first()
        return self._place

    def prefer_leader(self) -> None:
        """Send the next request to the leader, if it is known."""
        self._place = self._servers.leader or self._place

    def record_success(self) -> None:
        """Reset the backoff and forget earlier rejections."""
        self._pace.reset()
        self._latest = ""
        self._begin()

    def record_unreachable(self, place: Place) -> None:
        """Record that ``endpoint`` did not respond."""
        if self._fail_fast:
            self._closed.add(place)
        else:
            self._servers.avoid(place)

    def rotate(self, longest_pause: float = inf) -> None:
        """Switch to the next server and wait for the backoff, but no more than ``max_delay`` seconds."""
        self._place = self._servers.after(self.place)
        pause = min(self._pace.pause(), longest_pause)
        if pause > 0:
            self._runtime.signal().wait(pause)

    def is_final(self, place: Place, reply: Reply, *, can_repeat: bool = True) -> bool:
        """Record the rejection ``response`` from ``endpoint``, and return whether the caller must stop
        retrying.

        Args:
            can_repeat: False for a write without a session, which would be applied twice. The caller must
                have checked that the rejection comes from a server rather than a proxy.
        """
        if not reply.is_closed_to_us:
            self._begin()  # This server grants access, so earlier denials no longer count.
            return not (is_for_another(reply) if can_repeat else reply.status in _NOT_DONE)
        if self._fail_fast:
            self._closed.add(place)
            return self._closed.issuperset(self._servers.all)
        self._servers.avoid(place)
        if self._now() - self._latest_at > _FORGOTTEN_SECONDS:
            self._begin()
        self._latest_at, self._latest = self._now(), str(error_of(place, reply))
        self._closed.add(place)
        self._count += 1
        have_all = self._closed.issuperset(self._servers.all) and self._count >= _LEAST_REFUSALS
        if not have_all and self._latest_at - self._since < _HOPE_SECONDS:
            return False
        self._begin()
        return True

    def explain(self, error: Exception) -> str:
        """Describe the last error, followed by the last denial of access, which may be the actual cause."""
        text = f"Last error: {error}"
        return text if self._latest in text else f"{text}. {self._latest}"

    def _begin(self) -> None:
        self._closed.clear()
        self._count = 0
        self._since = self._now()


def is_for_another(reply: Reply) -> bool:
    """Return whether another server, or a later attempt, may respond differently."""
    return reply.status in _NOT_DONE or (reply.status >= 500 and reply.status not in _WILL_NOT)


def error_of(place: Place, reply: Reply, session: int = 0) -> RaftError:
    """Return the exception that corresponds to an unsuccessful response."""
    text = f"{place} responded: {reason_of(reply)}"
    match reply.status:
        case 410:
            return SessionEndedError(session)
        case _ if session and reply.lacks_receipt:  # A proxy may have forwarded the commands first.
            return OutcomeUnknownError(text)
        case 413:
            return CommandTooLargeError(text)
        case 501:
            return UnsupportedProtocolError(text)
        case 507:
            return StateFullError("sessions")
        case status if status in _NOT_DONE and is_of_server(reply):
            return NotAppliedError(text)
        case _ if is_for_another(reply):
            return OutcomeUnknownError(text)
    return ConfigError(text)


def is_of_server(reply: Reply) -> bool:
    """Return whether a rejection comes from a pyraft server.

    Some proxies also return 503 when a server dies before responding, and the request may then have been
    applied.
    """
    # The error bodies of proxies have additional fields.
    return reply.has_receipt or [*reply.details] == ["error"]


def reason_of(reply: Reply) -> str:
    """Return the error text of a server, or the start of a proxy's error page."""
    reason = reply.details.get("error") or reply.body[:200].decode(errors="replace").strip()
    return str(reason or f"status {reply.status}")


def not_yet(place: Place) -> str:
    """Describe a request that has had neither a response nor an error yet."""
    return f"{place} has not responded yet"
