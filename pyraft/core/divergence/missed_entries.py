"""Verify the state of a server that has applied commands whose outcomes it could not compare.

A member has no outcomes for the entries in the state that it started from. It may have applied them with another
release of the application, so a server that applies them later can only compare the resulting states.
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
    """A periodic check that verifies the state against each member in ``OutcomeCheck.uncompared``."""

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
            self._running.add_done_callback(lambda done: done.exception())

    def _finish(self, run: RaftFuture[Verification]) -> None:
        if run.exception() is None and self._node.id in run.result().digests:
            self._members -= run.result().digests.keys()
        now = self._node.runtime.now()
        self._pause = min(_BACKOFF * (now - self._started_at), _MAX_PAUSE)
        self._retry_at = now + self._pause
