"""Whether a server refuses reads and commands because its state is known to be wrong.

The cause is either a verdict from a comparison with the other members, or a replay that contradicts this server's
original run. The server still votes, and stores and applies the log. See docs/design/divergence.md.
"""

from collections.abc import Callable, Sequence

from ...._util.addresses import display_name
from ....errors import ResultUnavailableError, WrongStateError
from ....log import COMMAND, Log, LogType
from ...state.verdict import Verdict
lazy from ..events import Futures

_ACCEPT = "If the change was intended, stop it and run `pyraft accept DIR`"
_REMEDY = (
    "Use another member. This one serves again once its state equals theirs, such as after a restart with the right "
    f"code. {_ACCEPT}"
)
_REMEDY_ALONE = f"It is the only member. Restart it with the right code. {_ACCEPT}"
SNAPSHOT_CAVEAT = (
    ". The state machine has no digest(), so its snapshots were compared, which can differ although the states are "
    "equal. A digest() would settle that"
)
"""Appended to the reason for a refusal if hashes of snapshots were compared instead of digests."""


class Refusal:
    """The two causes of a refusal. Any thread may read them.

    No lock is needed, because each attribute has one writer. A restore therefore does not clear ``latest_verdict``. It
    sets ``_replaced_at``, and a verdict about an earlier index no longer counts.

    Attributes:
        latest_verdict: The latest verdict, even if a snapshot has ended it. Written by the verification.
        replay: How the replay contradicts the original run, or "". Written by the FSM thread.
        on_change: Called after each change. It must not block.
        is_alone: Returns whether this server is the only member of its cluster.
    """

    def __init__(self, server_id: str) -> None:
        self._server_id = server_id
        self._replaced_at = 0  # Written by the FSM thread.
        self.latest_verdict: Verdict | None = None
        self.replay = ""
        self.on_change: Callable[[], None] = lambda: None
        self.is_alone: Callable[[], bool] = bool

    @property
    def verdict(self) -> Verdict | None:
        """The verdict against the current state, or None."""
        verdict = self.latest_verdict
        return verdict if verdict is not None and verdict.at >= self._replaced_at else None

    @property
    def is_active(self) -> bool:
        """Whether nothing may be answered from the state."""
        return bool(self.replay) or (self.latest_verdict is not None and self.verdict is not None)

    @property
    def has_lost_tie(self) -> bool:
        """Whether the verdict says only that no majority agreed, and that another member's state was chosen."""
        return (verdict := self.verdict) is not None and verdict.is_tie

    def describe(self) -> str:
        """Return what the server does, the remedy and the cause."""
        verdict = self.verdict
        cause = verdict.reason if verdict is not None else self.replay or "it has just ended"
        name = display_name(self._server_id)
        if self.has_lost_tie:
            return f"{name} refuses reads and commands, because {cause}"
        remedy = _REMEDY_ALONE if self.is_alone() else _REMEDY
        return f"{name} refuses reads and commands, because its state is wrong. {remedy}. The cause: {cause}"

    def error(self) -> WrongStateError:
        """Return the error for a read, or for a command that has not been queued."""
        return WrongStateError(self.describe())

    def withhold_outcomes(self, logs: Sequence[Log], futures: Futures) -> Futures:
        """Fail the futures of commands and barriers, which would rely on a wrong state, and return the others."""
        kept = list(futures)
        for offset, (log, future) in enumerate(zip(logs, futures, strict=True)):
            if future is not None and (log.type is COMMAND or (log.type is LogType.BARRIER and not log.data)):
                text = f"entry {log.index} is committed, so do not repeat it, but {self.describe()}"
                future.try_set_exception(ResultUnavailableError(text))
                kept[offset] = None
        return kept

    def set_verdict(self, verdict: Verdict | None) -> None:
        """Begin or end the refusal that follows from a comparison with the other members."""
        if verdict != self.latest_verdict:
            self.latest_verdict = verdict
            self.on_change()

    def set_replay(self, reason: str) -> None:
        """Begin the refusal that follows from a changed replay, or end it with an empty ``reason``."""
        if reason != self.replay:
            self.replay = reason
            self.on_change()

    def on_state_replaced(self, index: int) -> None:
        """End the verdicts about the state that a snapshot at ``index`` has replaced."""
        had_verdict = self.verdict is not None
        self._replaced_at = index
        if had_verdict:
            self.on_change()
