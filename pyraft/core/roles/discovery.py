"""Discovery: a server with an empty disk determines whether its cluster already exists.

The disk may be new, or it may have been wiped, in which case the server has forgotten its votes and the
entries it acknowledged. It therefore neither votes nor accepts entries until enough peers have reported their
state. The rules in ``core/rules`` decide how it starts, based on those reports.

Main thread only, except for one short-lived thread per peer that sends the requests.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from ...configuration import Configuration, Server
from ...errors import NotVoterError, RaftError, TransportError, UnsupportedProtocolError
from ...messages import (
    AppendEntriesRequest,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteResponse,
    Response,
    StandingRequest,
    StandingResponse,
)
from ...runtime.threads import Signal
from ...transport.base import IncomingRpc, ask_peer
from ..context import NodeContext
from ..rpc_handlers import UNEXPECTED_TEXT, on_standing
from ..rules.bootstrap import (
    Standing,
    ballot_on_arrival,
    cluster_exists,
    difference,
    disagreement,
    in_order,
    is_outsider,
    text_for_outsider,
    voters_to_hear,
)
from ..rules.timing import back_off
from ..state.events import (
    BootstrapRequested,
    CampaignRequested,
    LeaderQuestion,
    LeaderRequest,
    NodeFailed,
    ProposalsWaiting,
    StandingHeard,
    StopRequested,
)
from ..state.node_state import RaftState
from .base import (
    Next,
    RoleName,
    ask_without_pre_vote,
    raise_failure,
    refuse_bootstrap,
    refuse_proposals,
    refuse_request,
)
from .follower import begin_cluster

_SAY_SO_EVERY = 5.0  # seconds
_YOUNG = 2  # entries
_ASKS_AGAIN_WITHIN = 4
"""Election timeouts after its last request until a server with a different member list is considered gone."""
_MEND_LISTS = (
    "The cluster cannot bootstrap until the lists match: start all servers with the same bootstrap=, and "
    "restart those that had a different list"
)


class Arrival:
    """The startup role that queries the listed servers, then bootstraps or starts to catch up."""

    def __init__(self, node: NodeContext, configuration: Configuration) -> None:
        self._node = node
        self._configuration = configuration
        self._asked: set[tuple[str, str]] = set()  # (id, address)
        self._heard: dict[str, Standing] = {}
        # Servers that sent a different member list: ID -> (description of the difference, expiry time).
        self._askers: dict[str, tuple[str, float]] = {}
        self._errors: dict[str, str] = {}  # the latest error for each peer that has not responded
        self._over: list[Signal] = []

    def run(self) -> Next:
        """Handle events until discovery is complete, and return the transition."""
        node = self._node
        node.enter(RaftState.FOLLOWER)
        members = ", ".join(server.id for server in self._configuration.voters)
        node.problems.note(
            "arrival",
            f"started with an empty disk; waiting for responses from all of {members} to determine whether "
            "the cluster already exists",
        )
        try:
            return self._wait_for_answers()
        finally:
            node.problems.note("arrival", None)
            node.problems.note("members", None)
            for signal in self._over:
                signal.set()

    def _wait_for_answers(self) -> Next:
        node = self._node
        say_so_at = node.runtime.now() + 1.0
        while self._is_hindered(self._missing()):
            event = node.take(min([say_so_at, *(until for _, until in self._askers.values())]))
            match event:
                case None if node.runtime.now() < say_so_at:
                    pass  # a server with a different member list may have expired
                case None:
                    say_so_at = node.runtime.now() + _SAY_SO_EVERY
                    self._say_who_is_missing()
                case StandingHeard():
                    node.problems.reached(event.peer)
                    self._heard[event.peer] = event.standing
                case IncomingRpc(request=StandingRequest() as request):
                    self._compare_with(request)
                    event.respond(replace(on_standing(node), first_members=self._configuration))
                case IncomingRpc(request=AppendEntriesRequest()) if (
                    self._is_left_out() and not self._missing()
                ):
                    self._begin()  # a leader is adding this server
                    return Next(RoleName.FOLLOWER, carry=event)
                case IncomingRpc():
                    event.respond(
                        TransportError(
                            f"{node.id} has an empty disk and is still discovering the state of its peers"
                        )
                    )
                case ProposalsWaiting():
                    refuse_proposals(node)
                case BootstrapRequested():
                    refuse_bootstrap(
                        node, event, f"cannot bootstrap {node.id}: automatic bootstrap is already in progress"
                    )
                case LeaderRequest() | LeaderQuestion():
                    refuse_request(node, event)
                case CampaignRequested():
                    text = (
                        f"{node.id} cannot start an election: it has an empty disk and is still "
                        "discovering the state of its peers"
                    )
                    node.notifier.fail_one(event.future, NotVoterError(text))
                case NodeFailed():
                    raise_failure(event)
                case StopRequested():
                    return Next(RoleName.STOP)
        self._begin()
        return Next(RoleName.FOLLOWER)

    def _begin(self) -> None:
        node, state = self._node, self._node.state
        ballot, is_new = ballot_on_arrival(state.ballot, node.id, self._heard)
        # Save the hard state first. A crash between the two writes then leaves an empty log, and discovery
        # runs again.
        state.save_ballot(ballot)
        if is_new:
            begin_cluster(node, in_order(self._configuration))
        else:
            target = ballot.newborn.target if ballot.newborn else 0
            # A server that is only slightly late for a new cluster finds little more than the first entry.
            # That is normal and does not warrant a warning.
            node.log.log(
                logging.WARNING if target > _YOUNG else logging.INFO,
                "the disk is empty but the cluster already exists: this server accepts entries but will "
                "not vote or campaign until it has caught up target=%d",
                target,
            )

    # -- conditions that block startup even after all peers have responded --

    def _is_left_out(self) -> bool:
        return is_outsider(self._node.id, self._heard.values())

    def _is_hindered(self, missing: list[str]) -> bool:
        """Return whether this server must keep waiting, and record any problem that an operator must fix."""
        why = [] if missing and self._is_left_out() else self._hindrances()
        self._node.problems.note("members", "; ".join(why) or None)
        return bool(missing or why)

    def _hindrances(self) -> list[str]:
        node, ours = self._node, self._configuration
        if self._is_left_out():
            address = node.header.addr
            return [text_for_outsider(node.id, address, ours, self._heard)]
        if cluster_exists(self._heard.values()):
            return []
        now = node.runtime.now()
        self._askers = {peer: (text, until) for peer, (text, until) in self._askers.items() if until > now}
        differences = {peer: text for peer, (text, _) in self._askers.items()}
        for peer, standing in self._heard.items():
            differences[peer] = disagreement(ours, peer, standing) or differences.get(peer, "")
        return [f"{text}. {_MEND_LISTS}" for _, text in sorted(differences.items()) if text]

    def _compare_with(self, request: StandingRequest) -> None:
        """Compare the member list of another server that is in discovery with this server's list.

        The two lists need not name each other's server, so this request may be the only sign of a mismatch.
        """
        sender = request.header.id
        text = difference(self._configuration, sender, request.first_members)
        self._askers.pop(sender, None)
        if text is not None:
            patience = _ASKS_AGAIN_WITHIN * self._node.config.election_timeout
            self._askers[sender] = (text, self._node.runtime.now() + patience)

    # -- querying peers --

    def _ask(self, server: Server) -> None:
        """Query ``server`` on a separate thread until it reports a state that does not block startup."""
        node = self._node
        over = node.runtime.signal()
        self._over.append(over)

        def run() -> None:
            failures = 0
            while True:
                try:
                    standing = self._standing_of(server)
                    node.inbox.put(StandingHeard(server.id, standing))
                    if not (
                        is_outsider(node.id, [standing])
                        or disagreement(self._configuration, server.id, standing)
                    ):
                        return
                    failures += 1  # keep polling until an operator fixes the mismatch
                except RaftError as error:
                    node.problems.missed(server, error)
                    # A single assignment, so the main thread can read it without a lock.
                    self._errors[server.id] = str(error)
                    failures += 1
                if over.wait(back_off(failures, node.config.election_timeout)):
                    return

        node.spawn(f"ask-{server.id}", run)

    def _standing_of(self, server: Server) -> Standing:
        """Query ``server`` once and return its state. Blocks, so it must not run on the main thread.

        Raises:
            TransportError: If there is no response, or a different server responds.
        """
        node = self._node
        patience = node.config.election_timeout
        answer: Response
        try:
            answer = ask_peer(
                node.transport, server, StandingRequest(node.header, self._configuration), patience
            )
        except UnsupportedProtocolError:
            answer = self._ask_go_server(server, patience)
            node.log.warning(
                "peer=%s cannot report its log position; it may not be a pyraft server", server.id
            )
        if not isinstance(answer, StandingResponse | RequestPreVoteResponse | RequestVoteResponse):
            raise TransportError(f"{server.id} at {server.address} sent an unexpected response")
        if not answer.header.id:
            raise TransportError(
                f"the server at {server.address} did not report an ID (expected {server.id})"
            )
        if isinstance(answer, StandingResponse):
            return Standing(answer.term, answer.last_log, answer.configuration, answer.first_members)
        return Standing(answer.term, None)

    def _ask_go_server(self, server: Server, patience: float) -> Response:
        """Send a request that hashicorp/raft understands but an unrelated process on the port does not.

        The request is a pre-vote for term 0, which is always rejected and has no effect. Older versions of
        hashicorp/raft do not support pre-vote and are sent a vote request instead.
        """
        node = self._node
        question = RequestPreVoteRequest(node.header, 0, 0, 0)
        try:
            return ask_peer(node.transport, server, question, patience)
        except RaftError as error:
            if isinstance(error, UnsupportedProtocolError) or UNEXPECTED_TEXT in str(error):
                return ask_without_pre_vote(node, server)
            raise

    def _missing(self) -> list[str]:
        """Return the IDs of the voters that have not responded yet, and start querying newly discovered ones."""
        where = voters_to_hear(self._node.id, self._configuration, self._heard.values())
        for id in sorted(where):
            for address in sorted(where[id]):
                if (id, address) not in self._asked:
                    self._asked.add((id, address))
                    self._ask(Server(id, address))
        return sorted(where.keys() - self._heard.keys())

    def _say_who_is_missing(self) -> None:
        silent = self._missing()
        if not silent:
            return  # any other blocker has been recorded as a problem
        self._node.log.info(
            "waiting for responses from %d more server(s), %s: the disk is empty, so they must report "
            "whether the cluster already exists (%s)",
            len(silent),
            ", ".join(silent),
            "; ".join(self._errors[id] for id in silent if id in self._errors) or "no response yet",
        )
