"""Backpressure: keep commands out of the log while this server's state machine is behind.

The *backlog* is the entries that this server has yet to apply. It must stay short, because an entry cannot be
withdrawn. Under lasting overload, each entry would be applied after its caller has timed out, and linearizable reads
would wait just as long. A command that waits outside the log can still fail as not applied.

The gateway asks ``is_full``. ``CommandForwarder`` asks ``room`` how many commands to send, and ``choose`` which.
The estimates use the measured *pace*: an entry takes ``entry_seconds``, and a batch has a fixed cost of at most
``batch_seconds``. At 1 ms per entry, the limit is 500 entries. Below it, a server may send 250 commands at a time.
"""

from collections.abc import Sequence
from math import ceil
from typing import Protocol

from ..context import NodeContext
from ..rules.gap import FIXED_GAP

_MAX_BACKLOG_SECONDS = 0.5
_MIN_BACKLOG_BATCHES = 6
"""The limit covers at least this many batches. If each has a high fixed cost, a lower limit would keep them small."""
_UNMEASURED_ENTRIES = 32
"""The backlog that is allowed before anything is known about the state machine's speed."""
_SAFETY_FACTOR = 1.2
_GRACE_SECONDS = 0.25
"""For up to this long, a new command is not dropped as too late, because one slow command can inflate the estimate."""


class _Waiting(Protocol):
    number: int  # The position in the order of submission.
    submitted_at: float
    deadline: float


class Backpressure:
    """The decisions that depend on this server's backlog. Any thread may ask for them."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._pace = node.fsm.pace

    def backlog(self, last_index: int = 0) -> int:
        """Return the number of unapplied entries, including those up to ``last_index`` that are yet to arrive."""
        node, log = self._node, self._node.state.log
        # A recovery or a restore may skip a gap of indexes, which have no entries. A snapshot covers a gap that this
        # server has passed, and a distance of ``FIXED_GAP`` or more is taken for a gap that it has yet to pass.
        stored = log.last.index - max(node.fsm.applied.index, log.snapshot.index)
        arriving = last_index - log.last.index
        return stored + (arriving if 0 < arriving < FIXED_GAP else 0)

    def is_full(self) -> bool:
        """Return whether this server leads, and a command should stay out of its proposal queue for now."""
        seconds = (self.backlog() + len(self._node.proposals)) * self._pace.entry_seconds
        return seconds >= _MAX_BACKLOG_SECONDS and self._node.leadership is not None

    def room(self, backlog: int, sent: list[int]) -> int:
        """Return how many commands this server may forward now. ``sent`` has the sizes of its unapplied batches.

        ``limit`` is the number of entries that the state machine can apply in the allowed time. While the backlog is
        below it, the server may send half that number. Otherwise the server may only use up its ``share``.
        """
        pace, fsm, seconds = self._pace, self._node.fsm, _MAX_BACKLOG_SECONDS
        # Other members can keep the backlog high forever, so each member may always have a share of it. The shares add
        # up to less than the whole backlog, so they cannot keep it high by themselves.
        share = max(backlog // (len(self._node.state.configuration.servers) + 1), 1)
        if fsm.disk is not None or fsm.capabilities.batching is not None:  # Each batch has a fixed cost.
            if len(sent) > 1:
                overhead_s = len(sent) * pace.batch_seconds
                if overhead_s > max(seconds / 4, share * pace.entry_seconds):
                    return 0  # Let the commands gather into fewer, larger batches.
            seconds = max(seconds, _MIN_BACKLOG_BATCHES * pace.batch_seconds)
        limit = seconds / max(pace.entry_seconds, 1e-9)
        if pace.entries < _UNMEASURED_ENTRIES / 2:  # Too few entries have been measured to trust the pace.
            limit = min(limit, _UNMEASURED_ENTRIES)
        if backlog < limit:
            return ceil(limit / 2)
        return max(share - sum(sent), 0)

    def choose(self, waiting: Sequence[_Waiting], backlog: int, room: int, now: float) -> set[int]:
        """Return the numbers of the oldest commands that can still meet their deadlines, at most ``room``."""
        chosen: set[int] = set()
        for position, command in enumerate(waiting, 1):
            ahead, behind = backlog + len(chosen), len(waiting) - position
            waited, remaining = now - command.submitted_at, command.deadline - now
            is_new = waited < min(remaining, _GRACE_SECONDS)
            if remaining >= self.seconds_needed(ahead, behind, waited) or (is_new and not ahead):
                chosen.add(command.number)
            elif is_new:  # It may yet fit, but the caller fails every command that a chosen one overtakes.
                break
            if len(chosen) == room:
                break
        return chosen

    def seconds_needed(self, ahead: int, behind: int, waited: float) -> float:
        """Return the time that a command must have left, given the number of commands before and after it.

        Under overload, the oldest command is always about to time out. It needs a reserve for what other members
        send meanwhile, which wastes no capacity as long as the commands behind it can take its place. The reserve
        grows with the seconds that the command has ``waited``, which show that the overload is real.
        """
        seconds = self._pace.entry_seconds
        return _SAFETY_FACTOR * (ahead + 1) * seconds + min(behind * seconds, waited, _MAX_BACKLOG_SECONDS)
