"""A check that a quorum of the resulting voters is reachable before the leader changes the voters.

A configuration takes effect as soon as it is appended (dissertation §4.1). If its reachable voters are not a
quorum, the leader steps down and no server can be elected to undo the change.

Only a response to a request sent after the probe started counts. The last contact time is not enough: a voter
may have died since, and a new leader starts with a fresh contact time for every peer, including dead ones.

Main thread only.
"""

from math import inf

from ...configuration import Configuration, Server
from ...errors import QuorumLossError
from ..context import NodeContext
from ..rules.election import is_elected
from ..rules.membership import quorum_loss
from ..state.events import MembershipRequested
from .peers import Peers


class QuorumProbe:
    """A round of heartbeats on behalf of one membership change.

    Attributes:
        wake_at: When the next silent voter will count as unreachable.
    """

    def __init__(
        self, node: NodeContext, peers: Peers, request: MembershipRequested, after: Configuration
    ) -> None:
        """Send the heartbeats. ``after`` is the configuration that ``request`` would append."""
        self.request = request
        self.wake_at = inf
        self._node = node
        self._peers = peers
        self._after = after
        self._started_at = node.runtime.now()
        peers.start_probe(self._started_at)

    def poll(self) -> bool | QuorumLossError:
        """Check the responses received so far.

        Returns:
            True if a quorum has responded, an error if too many voters are unreachable, or False if the
            outcome is still open.
        """
        contacts = {voter.id: self._contact(voter) for voter in self._after.voters}
        responded = [id for id, contact in contacts.items() if contact > self._started_at]
        if is_elected(self._after, responded):
            return True
        now, change = self._node.runtime.now(), self.request.change
        # A voter that has been down for a long time may have just restarted, so it normally gets the full
        # timeout too.
        earliest = -inf if change.fail_fast else self._started_at
        deadlines = {
            id: max(contact, earliest) + self._node.config.election_timeout
            for id, contact in contacts.items()
            if id not in responded
        }
        pending = [id for id, deadline in deadlines.items() if deadline > now]
        if is_elected(self._after, responded + pending):
            self.wake_at = min([deadlines[id] for id in pending])
            return False
        return quorum_loss(change, self._after, [id for id in deadlines if id not in pending])

    def _contact(self, voter: Server) -> float:
        if voter.id == self._node.id:
            return inf
        replication = self._peers.replication(voter.id)
        if replication is None or replication.peer.address != voter.address:
            return -inf  # Responses from a voter's old address say nothing about its new one.
        # A server with a foreign log may respond, but it stores none of this leader's entries.
        return -inf if replication.is_foreign else replication.contact
