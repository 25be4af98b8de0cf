"""Verify the members' states periodically while this server is the leader."""

from __future__ import annotations

from functools import partial
from math import inf

from ..errors import ConfigError
from ..fsm import FSM, has_digest
from ..futures import RaftFuture
from ..raft import Raft, RaftInternals
from ..runtime import Runtime, Task
from ..runtime.durations import to_seconds
from ..runtime.logs import GuardedLogger
from ..status import RaftState, Verification

_log = GuardedLogger("pyraft.server.verification")  # Applications configure this logger by its name.
_TIMEOUTS = 30.0, 600.0
"""The bounds in seconds of a run's timeout, which otherwise equals the interval."""
_SLOW_SECONDS, _SLOW_FACTOR, _MAX_SLOW_TIMEOUT = 10.0, 4, 3600.0
"""After a slow run, the pause and the next timeout are a multiple of its duration.

Otherwise a large state would be hashed all the time, and a hash that outlasts the timeout would never count.
"""


class PeriodicVerification:
    """The ``pyraft-<id>-verifier`` thread, which calls ``Raft.verify_state`` at a fixed interval."""

    def __init__(self, runtime: Runtime, interval: object) -> None:
        """Check the interval, in seconds, without starting the thread. 0 disables it.

        Raises:
            ConfigError: If ``interval`` is not a non-negative number.
        """
        interval = to_seconds(interval)
        if isinstance(interval, bool) or not isinstance(interval, int | float) or not 0 <= interval < inf:
            raise ConfigError(
                f"verify_interval must be a number of seconds, or 0 to disable it, got {interval!r:.80}"
            )
        self._runtime = runtime
        self._task: Task | None = None
        self._interval = interval
        self._stopping = runtime.signal()
        self._not_before, self._slow_timeout = -inf, 0.0

    def start(self, raft: Raft, fsm: FSM) -> None:
        """Start the thread, unless it is running or disabled, or the state machine has no digest."""
        if self._task is None and self._interval and has_digest(fsm):
            self._task = self._runtime.spawn(
                f"pyraft-{raft.config.local_id}-verifier", lambda: self._run(raft)
            )

    def stop(self) -> None:
        """Signal the thread to exit. A running verification ends when the Raft server shuts down."""
        self._stopping.set()

    def _run(self, raft: Raft) -> None:
        timeout = min(max(self._interval, _TIMEOUTS[0]), _TIMEOUTS[1])
        while not self._stopping.wait(self._interval) and raft.state is not RaftState.SHUTDOWN:
            if (now := self._runtime.now()) >= self._not_before and _is_due(raft):
                self._not_before = inf  # Until this run has ended.
                running = raft.verify_state(max(timeout, self._slow_timeout))
                running.add_done_callback(partial(self._on_done, now))

    def _on_done(self, started_at: float, future: RaftFuture[Verification]) -> None:
        now = self._runtime.now()
        pause = _SLOW_FACTOR * (now - started_at) if now - started_at > _SLOW_SECONDS else 0.0
        self._slow_timeout = min(pause, _MAX_SLOW_TIMEOUT)
        self._not_before = now + pause
        _log_outcome(future)


def _is_due(raft: Raft) -> bool:
    """Return whether this server leads a cluster that has a state to compare.

    An idle cluster is verified too. A query, a restart or a rebuild can change a state without any new entry.
    Only a cluster whose leader has never applied a command or restored a snapshot is skipped.
    """
    status = raft.status()
    is_leading = status.state is RaftState.LEADER and len(status.configuration.servers) > 1
    # Only a verification clears a divergence.
    return is_leading and (RaftInternals(raft).has_state or bool(status.divergences))


def _log_outcome(future: RaftFuture[Verification]) -> None:
    error = future.exception()
    if error is not None:
        _log.info("failed to verify the state: %s", error)
        return
    result = future.result()
    _log.info(
        "verified the state outcome=%s index=%d unchecked=%r", result.outcome, result.index, result.unchecked
    )
