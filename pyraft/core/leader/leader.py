"""The leader role: the event loop that dispatches requests and decides when to step down.

Main thread only. The components in this package do the work: ``Appender`` and ``InflightList`` append and
commit entries, ``Peers`` manages replication, and ``CheckQuorum`` detects the loss of quorum. All of this
state belongs to one term and is discarded with the ``Leader`` object.
"""

from __future__ import annotations

from collections.abc import Callable

from ...configuration import Configuration, encode_configuration
from ...errors import (
    ConfigError,
    LeadershipLostError,
    NodeFailedError,
    NotLeaderError,
    RaftError,
    RaftShutdownError,
    TransportError,
)
from ...futures import IndexFuture, RaftFuture
from ...log import LogType
from ...messages import ReadIndexRequest, ReadIndexResponse, TimeoutNowRequest
from ...transport.base import IncomingRpc
from ..context import NodeContext
from ..roles.base import Next, RoleName, answer, leaders_term, raise_failure, refuse_bootstrap
from ..roles.probes import Doubles
from ..rpc_handlers import object_to_stray_leader
from ..state.events import (
    AddressLookedAt,
    BootstrapRequested,
    CampaignRequested,
    ConfigReloaded,
    DoubleLookedFor,
    ForeignLogFound,
    HigherTermSeen,
    LeaderRequest,
    MembershipRequested,
    NodeFailed,
    PeerHeard,
    PeerMatched,
    ProposalsWaiting,
    ReadIndexAsked,
    RestoreAsked,
    RestoreEnded,
    RestoreRead,
    RestoreWritten,
    StandingHeard,
    StopRequested,
    TransferAnswered,
    TransferRequested,
    VerifyRequested,
    VoteReceived,
)
from ..state.foreign_logs import ADVICE, describe_foreign
from ..state.leadership import Leadership, Session
from ..state.node_state import RaftState
from ..state.proposals import futures_of
from .append import Appending, handing_over
from .check_quorum import Lease
from .inflight import Committing
from .membership import MembershipChanges
from .peers import Peers, note_address
from .read_index import ReadRounds
from .transfer import Transfers
from .user_restore import ExternalRestore


