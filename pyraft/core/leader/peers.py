"""The peers that the leader replicates to, and the checks on their addresses.

Each peer has a ``PeerReplication``, a replicator thread and a heartbeat thread. A removed peer keeps them for
one more election timeout, so that it can learn of its removal.

Main thread only, unless a function says otherwise.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import NamedTuple

from ..._addresses import shown
from ...configuration import Server, Suffrage
from ...errors import ConfigError, RaftError
from ...messages import Response, StandingRequest, StandingResponse
from ...observers import PeerObservation
from ...transport.base import transport_errors
from ..context import NodeContext
from ..replication.heartbeat import Heartbeat
from ..replication.replicator import Replicator
from ..rules.election import LogPosition
from ..state.leadership import Leadership, Session
from ..state.problems import call_to_move


class Peer(NamedTuple):
    session: Session
    replicator: Replicator
    heartbeat: Heartbeat

    def end(self) -> None:
        """Stop the peer's threads. From now on nothing is sent to the peer, and its responses are ignored."""
        self.session.end()
        self.replicator.stop()
        self.heartbeat.stop()


class Leaving(NamedTuple):
    """A removed peer that may not have learned of its removal yet."""

    peer: Peer
    until: float


class Peers:
    """The peers of one term of leadership, including recently removed ones."""

    def __init__(self, node: NodeContext, leadership: Leadership) -> None:
        self._node = node
        self._leadership = leadership
        self.by_id: dict[str, Peer] = {}
        self._leaving: dict[str, Leaving] = {}

    # -- queries --

    def session_of(self, server_id: str) -> Session | None:
        peer = self.by_id.get(server_id)
        return None if peer is None else peer.session

    def match_of(self, server_id: str) -> int:
        session = self.session_of(server_id)
        return 0 if session is None else session.match_index

    def is_heard(self, server_id: str) -> bool:
        """Return whether the peer has responded within ``leader_lease_timeout``."""
        session = self.session_of(server_id)
        return (
            session is not None
            and self._node.runtime.now() - session.contact <= self._node.config.leader_lease_timeout
        )

    def contacts(self) -> list[float]:
        """Return, for each voter, the send time of the latest request that it responded to.

        The value for the leader itself is infinity.
        """
        contacts = []
        for voter in self._node.state.configuration.voters:
            if voter.id == self._node.id:
                contacts.append(inf)
            elif voter.id in self.by_id:
                contacts.append(self.by_id[voter.id].session.contact)
            else:
                contacts.append(-inf)
        return contacts

    def is_leaving(self, session: Session) -> bool:
        leaving = self._leaving.get(session.peer.id)
        return leaving is not None and leaving.peer.session is session

    def beat_now(self) -> None:
        for peer in self.by_id.values():
            peer.heartbeat.beat_now()

    def start_probe(self, now: float) -> None:
        """Send heartbeats, and wake the main thread for each response to a request sent after ``now``."""
        self._leadership.probed_at = now  # set before the heartbeat threads wake, because they read it
        self.beat_now()

    def stop_probe(self) -> None:
        self._leadership.probed_at = inf

    # -- adding and removing peers --

    def follow_configuration(self) -> None:
        """Ensure that the leader replicates to every member at its current address."""
        for server in self._node.state.configuration.servers:
            if server.id == self._node.id:
                continue
            leaving = self._leaving.pop(server.id, None)
            if leaving is not None:
                leaving.peer.end()
            known = self.by_id.get(server.id)
            if known is None:
                self.start(server)
            elif known.session.peer.address != server.address:
                # The new address may be a different machine, so discard what the old one acknowledged.
                contact = known.session.contact
                known.end()
                self.start(server)
                self.by_id[server.id].session.contact = contact

    def begin_catching_up(self, server: Server) -> None:
        leaving = self._leaving.pop(server.id, None)
        if leaving is not None:
            leaving.peer.end()
        known = self.by_id.get(server.id)
        if known is not None and known.session.peer.address != server.address:
            self.by_id.pop(server.id).end()
            known = None
        if known is None:
            self.start(server)

    def end_strangers(self, is_preparing: Callable[[str], bool]) -> None:
        configurations = self._node.state.configurations
        for id in list(self.by_id):
            if configurations.latest.find(id) is not None or is_preparing(id):
                continue
            peer = self.by_id.pop(id)
            self._publish_sessions()
            note_address(self._node, peer.session.peer, peer.session.peer.address)
            self._node.notifier.observe(PeerObservation(peer.session.peer, removed=True))
            # Keep replicating for a while. A server that does not learn that its removal is committed keeps
            # requesting votes.
            until = self._node.runtime.now() + self._node.config.election_timeout
            peer.session.is_leaving = True
            self._leaving[id] = Leaving(peer, until)

    def expire(self, now: float) -> None:
        """Stop the removed peers that have had enough time to learn of their removal."""
        for id, leaving in list(self._leaving.items()):
            if leaving.until <= now:
                self._leaving.pop(id).peer.end()

    def wake_at(self) -> list[float]:
        """Return the times at which ``expire`` must be called."""
        return [leaving.until for leaving in self._leaving.values()]

    def end_all(self) -> list[Peer]:
        """Stop all peers, and return those that are members. They remain in ``by_id``."""
        for peer in self.all():
            peer.end()
        self._leaving.clear()
        return list(self.by_id.values())

    def all(self) -> list[Peer]:
        """Return all peers, including recently removed ones."""
        return [*self.by_id.values(), *(leaving.peer for leaving in self._leaving.values())]

    def _publish_sessions(self) -> None:
        self._leadership.sessions = {id: peer.session for id, peer in self.by_id.items()}

    def start(self, server: Server) -> None:
        node, state = self._node, self._node.state
        # Probe from the commit index rather than from the end of the log. A peer with an empty disk takes the
        # probed position as its catch-up target (see rules/membership.py). Every possible leader has the
        # committed entries, so the peer can then vote for any of them, whereas the end of the log may exist
        # only on this server. Index 1, the bootstrap entry, is the same on all servers.
        committed = max(state.commit_index, state.configurations.committed_index, 1)
        session = Session(server, self._leadership, node.runtime.now(), committed + 1)
        known = LogPosition(state.log.term_at(state.commit_index) or 0, state.commit_index)
        replicator = Replicator(
            runtime=node.runtime,
            header=node.header,
            log=node.state.log,
            transport=node.transport,
            session=session,
            to_main=node.inbox.put,
            snapshots=node.snapshots,
            note=partial(self._note, server, "entries"),
            tell_loss=partial(self._tell_loss, server),
        )
        heartbeat = Heartbeat(
            runtime=node.runtime,
            header=node.header,
            transport=node.transport,
            session=session,
            to_main=node.inbox.put,
            on_reachable=replicator.peer_is_reachable,
            observe=node.notifier.observe,
            note=partial(self._note, server, ""),
            lineage=state.log.checksum.lineage(known),
            calls_itself=partial(note_address, node, server),
            note_promises=partial(self._note_promises, server),
        )
        note_address(node, server, server.address)
        node.problems.has_another_log(server.id, None)  # until the peer rejects this leader's log
        self.by_id[server.id] = Peer(session, replicator, heartbeat)
        self._publish_sessions()
        node.notifier.observe(PeerObservation(server))
        node.spawn(f"repl-{server.id}", replicator.run)
        node.spawn(f"beat-{server.id}", heartbeat.run)

    def _note_promises(self, peer: Server, has_some: bool) -> None:
        """Record or clear the problem that ``peer`` does not grant read leases. Runs on its heartbeat thread."""
        text = None
        if not has_some and self._node.state.configuration.is_voter(peer.id):
            text = (
                f"{shown(peer.id)} does not grant read leases, so it does not count toward the quorum for "
                "lease_reads. Either lease_reads is disabled on that server, or it runs an older version "
                "or hashicorp/raft"
            )
        self._node.problems.note(f"lease grants of {peer.id}", text)

    def _tell_loss(self, server: Server, had: int, has: int) -> None:
        """Warn that ``server`` has lost entries that it acknowledged. Runs on its replicator thread."""
        self._node.log.warning(
            "%s at %s has lost entries that it acknowledged: its log reached index %d and now ends at %d. "
            "Its data directory may have been restored from an older copy. The entries will be replicated "
            "again, but it may also have forgotten its votes: remove it, then add it again with an empty "
            "directory. Never restore a single member from a copy",
            shown(server.id),
            shown(server.address),
            had,
            has,
        )

    def _note(self, peer: Server, tried: str, error: RaftError | None) -> None:
        """Record the result of an attempt to reach ``peer``. Runs on the peer's threads."""
        if error is None:
            self._node.problems.reached(peer.id, tried)
        elif self._leadership.alive:
            self._node.problems.missed(peer, error, tried)


