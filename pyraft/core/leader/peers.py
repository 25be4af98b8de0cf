"""Whom a leader replicates to: a session and two threads for each, and a last word for those that are removed.

Main thread only.

Before a member is looked for at another address: who is there?

An id or an address with a slip in it would send a member's entries to another machine, and an empty
machine under a voter's id could vote a second time.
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
        """Nothing may be sent or counted any more; the threads go."""
        self.session.end()
        self.replicator.stop()
        self.heartbeat.stop()


class Leaving(NamedTuple):
    """A peer that was removed and may not know yet."""

    peer: Peer
    until: float


class Peers:
    """Those of one leadership, and those that are leaving."""

    def __init__(self, node: NodeContext, leadership: Leadership) -> None:
        self._node = node
        self._leadership = leadership
        self.by_id: dict[str, Peer] = {}
        self._leaving: dict[str, Leaving] = {}

    # -- who there is ----------------------------------------------------------------------------

    def session_of(self, server_id: str) -> Session | None:
        peer = self.by_id.get(server_id)
        return None if peer is None else peer.session

    def match_of(self, server_id: str) -> int:
        session = self.session_of(server_id)
        return 0 if session is None else session.match_index

    def is_heard(self, server_id: str) -> bool:
        """Whether the peer has answered lately."""
        session = self.session_of(server_id)
        return (
            session is not None
            and self._node.runtime.now() - session.contact <= self._node.config.leader_lease_timeout
        )

    def contacts(self) -> list[float]:
        """For every voter, when the latest request was sent that it answered; ourselves: always."""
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
        self._leadership.probed_at = now  # before the heartbeats: their threads read it
        self.beat_now()

    def stop_probe(self) -> None:
        self._leadership.probed_at = inf

    # -- coming and going --------------------------------------------------------------------------

    def follow_configuration(self) -> None:
        """Replicate to every member, at its present address."""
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
                # Perhaps another machine: nothing that the old one said may count.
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
            # It had better hear that its removal is committed, or it will go on asking for votes.
            until = self._node.runtime.now() + self._node.config.election_timeout
            peer.session.is_leaving = True
            self._leaving[id] = Leaving(peer, until)

    def expire(self, now: float) -> None:
        """Let go of those that have had the time to hear of their removal."""
        for id, leaving in list(self._leaving.items()):
            if leaving.until <= now:
                self._leaving.pop(id).peer.end()

    def wake_at(self) -> list[float]:
        """When ``expire`` has something to do."""
        return [leaving.until for leaving in self._leaving.values()]

    def end_all(self) -> list[Peer]:
        """End every session; return those of members, which are still listed."""
        for peer in self.all():
            peer.end()
        self._leaving.clear()
        return list(self.by_id.values())

    def all(self) -> list[Peer]:
        """Members and those that are leaving."""
        return [*self.by_id.values(), *(leaving.peer for leaving in self._leaving.values())]

    def _publish_sessions(self) -> None:
        self._leadership.sessions = {id: peer.session for id, peer in self.by_id.items()}

    def start(self, server: Server) -> None:
        node, state = self._node, self._node.state
        # From what is known to be committed: whoever may lead holds that, so a peer that has just come and
        # is asked for it votes for them all (rules/membership.py). Asked for the end of the log it would wait
        # for what this server alone may have. (The first entry of all is everybody's.)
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
        node.problems.has_another_log(server.id, None)  # until it refuses ours
        self.by_id[server.id] = Peer(session, replicator, heartbeat)
        self._publish_sessions()
        node.notifier.observe(PeerObservation(server))
        node.spawn(f"repl-{server.id}", replicator.run)
        node.spawn(f"beat-{server.id}", heartbeat.run)

    def _note_promises(self, peer: Server, has_some: bool) -> None:
        """Say so if ``peer`` makes none, which leases rest on.  On its thread."""
        text = None
        if not has_some and self._node.state.configuration.is_voter(peer.id):
            text = (
                f"{shown(peer.id)} promises nothing, so it does not count for lease_reads, which is on here: it is off "
                f"there, or that is an older version or a Go server"
            )
        self._node.problems.note(f"promises of {peer.id}", text)

    def _tell_loss(self, server: Server, had: int, has: int) -> None:
        """Of entries that ``server`` had acknowledged; on its replicator's thread."""
        self._node.log.warning(
            "%s at %s has lost entries that it had acknowledged: it had them up to %d, and has them up to %d, as when "
            "its directory is put back from an older copy. It gets them again from here, but its votes may be lost, "
            "too: remove it, and add it again with an empty directory. Never put back a copy of one member",
            shown(server.id),
            shown(server.address),
            had,
            has,
        )

    def _note(self, peer: Server, tried: str, error: RaftError | None) -> None:
        """Remember what came of trying to reach ``peer``.  On its threads."""
        if error is None:
            self._node.problems.reached(peer.id, tried)
        elif self._leadership.alive:
            self._node.problems.missed(peer, error, tried)


def look_before_moving(node: NodeContext, member: Server, address: str) -> ConfigError | None:
    """Ask who is at ``address``; the error to refuse the change with, if it cannot be meant.

    That nobody answers is no reason: the server may be moved afterwards.  On a thread of its own.
    """
    patience = (
        node.config.leader_lease_timeout / 2
    )  # a leader that is cut off appends the change while it leads
    try:
        with transport_errors(node.transport):
            answer = node.transport.call(Server(member.id, address), StandingRequest(node.header), patience)
    except RaftError as error:
        node.log.warning(
            "the cluster had %r at %r and looks for it at %r from now on, where nobody has said who it is (%s): start "
            "it there, or call %s to take that back",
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
        f"{call_to_move(member, address)} is refused: {member.id!r} is a member, at {member.address!r}, and {why}. "
        f"Nothing has changed"
    )


def note_address(node: NodeContext, peer: Server, own: str) -> None:
    """``peer`` says that it is reached at ``own``: a problem, if the cluster has it elsewhere.  Any thread."""
    text = None
    if own != peer.address:
        text = (
            f"{shown(peer.id)} answers at {shown(peer.address)}, where the cluster has it, and gives {shown(own)} as "
            f"its own address, to which it sends others: start it with advertise={peer.address!r}, or call "
            f"{call_to_move(peer, own)} on the leader"
        )
    node.problems.note(f"address of {peer.id}", text)


def _why_not(node: NodeContext, member: Server, address: str, answer: Response) -> str | None:
    found = answer.header
    if found.id not in ("", member.id):
        return (
            f"{found.id!r} answers at {address!r}. To add that one call add_voter({found.id!r}, {address!r}), or "
            f"correct the address"
        )
    if member.id == node.id:
        is_this_server = found.addr in ("", node.header.addr)
        return (
            None
            if is_this_server
            else f"leads here; what runs at {address!r} has its id as well. Stop that one"
        )
    # One that was started with bootstrap= asks the others before it votes, and has a term then.
    is_blank = isinstance(answer, StandingResponse) and not (
        answer.last_log or answer.term or answer.first_members.servers
    )
    if is_blank and member.suffrage is Suffrage.VOTER:
        return (
            f"the server at {address!r} has an empty disk: it would vote without knowing what {member.id!r} has "
            f"promised. Call remove_server({member.id!r}) first, and then {call_to_move(member, address)}"
        )
    return None
