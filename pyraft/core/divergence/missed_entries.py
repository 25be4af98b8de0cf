"""Request a verification if this server cannot compare the outcomes of some commands with another member.

Suppose that member A starts from a snapshot, so that it has no outcomes for the entries in it. Server B applies those
entries later, perhaps with a newer release of the application. B can then compare only the resulting states. It repeats
the verification until both have taken part in one.
"""

from math import inf

from ...futures import RaftFuture
from ...status import Verification
from ..context import NodeContext
from .verification import Verifier

_MIN_TIMEOUT = 30.0  # seconds
_MAX_PAUSE = 3600.0  # seconds
_BACKOFF = 4
"""The pause after an inconclusive run, as a multiple of all time spent so far. Each run hashes the entire state."""


class MissedEntries:
    """A check that the progress thread calls periodically. ``OutcomeCheck.uncompared`` names the other members."""

    def __init__(self, node: NodeContext, verifier: Verifier) -> None:
        self._node = node
        self._verifier = verifier
        self._running: RaftFuture[Verification] | None = None
        self._members: set[str] = set()
        self._started_at = self._retry_at = -inf
        self._pause = 0.0
        self._term = 0  # in which the run started

    def check(self) -> None:
        """Start a verification if one is due, or process its result. Never blocks."""
        node, reported = self._node, self._node.outcome_check.uncompared
        if self._running is not None:
            if self._running.done():
                self._finish(self._running)
            elif self._term == node.state.hard_state.term:
                return
            self._running = None  # A former leader may never respond.
        while reported:
            self._members.add(reported.pop())
            self._started_at = self._retry_at = node.runtime.now()
        self._members &= {server.id for server in node.state.configuration.servers}
        if self._members and node.runtime.now() >= self._retry_at:
            node.log.info(
                "verifying the state, because earlier outcomes are not available from=%s",
                ",".join(sorted(self._members)),
            )
            self._term = node.state.hard_state.term
            self._running = self._verifier.verify(_MIN_TIMEOUT + self._pause)
            self._running.add_done_callback(lambda done: done.exception())  # Mark an error as retrieved.

    def _finish(self, run: RaftFuture[Verification]) -> None:
        if run.exception() is None and self._node.id in run.result().digests:
            self._members -= run.result().digests.keys()
        now = self._node.runtime.now()
        self._pause = min(_BACKOFF * (now - self._started_at), _MAX_PAUSE)
        self._retry_at = now + self._pause
