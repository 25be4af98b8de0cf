"""How long a leader may believe that it leads: until a majority of the voters has not answered for a while.

Main thread only.

Source: dissertation §6.2.
"""

from __future__ import annotations

from collections.abc import Callable

from ..context import NodeContext
from ..rules.timing import lease_ends_at

_SHORTEST_CHECK = 0.01  # seconds


class Lease:
    """The lease of one leadership.

    Attributes:
        check_at: when to ask ``has_ended`` next.
    """

    def __init__(self, node: NodeContext, contacts: Callable[[], list[float]]) -> None:
        """Prepare.

        Args:
            contacts: for every voter, when the latest request was sent that it answered.
        """
        self._node = node
        self._contacts = contacts
        self.check_at = 0.0

    def plan_check(self) -> None:
        """Look again when it would end if nobody answered any more."""
        now = self._node.runtime.now()
        lasts = self._node.config.leader_lease_timeout
        self.check_at = min(max(self._ends_at(now), now + _SHORTEST_CHECK), now + lasts)

    def has_ended(self) -> bool:
        """Whether no majority answered recently: the leader must step down (check quorum)."""
        now = self._node.runtime.now()
        if self._ends_at(now) > now:
            return False
        self._node.log.info(
            "stepping down: no quorum of voters answered for %.3f s", self._node.config.leader_lease_timeout
        )
        return True

    def _ends_at(self, now: float) -> float:
        lasts = self._node.config.leader_lease_timeout
        return lease_ends_at([min(contact, now) for contact in self._contacts()], lasts)
