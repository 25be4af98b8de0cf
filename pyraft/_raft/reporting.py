"""Describe the members for ``Raft.status`` and ``Raft.stats``."""

from ..configuration import Configuration
from ..core.state.leadership import PeerReplication
from ..status import PeerState, PeerStatus


def peer_status(replication: PeerReplication, members: Configuration, now: float) -> PeerStatus:
    peer = replication.peer
    member = members.find(peer.id)
    return PeerStatus(
        id=peer.id,
        address=peer.address,
        suffrage=None if member is None else member.suffrage,
        state=PeerState.FOREIGN if replication.is_foreign else PeerState(replication.state),
        match=replication.match_index,
        next=replication.next_index,
        last_contact=max(now - replication.contact, 0.0),
        in_flight=replication.in_flight,
    )


def format_configuration(configuration: Configuration) -> str:
    return "[" + " ".join(f"{{{s.suffrage.name} {s.id} {s.address}}}" for s in configuration.servers) + "]"
