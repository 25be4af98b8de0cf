"""CheckQuorum: the leader steps down if a quorum of voters has not responded within ``leader_lease_timeout``.

Main thread only.

Source: dissertation §6.2.
"""

from __future__ import annotations

from collections.abc import Callable

from ..context import NodeContext
from ..rules.timing import check_quorum_deadline

_MIN_CHECK_INTERVAL = 0.01  # seconds


class CheckQuorum:
    """The quorum check for one term of leadership.

    Attributes:
        check_at: When to call ``has_lost_quorum`` next.
    """

    def __init__(self, node: NodeContext, contacts: Callable[[], list[float]]) -> None:
        """Initialize the check.

        Args:
            contacts: Returns, for each voter, the send time of the latest request that it responded to.
        """
        self._node = node
        self._contacts = contacts
        self.check_at = 0.0

    def schedule(self) -> None:
        """Schedule the next check for the time when quorum would be lost if no more responses arrived."""
        now = self._node.runtime.now()
        timeout = self._node.config.leader_lease_timeout
        self.check_at = min(max(self._expires_at(now), now + _MIN_CHECK_INTERVAL), now + timeout)

    def has_lost_quorum(self) -> bool:
        """Return whether the leader must step down because no quorum has responded recently."""
        now = self._node.runtime.now()
        if self._expires_at(now) > now:
            return False
        self._node.log.info(
            "stepping down: no response from a quorum of voters for %.3f s",
            self._node.config.leader_lease_timeout,
        )
        return True

    def _expires_at(self, now: float) -> float:
        timeout = self._node.config.leader_lease_timeout
        return check_quorum_deadline([min(contact, now) for contact in self._contacts()], timeout)
