"""The follower: obeys a leader, and stands for election when it hears from none.

Main thread only.

A server whose disk was wiped asks its leader how far it really has to get.

The longest log that it heard of may have been a former leader's, whose end was never committed and is gone by now.
Until as many entries are written again it would not vote, and in an idle cluster that is for ever.
What follows from the answer is decided in rules/membership.py.

Main thread only; a short-lived thread asks.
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
    """Serves a leader's requests, and notices when there are none."""

    def __init__(self, node: NodeContext, carry: IncomingRpc | None = None) -> None:
        self._node = node
        self._carry = carry
        self._patience = 0.0  # seconds
        self._since = 0.0  # when this stint, or the latest look at the timer, began
        self._warned = False
        self._asking_again = AskingAgain(node)

    def run(self) -> Next:
        """Serve events until it is time for another role.

        Source: Figure 2, Rules for Servers, Followers.
        """
        node = self._node
        node.enter(RaftState.FOLLOWER)
        self._since = node.runtime.now()
        self._draw_patience()
        refuse_proposals(node)  # their poke may have gone to an earlier role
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
                        self._draw_patience()  # or one that hears no votes might stand again each time before we do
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
                    pass  # meant for a leader that this server is no more
                case TransferAnswered() | ForeignLogFound():
                    pass  # as these
                case VoteReceived() | AddressLookedAt() | DoubleLookedFor():
                    pass  # meant for a role that this server has left

    def _election_at(self) -> float:
        """Drawn patience after the latest contact; a vote we granted counts as one (§5.2)."""
        heard = self._node.state.last_contact
        if heard is None and self._has_nobody_to_wait_for():
            return self._since
        return max(self._since, heard or 0.0, self._node.voted_at) + self._patience

    def _has_nobody_to_wait_for(self) -> bool:
        """Whether this server is a cluster by itself, and has seen no sign of another one since it started."""
        state = self._node.state
        return state.is_alone and state.ballot.newborn is None and not self._node.voted_at

    def _draw_patience(self) -> None:
        self._patience = randomized(self._node.config.heartbeat_timeout, self._node.rng)

    def _silent_too_long(self) -> bool:
        # A heartbeat that was answered on the transport's thread only refreshed last_contact.
        return self._node.runtime.now() >= self._election_at()

    def _may_stand(self) -> bool:
        """Forget the silent leader, and tell whether this server is one to replace it."""
        node = self._node
        leader, node.state.leader = node.state.leader, None
        why_not = self._why_not_stand()
        if why_not is None:
            heard = node.state.last_contact
            if heard is None and self._has_nobody_to_wait_for():
                node.log.info("standing for election: no other server has a vote")
                return True
            silent_s = node.runtime.now() - (heard if heard is not None else self._since)
            node.log.info(
                "standing for election silent_s=%.3f last_leader=%s", silent_s, leader and leader[0]
            )
            return True
        if not self._warned:
            node.log.info("no leader is heard from, and this server does not stand: %s", why_not)
            self._warned = True
        look_around(node)
        node.leadership_news.notify()
        self._since = node.runtime.now()
        self._draw_patience()
        return False

    def _why_not_stand(self) -> str | None:
        state = self._node.state
        if not state.configuration.servers:
            return "it knows no cluster yet; bootstrap one, or add it to one"
        if not state.may_be_needed:
            return "it is not a voter of the configuration"
        if state.ballot.newborn is not None:
            return "its disk was empty, and it has not caught up with what it may have held before"
        return None

    def _accept_campaign(self, event: CampaignRequested) -> bool:
        node, why_not = self._node, self._why_not_stand()
        if why_not is None:
            node.log.info("standing for election because somebody asked for it")
            node.notifier.resolve(event.future)
            return True
        text = f"{node.id} does not stand for election: {why_not}"
        node.notifier.fail([event.future], lambda: NotVoterError(text))
        return False

    def _bootstrap(self, event: BootstrapRequested) -> None:
        """Begin a cluster with the given configuration (a live BootstrapCluster)."""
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
            text = f"{node.id} is not a voter of the configuration: bootstrap on a server that is one"
            node.notifier.fail([event.future], lambda: NotVoterError(text))
            return
        if has_promised(state.ballot) or state.log.last.index:
            refuse_bootstrap(
                node,
                event,
                f"{node.id} has state already: start it without bootstrapping, or give it an empty directory",
            )
            return
        try:
            begin_cluster(node, event.configuration)
        except NodeFailedError as failure:
            node.notifier.fail([event.future], lambda failure=failure: failure)  # type: ignore[misc]
            raise
        node.notifier.resolve(event.future)


def begin_cluster(node: NodeContext, configuration: Configuration) -> None:
    """Make the bootstrap entry durable and put it in force.  It is the same on every server."""
    state = node.state
    before = state.configurations
    state.adopt_term(1)
    entry = Log(1, 1, LogType.CONFIGURATION, encode_configuration(configuration))
    state.log.replace_suffix([entry])
    state.take_configurations([entry])
    node.configurations_changed(before)


class AskingAgain:
    """For one stint as a follower."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._ask_at = -inf

    def look(self) -> None:
        """Ask if nothing but an index is lacking, once in an election timeout at most."""
        node, now = self._node, self._node.runtime.now()
        if now < self._ask_at or (leader := self._leader_to_ask()) is None:
            return
        self._ask_at = now + node.config.election_timeout
        node.spawn(f"ask-{leader.id}", partial(self._ask, leader))
        listed = node.state.configuration.find(leader.id)
        if listed is not None and listed.address != leader.address:  # it has moved, or does not know its own
            node.spawn(f"ask-{leader.id}", partial(self._ask, listed))

    def heard(self, event: StandingHeard) -> None:
        """Wait for no more than the leader has.

        Raises:
            StorageError: that is not durable; this server must stop.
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
        """On a thread of its own."""
        node = self._node
        try:
            answer = ask_peer(
                node.transport, leader, StandingRequest(node.header), node.config.election_timeout
            )
        except RaftError as error:
            node.log.debug("leader=%s did not say how much it has, and is asked again: %s", leader.id, error)
            return
        if isinstance(answer, StandingResponse) and answer.header.id == leader.id:
            node.inbox.put(StandingHeard(leader.id, Standing(answer.term, answer.last_log)))