def look_before_moving(node: NodeContext, member: Server, address: str) -> ConfigError | None:
    """Check which server is at a member's new address, and return an error to reject the change.

    A typo in the ID or address would send the member's entries to the wrong machine, and a server with an
    empty disk under a voter's ID could vote twice in one term. An address that does not respond is accepted,
    because the server may be moved there afterward.

    Blocks, so it runs on a separate thread.
    """
    # Short enough that a partitioned leader still appends the change before it steps down.
    patience = node.config.leader_lease_timeout / 2
    try:
        with transport_errors(node.transport):
            answer = node.transport.call(Server(member.id, address), StandingRequest(node.header), patience)
    except RaftError as error:
        node.log.warning(
            "changing the address of %r from %r to %r, but failed to identify a server at the new address: "
            "%s. Start it there, or call %s to undo the change",
            member.id,
            member.address,
            address,
            error,
            call_to_move(member, member.address),
        )
        return None
    why = _why_not(node, member, address, answer)
    if why is None:
        return None
    return ConfigError(
        f"{call_to_move(member, address)} was rejected: {member.id!r} is a member at {member.address!r}, "
        f"and {why}. Nothing was changed"
    )


def note_address(node: NodeContext, peer: Server, own: str) -> None:
    """Record a problem if the address that ``peer`` advertises differs from its configured address.

    Clears the problem if they match. May be called from any thread.
    """
    text = None
    if own != peer.address:
        text = (
            f"{shown(peer.id)} responds at its configured address {shown(peer.address)} but advertises "
            f"{shown(own)}, and redirects others there. Start it with advertise={peer.address!r}, or call "
            f"{call_to_move(peer, own)} on the leader"
        )
    node.problems.note(f"address of {peer.id}", text)


def _why_not(node: NodeContext, member: Server, address: str, answer: Response) -> str | None:
    found = answer.header
    if found.id not in ("", member.id):
        return (
            f"the server at {address!r} is {found.id!r}. To add that server, call add_voter({found.id!r}, "
            f"{address!r}); otherwise correct the address"
        )
    if member.id == node.id:
        is_this_server = found.addr in ("", node.header.addr)
        return (
            None
            if is_this_server
            else f"it is the current leader; the server at {address!r} has the same ID. Stop that server"
        )
    # A server started with bootstrap= is safe: it runs discovery before it votes, and has a term afterward.
    is_blank = isinstance(answer, StandingResponse) and not (
        answer.last_log or answer.term or answer.first_members.servers
    )
    if is_blank and member.suffrage is Suffrage.VOTER:
        return (
            f"the server at {address!r} has an empty disk: it would vote without knowing the earlier votes "
            f"and entries of {member.id!r}. Call remove_server({member.id!r}) first, and then "
            f"{call_to_move(member, address)}"
        )
    return None
