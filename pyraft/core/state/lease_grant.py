"""The follower's side of a read lease.

While a grant is active, this server does not help elect any server other than the lease holder, including
itself. Transport threads issue grants in heartbeat responses, and the main thread honors them when it handles
vote requests. A single lock orders the two. Without it, a grant issued while a vote is being persisted would
be violated as soon as that vote is sent.
"""

from math import inf

from ...runtime.threads import Runtime
from .node_state import NodeState


class LeaseGrant:
    """The most recent lease grant that this server issued."""

    def __init__(self, runtime: Runtime, state: NodeState) -> None:
        """Assume that a grant from before the restart is still active and that its holder is unknown."""
        self._runtime = runtime
        self._state = state
        self._lock = runtime.lock()
        self._leader = ""
        self._is_voting = False
        # This clock may stop while the machine is suspended. That is safe, because it only extends the grant.
        self.until = runtime.now() + state.hard_state.max_lease_s if state.hard_state.max_lease_s else -inf

    def grant(self, leader: str, term: int, now: float, duration: float) -> float:
        """Grant a lease to ``leader``. May be called from any thread.

        Args:
            duration: The requested duration in seconds. It is capped at the persisted maximum, so that the
                grant is still honored after a restart.

        Returns:
            The granted duration in seconds from ``now``, or 0 if the term is stale or a vote is in progress.
        """
        with self._lock:
            hard_state = self._state.hard_state
            if self._is_voting or hard_state.term != term:
                return 0.0
            seconds = min(duration, hard_state.max_lease_s)
            self._leader = leader
            self.until = max(self.until, now + seconds)
        return seconds

    def release(self, term: int) -> None:
        """End the grant early because the leader of ``term`` has released it. May be called from any thread."""
        with self._lock:
            # In any other term, the grant may already belong to a later leader.
            if self._state.hard_state.term == term:
                self.until = -inf

    def forbids(self, candidate: str) -> bool:
        """Return whether an active grant forbids electing ``candidate``.

        The lease holder itself may be elected: if it is campaigning, it has stepped down and no longer uses
        the lease.
        """
        return candidate != self._leader and self._runtime.now() < self.until

    def begin_vote(self, candidate: str) -> bool:
        """Suspend new grants until ``end_vote`` is called. Main thread only.

        Returns False, and suspends nothing, if an active grant forbids electing ``candidate``.
        """
        with self._lock:
            self._is_voting = not self.forbids(candidate)
            return self._is_voting

    def end_vote(self) -> None:
        """Allow new grants again after the vote has been persisted."""
        self._is_voting = False
