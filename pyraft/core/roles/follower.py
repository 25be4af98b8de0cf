"""The follower role: serve the leader's requests, and start an election if the leader goes silent.

Main thread only.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from math import inf

from ...configuration import Configuration, Server, check_configuration, encode_configuration
from ...errors import ConfigError, NodeFailedError, NotVoterError, RaftError
from ...log import Log, LogType
from ...messages import StandingRequest, StandingResponse, TimeoutNowRequest
from ...transport.base import IncomingRpc, ask_peer, check_newcomers
from ..context import NodeContext
from ..rpc_handlers import committed_position, grow_up
from ..rules.bootstrap import Standing, bounded_by_leader, waits_for_an_index
from ..rules.election import has_promised
from ..rules.timing import randomized
from ..state.events import (
    AddressLookedAt,
    BootstrapRequested,
    CampaignRequested,
    ConfigReloaded,
    DoubleLookedFor,
    ForeignLogFound,
    HigherTermSeen,
    LeaderQuestion,
    LeaderRequest,
    NodeFailed,
    PeerHeard,
    PeerMatched,
    ProposalsWaiting,
    RestoreEnded,
    StandingHeard,
    StopRequested,
    TransferAnswered,
    VoteReceived,
)
from ..state.node_state import RaftState
from .base import (
    Next,
    RoleName,
    accept_timeout_now,
    answer,
    raise_failure,
    refuse_bootstrap,
    refuse_proposals,
    refuse_request,
)
from .probes import look_around


class Follower:
    """The role that serves the leader's requests and runs the election timer."""

    def __init__(self, node: NodeContext, carry: IncomingRpc | None = None) -> None:
        self._node = node
        self._carry = carry
        self._patience = 0.0  # seconds, randomized
        self._since = 0.0  # when the role was entered or the timer was last reset
        self._warned = False
        self._asking_again = AskingAgain(node)

    def run(self) -> Next:
        """Handle events until the role changes, and return the transition.

        Source: Figure 2, Rules for Servers, Followers.
        """
        node = self._node
        node.enter(RaftState.FOLLOWER)
        self._since = node.runtime.now()
        self._draw_patience()
        refuse_proposals(node)  # an earlier role may have consumed their notification
        if self._carry is not None:
            answer(node, self._carry)
        while True:
            if node.state.ballot.newborn is not None:
                self._asking_again.look()
            event = node.take(self._election_at())
            match event:
                case None:
                    if self._silent_too_long() and self._may_stand():
                        return Next(RoleName.CANDIDATE)
                case IncomingRpc(request=TimeoutNowRequest()):
                    transition = accept_timeout_now(node, event)
                    if transition is not None:
                        return transition
                case IncomingRpc():
                    voted_at = node.voted_at
                    answer(node, event)
                    if node.voted_at != voted_at:
                        # Draw a new timeout. Otherwise a candidate that cannot receive responses could time
                        # out before this server in every round, and no election would succeed.
                        self._draw_patience()
                case ProposalsWaiting():
                    refuse_proposals(node)
                case BootstrapRequested():
                    self._bootstrap(event)
                case CampaignRequested():
                    if self._accept_campaign(event):
                        return Next(RoleName.CANDIDATE)
                case LeaderRequest() | LeaderQuestion():
                    refuse_request(node, event)
                case ConfigReloaded():
                    self._draw_patience()
                case StandingHeard():
                    self._asking_again.heard(event)
                case NodeFailed():
                    raise_failure(event)
                case StopRequested():
                    return Next(RoleName.STOP)
                case RestoreEnded() | PeerMatched() | PeerHeard() | HigherTermSeen():
                    pass  # left over from this server's time as leader
                case TransferAnswered() | ForeignLogFound():
                    pass  # likewise
                case VoteReceived() | AddressLookedAt() | DoubleLookedFor():
                    pass  # left over from an earlier role

    def _election_at(self) -> float:
        """Return when the election timer fires. Contact from the leader or granting a vote resets it (§5.2)."""
        heard = self._node.state.last_contact
        if heard is None and self._has_nobody_to_wait_for():
            return self._since
        return max(self._since, heard or 0.0, self._node.voted_at) + self._patience

    def _has_nobody_to_wait_for(self) -> bool:
        """Return whether this is the only voter and no other server has contacted it since startup."""
        state = self._node.state
        return state.is_alone and state.ballot.newborn is None and not self._node.voted_at

    def _draw_patience(self) -> None:
        self._patience = randomized(self._node.config.heartbeat_timeout, self._node.rng)

    def _silent_too_long(self) -> bool:
        # Check the deadline again: a heartbeat handled on a transport thread updates last_contact without
        # waking the main thread.
        return self._node.runtime.now() >= self._election_at()

    def _may_stand(self) -> bool:
        """Forget the silent leader, and return whether this server may start an election."""
        node = self._node
        leader, node.state.leader = node.state.leader, None
        why_not = self._why_not_stand()
        if why_not is None:
            heard = node.state.last_contact
            if heard is None and self._has_nobody_to_wait_for():
                node.log.info("starting an election: this server is the only voter")
                return True
            silent_s = node.runtime.now() - (heard if heard is not None else self._since)
            node.log.info("starting an election silent_s=%.3f last_leader=%s", silent_s, leader and leader[0])
            return True
        if not self._warned:
            node.log.info("no contact with a leader, but this server cannot start an election: %s", why_not)
            self._warned = True
        look_around(node)
        node.leadership_news.notify()
        self._since = node.runtime.now()
        self._draw_patience()
        return False

    def _why_not_stand(self) -> str | None:
        state = self._node.state
        if not state.configuration.servers:
            return "it is not part of a cluster yet; bootstrap a new cluster or add it to an existing one"
        if not state.may_be_needed:
            return "it is not a voter in the current configuration"
        if state.ballot.newborn is not None:
            return "it started with an empty disk and has not caught up yet"
        return None

    def _accept_campaign(self, event: CampaignRequested) -> bool:
        node, why_not = self._node, self._why_not_stand()
        if why_not is None:
            node.log.info("starting an election on request")
            node.notifier.resolve(event.future)
            return True
        text = f"{node.id} cannot start an election: {why_not}"
        node.notifier.fail([event.future], lambda: NotVoterError(text))
        return False

    def _bootstrap(self, event: BootstrapRequested) -> None:
        """Bootstrap a cluster with the given configuration while the server is running."""
        node, state = self._node, self._node.state
        try:
            check_configuration(event.configuration)
            check_newcomers(
                node.transport.check_address, event.configuration, Configuration((Server(node.id, ""),))
            )
        except ConfigError as error:
            node.notifier.fail([event.future], lambda error=error: error)  # type: ignore[misc]
            return
        if not event.configuration.is_voter(node.id):
            text = f"{node.id} is not a voter in the given configuration; bootstrap on one of its voters"
            node.notifier.fail([event.future], lambda: NotVoterError(text))
            return
        if has_promised(state.ballot) or state.log.last.index:
            refuse_bootstrap(
                node,
                event,
                f"cannot bootstrap {node.id}: it already has state. Start it without bootstrapping, or use "
                "an empty directory",
            )
            return
        try:
            begin_cluster(node, event.configuration)
        except NodeFailedError as failure:
            node.notifier.fail([event.future], lambda failure=failure: failure)  # type: ignore[misc]
            raise
        node.notifier.resolve(event.future)