class Leader:
    """The leader role for one term."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._leadership = Leadership(node.state.ballot.term, node.state.commit_index, node.config)
        self._peers = Peers(node, self._leadership)
        self._changes = MembershipChanges(node, self._peers, self)
        self._reads = ReadRounds(node, self._leadership, self._peers.contacts, self._peers.beat_now)
        self._transfers = Transfers(
            node, self._leadership.term, self._peers.match_of, self._peers.is_heard, self._peers.beat_now
        )
        self._restore = ExternalRestore(node, self)
        self._departure: Next | None = None  # a pending step-down, which takes effect after the current event
        self._lease = Lease(node, self._peers.contacts)
        self._doubles = Doubles(node)
        self._commits = Committing(node, self._leadership, self._peers, self._reads, self._changes, self)
        self._appending = Appending(
            node, self._leadership, self._peers, self._commits, self._transfers, self._restore
        )
        self._callers = self._appending.callers
        self._failure: BaseException | None = None

    def run(self) -> Next:
        """Handle events until this server stops leading, and return the transition.

        Source: Figure 2, Rules for Servers, Leaders.
        """
        try:
            transition = self._begin() or self._serve()
            if transition.role is not RoleName.STOP:
                self._restore.leave(self._not_leading)
            return transition
        except NodeFailedError as error:
            self._failure = error
            raise
        finally:
            self._end()

    def _begin(self) -> Next | None:
        node = self._node
        node.metrics.leaderships_total += 1
        node.leadership = self._leadership
        node.enter(RaftState.LEADER, (node.id, node.header.addr))
        for server in node.state.configuration.servers:
            if server.id != node.id:
                self._peers.start(server)
        node.log.info("became leader last=%d peers=%d", node.state.log.last.index, len(self._peers.by_id))
        # Committing a no-op of this term also commits the entries left by earlier terms (§8).
        return self._appending.append([self._appending.first_entry()], [None])

    def _serve(self) -> Next:
        node = self._node
        transition: Next | None = None
        self._lease.plan_check()
        wake_at = self._lease.check_at
        while transition is None and self._departure is None:
            event = node.take(wake_at)
            match event:
                case PeerMatched():
                    self._on_matched(event)
                case ProposalsWaiting():
                    transition = self._appending.append_waiting()
                    wake_at = min(wake_at, self._callers.ends_at)
                case None:
                    transition = self._on_timer()
                    wake_at = self._next_timer()
                case IncomingRpc():
                    transition = self._on_rpc(event)
                case PeerHeard():
                    self._reads.look()
                    self._transfers.go_on()  # it may be waiting for voters to release their lease grants
                    self._changes.peer_responded()
                case ForeignLogFound(session=session):
                    self._on_foreign(session)
                case HigherTermSeen(session=session) if session.alive and not self._peers.is_leaving(session):
                    node.log.info("stepping down: peer=%s has a higher term=%d", session.peer.id, event.term)
                    transition = self._adopt(event.term)
                case LeaderRequest():
                    self._on_request(event)
                    wake_at = min(wake_at, self._next_timer())
                case AddressLookedAt():
                    self._changes.looked(event)
                case DoubleLookedFor() if self._doubles.has_one(event):
                    node.log.warning("stepping down: another server has the same ID")
                    transition = Next(RoleName.FOLLOWER)
                case TransferAnswered():
                    self._transfers.on_answer(event)
                    self._changes.go_on()  # a change may have been waiting for the transfer to end
                case ReadIndexAsked():
                    self._reads.read(event.answer, self._may_read())
                case RestoreAsked():
                    self._restore.ask(event)
                    wake_at = min(wake_at, self._next_timer())
                case RestoreRead():
                    self._restore.read(event)
                case RestoreWritten():
                    self._restore.written(event)
                case RestoreEnded():
                    self._restore.gave_up(event)
                case CampaignRequested():
                    node.notifier.resolve(event.future)  # already the leader
                case BootstrapRequested():
                    refuse_bootstrap(
                        node, event, f"cannot bootstrap {node.id}: it is the leader of an existing cluster"
                    )
                case ConfigReloaded():
                    wake_at = self._lease.check_at = node.runtime.now()
                case NodeFailed():
                    raise_failure(event)
                case StopRequested():
                    return Next(RoleName.STOP)
                case HigherTermSeen() | VoteReceived() | StandingHeard() | DoubleLookedFor():
                    pass  # left over from a stopped peer or an earlier role
        return transition or self._departure or Next(RoleName.FOLLOWER)

    def _on_request(self, request: LeaderRequest) -> None:
        match request:
            case MembershipRequested() if self._transfers.is_active:
                self._node.notifier.fail([request.future], handing_over(self._node.id))
            case MembershipRequested():
                self._changes.add(request)
            case TransferRequested() if self._restore.is_active:
                self._node.notifier.fail([request.future], _restoring)
            case TransferRequested():
                self._transfers.begin(request)
            case VerifyRequested():
                self._reads.verify(_finish_with(self._node, request.future))

    def _on_timer(self) -> Next | None:
        now = self._node.runtime.now()
        self._transfers.expire()
        self._restore.expire()
        self._changes.expire()
        self._peers.expire(now)
        transition = None
        if now >= self._lease.check_at:
            self._lease.plan_check()
            self._doubles.look()
            if self._lease.has_ended():
                transition = Next(RoleName.FOLLOWER)
        if now >= self._callers.ends_at and transition is None and self._departure is None:
            transition = self._appending.append_waiting()
        return transition

    def _next_timer(self) -> float:
        soonest = min(self._transfers.wake_at, self._restore.wake_at, self._changes.wake_at())
        return min([self._lease.check_at, self._callers.ends_at, soonest, *self._peers.wake_at()])

    # -- responses from peers --

    def _on_matched(self, event: PeerMatched) -> None:
        session = event.session
        if not session.alive or session.leadership is not self._leadership:
            return
        if session.is_foreign and event.index:  # a match at index 0 proves nothing: it holds for any log
            session.is_foreign = False
            self._node.problems.has_another_log(session.peer.id, None)
            self._node.log.info("peer=%s no longer has a foreign log", session.peer.id)
        if event.took is not None:
            self._node.metrics.replication_seconds.add(event.took)
        if event.index > session.match_index:
            session.match_index = event.index
            if event.index > self._node.state.commit_index:  # otherwise the commit index cannot advance
                self._commits.advance()
            self._transfers.go_on()
            self._changes.go_on()
        self._reads.look()

    def _on_foreign(self, session: Session) -> None:
        """Record that a peer has a foreign log, log it once, and fail a pending request to add that peer."""
        if session.is_foreign or not session.alive or session.leadership is not self._leadership:
            return
        session.is_foreign = True
        session.match_index = 0  # the entries that it acknowledged earlier are gone
        self._node.metrics.foreign_logs_total += 1
        text = f"{describe_foreign(session.peer, self._node.id)}. {ADVICE}"
        self._node.problems.has_another_log(session.peer.id, text)
        self._node.log.error("%s", text)
        self._changes.go_on()

    # -- RPCs and stepping down --

    def _on_rpc(self, rpc: IncomingRpc) -> Next | None:
        node, request = self._node, rpc.request
        term = leaders_term(rpc)
        if term is not None and term >= self._leadership.term:
            refusal = object_to_stray_leader(node, request)
            if refusal is not None:
                rpc.respond(refusal)
                return None
            if term == self._leadership.term:
                node.log.error("found another leader in the same term: id=%s", request.header.id)
            return Next(RoleName.FOLLOWER, carry=rpc)
        if isinstance(request, TimeoutNowRequest):
            rpc.respond(TransportError(f"{node.id} rejected TimeoutNow: it is the leader"))
            return None
        if isinstance(request, ReadIndexRequest):
            self._reads.read(_answer_read(node, rpc, self._leadership.term), self._may_read())
            return None
        answer(node, rpc)
        if node.state.ballot.term > self._leadership.term:
            node.log.info("stepping down: received a vote request with a higher term")
            return Next(RoleName.FOLLOWER)
        return None

    def _adopt(self, term: int) -> Next:
        self._leadership.alive = False
        self._node.state.adopt_term(term)
        return Next(RoleName.FOLLOWER)

    def _may_read(self) -> bool:
        return self._node.state.commit_index >= self._commits.first_of_term and not self._restore.hides_state

    # -- callbacks for membership changes and user restores --

    def can_change(self) -> bool:
        """Return whether a membership change may be appended now.

        The previous change must be committed (dissertation §4.1), and so must an entry of this term (the
        erratum to §4.1).
        """
        return (
            self.is_settled()
            and not self._transfers.is_active
            and not self._restore.is_active
            and self._departure is None
        )

    def is_settled(self) -> bool:
        configurations = self._node.state.configurations
        return self._may_read() and configurations.latest_index == configurations.committed_index

    def is_handing_over(self) -> bool:
        return self._transfers.is_active

    def take_commands(self) -> None:
        self._node.proposals.channel.poke()
        self._changes.go_on()
        if self._may_read():
            self._reads.own_term_committed()

    def stand_on_snapshot(self, written: RestoreWritten, lost: Callable[[], RaftError]) -> None:
        """Replace the log with the snapshot of a user restore, and append the no-op that commits it.

        Raises:
            StorageError: If a write failed. See ``Appender.append``.
        """
        node, meta = self._node, written.meta
        # Stop the replicators first. Otherwise one could send entries of the old log with the new commit
        # index.
        former = self._peers.end_all()
        self._peers.by_id.clear()
        node.notifier.fail(self._commits.give_up(), lost)
        node.state.take_snapshot_position(meta)
        self._commits.begin_again_at(meta.index)
        node.fsm.restore(meta, node.snapshots.opener(meta))
        for peer in former:
            self._peers.start(peer.session.peer)
            self._peers.by_id[peer.session.peer.id].session.contact = peer.session.contact
        transition = self._appending.append([self._appending.first_entry()], [written.future])
        self._departure = self._departure or transition

    def append_configuration(self, configuration: Configuration, future: RaftFuture[None]) -> None:
        """Append ``configuration``, which takes effect immediately.

        Raises:
            StorageError: If the write failed. See ``Appender.append``.
        """
        state = self._node.state
        before = state.configurations
        entry = self._appending.own_entry(LogType.CONFIGURATION, encode_configuration(configuration))
        assert isinstance(future, IndexFuture)
        future._index = entry.index
        state.take_configurations([entry])
        self._node.configurations_changed(before)
        self._peers.follow_configuration()
        self._transfers.target_changed()
        transition = self._appending.append([entry], [future])
        self._departure = self._departure or transition

    def configuration_committed(self) -> None:
        """Stop replicating to removed servers, and step down if this server is no longer a voter."""
        node = self._node
        self._peers.end_strangers(self._changes.is_preparing)
        if node.state.is_voter:
            return
        removed = node.state.configuration.find(node.id) is None
        node.log.warning("stepping down: this server was %s", "removed" if removed else "demoted")
        stop = removed and node.config.shutdown_on_remove
        self._departure = Next(RoleName.STOP if stop else RoleName.FOLLOWER, drain=stop)

    def _end(self) -> None:
        """Stop replication to every peer before any other state changes, then fail the pending futures."""
        node = self._node
        self._leadership.alive = False
        node.leadership = None
        for peer in self._peers.all():
            peer.end()
            note_address(node, peer.session.peer, peer.session.peer.address)
        node.problems.forget("entries")
        self._transfers.end()
        self._changes.end(self._not_leading)
        self._reads.end(self._not_leading)
        futures = self._commits.give_up() + futures_of(self._appending.taken)
        failure = self._failure

        def lost() -> LeadershipLostError:
            why = (
                ""
                if failure is None
                else f". The server stopped after a fatal error: {str(failure) or repr(failure)}"
            )
            error = LeadershipLostError(
                f"{node.id} lost leadership in term {self._leadership.term} before the command was "
                f"committed; a later leader may still apply it. Read the state before retrying{why}"
            )
            error.__cause__ = failure
            return error

        node.notifier.fail(futures, lost)
        node.state.leader = None
        node.state.last_contact = node.runtime.measured()  # only for status(); no leader is known
        node.log.info("leadership ended in_flight=%d", len(futures))

    def _not_leading(self) -> NotLeaderError | RaftShutdownError:
        if self._failure is not None:
            return RaftShutdownError(failure=self._failure)
        return NotLeaderError(self._node.id, None, None)


def _restoring() -> ConfigError:
    return ConfigError("a user restore is in progress; wait for it to finish")


def _finish_with(node: NodeContext, future: RaftFuture[None]) -> Callable[[int | RaftError], None]:
    """Return a read index callback that completes ``future`` and discards the index."""

    def finish(result: int | RaftError) -> None:
        if isinstance(result, RaftError):
            node.notifier.fail([future], lambda: result)
        else:
            node.notifier.resolve(future)

    return finish


def _answer_read(node: NodeContext, rpc: IncomingRpc, term: int) -> Callable[[int | RaftError], None]:
    """Return a read index callback that responds to another server's ReadIndex request."""

    def answer_rpc(result: int | RaftError) -> None:
        if isinstance(result, RaftError):
            rpc.respond(TransportError(str(result)))
        else:
            rpc.respond(ReadIndexResponse(node.header, term, result))

    return answer_rpc
