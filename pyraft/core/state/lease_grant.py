"""What this server has promised its leader: for a while it helps nobody else into office, itself included.

Threads of the transport give promises with their answers to heartbeats, and the main thread keeps them when it is asked
for a vote.  Each looks at what the other does under one lock: a promise that is given while a vote is on its way to the
disk would be broken at once.
"""

from __future__ import annotations

from math import inf

from ...runtime.threads import Runtime
from .node_state import NodeState


class Promise:
    """The latest one."""

    def __init__(self, runtime: Runtime, state: NodeState) -> None:
        """Begin with what may be left of one from before the start; whom it was given to is forgotten."""
        self._runtime = runtime
        self._state = state
        self._lock = runtime.lock()
        self._leader = ""
        self._is_electing = False
        # This clock may stand still while the machine sleeps: then it is kept for longer than it has to be.
        self.until = runtime.now() + state.ballot.bound_for if state.ballot.bound_for else -inf

    def give(self, leader: str, term: int, now: float, patience: float) -> float:
        """Promise ``leader`` to elect nobody else; for how many seconds from ``now`` on.  Any thread.

        Args:
            term: that it leads.
            patience: seconds; no longer than the disk knows of, so that a restart keeps it.
        """
        with self._lock:
            ballot = self._state.ballot
            if self._is_electing or ballot.term != term:
                return 0.0
            seconds = min(patience, ballot.bound_for)
            self._leader = leader
            self.until = max(self.until, now + seconds)
        return seconds

    def give_back(self, term: int) -> None:
        """The leader of ``term`` does not count on it any more.  Any thread."""
        with self._lock:
            if self._state.ballot.term == term:  # else a later leader may have one by now
                self.until = -inf

    def binds(self, candidate: str) -> bool:
        """Whether ``candidate`` may not be elected now.  Who has the promise may: it leads no more if it stands."""
        return candidate != self._leader and self._runtime.now() < self.until

    def begin_electing(self, candidate: str) -> bool:
        """Give no promise from now on until ``end_electing``; False if one binds already.  Main thread."""
        with self._lock:
            self._is_electing = not self.binds(candidate)
            return self._is_electing

    def end_electing(self) -> None:
        """The ballot is on the disk."""
        self._is_electing = False
