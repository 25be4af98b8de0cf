"""The gap after a recovery: the leader skips many log indexes before it accepts commands.

Fencing tokens and revisions are log indexes, and the lost entries have already used the indexes after the recovered
log. The leader therefore copies its own state into a snapshot at a much higher index, and restores that like a backup
(user_restore.py), which also ends the old client sessions. Commands and membership changes wait meanwhile.

Main thread only; the snapshot thread copies the state. A failure is reported and retried instead of stopping the
server, because this may be the last copy of the state.
"""

from math import inf

from ...futures import IndexFuture
from ..context import NodeContext
from ..snapshot.user_restore import GapRequest
from ..state.leadership import Leadership
from .user_restore import RestoreHost

_TOPIC = "recovery"  # The key of this module's text among the server's problems.
_POLL_SECONDS = 0.05
_FIRST_RETRY_SECONDS = 0.25
_MAX_RETRY_SECONDS = 2.0
_PAUSE_FACTOR = 4
"""The least pause after a failed attempt, as a multiple of its duration. Backups wait behind each attempt."""
_MAX_PAUSE_SECONDS = 60.0
_WAITING = "writes wait until this recovered server has copied its state, so that fencing tokens keep rising"
_IN_DOUBT = (
    f"{_WAITING}. The state is wrong or its replay has changed, and the copy would make that permanent. Restart "
    "with the code that wrote the log. To keep this state instead, stop the server and run `pyraft accept DIR`"
)
_WAY_OUT = (
    "Fix the cause; the server keeps trying. If that is impossible, stop the server and run `pyraft recover` with "
    "`--advance 0`, which lets tokens and revisions repeat"
)


class RecoveryGap:
    """One leader's attempts to skip the log indexes up to ``Leadership.gap_end``.

    Attributes:
        wake_at: When ``poll`` is next due.
    """

    def __init__(self, node: NodeContext, leadership: Leadership, leader: RestoreHost) -> None:
        self._node = node
        self._leadership = leadership
        self._leader = leader
        self._attempt: IndexFuture[None] | None = None
        self._started_at = 0.0
        self._retry_seconds = _FIRST_RETRY_SECONDS
        self._problem = _WAITING
        self.wake_at = node.runtime.now() if leadership.gap_end else inf

    def poll(self, now: float) -> None:
        """Start an attempt once the whole log is applied, or handle the failure of the previous attempt."""
        if now < self.wake_at:
            return
        node, attempt = self._node, self._attempt
        self.wake_at = now + _POLL_SECONDS
        if attempt is not None and attempt.done():  # After a success, ``on_restored`` has ended the polling.
            self._on_failure(attempt.exception(), now)
        elif (
            attempt is None
            and self._leader.is_settled()
            and node.fsm.applied.index >= node.state.log.last.index
        ):
            # Never copy a state that may be wrong. The restore deletes the log that could still repair it.
            if node.fsm.replay.is_in_doubt or node.fsm.refusal.is_active:
                node.problems.set_problem(_TOPIC, _IN_DOUBT)
                return
            self._attempt, self._started_at = IndexFuture(node.runtime), now
            node.snapshots.restore(GapRequest(self._leadership.gap_end, self._attempt))
        node.problems.set_problem(_TOPIC, self._problem)

    def _on_failure(self, error: BaseException | None, now: float) -> None:
        self._attempt = None
        self._problem = f"{_WAITING}. The last attempt failed: {str(error).removesuffix('.')}. {_WAY_OUT}"
        pause = min(_PAUSE_FACTOR * (now - self._started_at), _MAX_PAUSE_SECONDS)
        self.wake_at = now + max(self._retry_seconds, pause)
        self._retry_seconds = min(2 * self._retry_seconds, _MAX_RETRY_SECONDS)

    def on_restored(self, index: int) -> None:
        """Release the writes if the snapshot of a restore, which may also be the user's, has passed the gap."""
        if 0 < self._leadership.gap_end <= index:
            self._leadership.gap_end = 0
            self._node.log.info(
                "the recovery is complete: fencing tokens and revisions continue above %d", index
            )
            self.stop()

    def stop(self) -> None:
        self.wake_at = inf
        self._node.problems.set_problem(_TOPIC, None)