def begin_cluster(node: NodeContext, configuration: Configuration) -> None:
    """Persist the bootstrap entry, which is identical on every server, and put its configuration into effect."""
    state = node.state
    before = state.configurations
    state.adopt_term(1)
    entry = Log(1, 1, LogType.CONFIGURATION, encode_configuration(configuration))
    state.log.replace_suffix([entry])
    state.take_configurations([entry])
    node.configurations_changed(before)


class AskingAgain:
    """A follower's requests to the leader to lower its catch-up target after its disk was wiped.

    The target is the end of the longest log reported during discovery. That log may have been a former
    leader's, with an uncommitted tail that has since been truncated. The follower could then not vote until
    as many entries had been written again, which never happens in an idle cluster. ``bounded_by_leader``
    computes the new target from the leader's response.

    Main thread only, except for the short-lived threads that send the requests.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._ask_at = -inf

    def look(self) -> None:
        """Query the leader if only the target index remains to be reached, at most once per election timeout."""
        node, now = self._node, self._node.runtime.now()
        if now < self._ask_at or (leader := self._leader_to_ask()) is None:
            return
        self._ask_at = now + node.config.election_timeout
        node.spawn(f"ask-{leader.id}", partial(self._ask, leader))
        listed = node.state.configuration.find(leader.id)
        # The leader has moved, or it advertises the wrong address. Try both.
        if listed is not None and listed.address != leader.address:
            node.spawn(f"ask-{leader.id}", partial(self._ask, listed))

    def heard(self, event: StandingHeard) -> None:
        """Lower the catch-up target to at most the end of the leader's log.

        Raises:
            StorageError: If the new target could not be persisted. The server must stop.
        """
        node, ballot, leader = self._node, self._node.state.ballot, self._leader_to_ask()
        if ballot.newborn is None or leader is None or leader.id != event.peer:
            return
        newborn = bounded_by_leader(ballot.newborn, committed_position(node), event.standing)
        node.state.save_ballot(replace(ballot, newborn=newborn))
        grow_up(node)

    def _leader_to_ask(self) -> Server | None:
        state = self._node.state
        leader = state.leader
        if leader is None or not waits_for_an_index(state.ballot, committed_position(self._node)):
            return None
        return Server(*leader)

    def _ask(self, leader: Server) -> None:
        """Request the leader's log position. Blocks, so it runs on a separate thread."""
        node = self._node
        try:
            answer = ask_peer(
                node.transport, leader, StandingRequest(node.header), node.config.election_timeout
            )
        except RaftError as error:
            node.log.debug("failed to get the log position of leader=%s: %s; retrying", leader.id, error)
            return
        if isinstance(answer, StandingResponse) and answer.header.id == leader.id:
            node.inbox.put(StandingHeard(leader.id, Standing(answer.term, answer.last_log)))
