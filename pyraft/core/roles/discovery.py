"""Arrival: a server with an empty disk finds out whether its cluster exists already.

The disk may be new, or it may have been wiped.  Until enough of the others have said
what they hold, this server makes no promise at all: it neither votes nor takes entries.
What follows from the answers is decided in rules/membership.py.

Main thread only; one short-lived thread asks each of the others.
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
"""Election timeouts after which a server that asked with another list counts as gone."""
_MEND_LISTS = (
    "None of them begins before they agree: give all the same bootstrap=, and restart those that had another"
)


class Arrival:
    """Asks the listed servers, then begins as a member of a new cluster or as a newborn."""

    def __init__(self, node: NodeContext, configuration: Configuration) -> None:
        self._node = node
        self._configuration = configuration
        self._asked: set[tuple[str, str]] = set()  # (id, address)
        self._heard: dict[str, Standing] = {}
        # Who asked with another list, how it differs, until when.
        self._askers: dict[str, tuple[str, float]] = {}
        self._errors: dict[str, str] = {}  # why those that were not heard did not answer, by the latest try
        self._over: list[Signal] = []

    def run(self) -> Next:
        """Serve events until it is known how to begin."""
        node = self._node
        node.enter(RaftState.FOLLOWER)
        members = ", ".join(server.id for server in self._configuration.voters)
        node.problems.note(
            "arrival",
            f"its disk was empty, so it begins only after it has heard all of {members}: they know whether the cluster "
            f"exists already",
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
                    pass  # somebody who asked with another list may have gone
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
                    self._begin()  # it is being added
                    return Next(RoleName.FOLLOWER, carry=event)
                case IncomingRpc():
                    event.respond(
                        TransportError(f"{node.id} has an empty disk and is asking the others what they hold")
                    )
                case ProposalsWaiting():
                    refuse_proposals(node)
                case BootstrapRequested():
                    refuse_bootstrap(node, event, f"{node.id} is about to bootstrap by itself")
                case LeaderRequest() | LeaderQuestion():
                    refuse_request(node, event)
                case CampaignRequested():
                    text = f"{node.id} does not stand for election: it does not know yet what it may have promised"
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
        # The ballot first: a crash in between leaves an empty log, and arrival starts over.
        state.save_ballot(ballot)
        if is_new:
            begin_cluster(node, in_order(self._configuration))
        else:
            target = ballot.newborn.target if ballot.newborn else 0
            # A new cluster of which this server hears a moment late has little more than its first entry.
            node.log.log(
                logging.WARNING if target > _YOUNG else logging.INFO,
                "the disk is empty but the cluster exists: this server takes entries and neither votes nor "
                "stands until it has caught up target=%d",
                target,
            )

    # -- what speaks against a beginning, though all were heard --

    def _is_left_out(self) -> bool:
        return is_outsider(self._node.id, self._heard.values())

    def _is_hindered(self, missing: list[str]) -> bool:
        """Whether this server must not begin yet; notes what must be mended."""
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
        """Another server with an empty disk asks: it may have a list without this one, and is then not asked itself."""
        sender = request.header.id
        text = difference(self._configuration, sender, request.first_members)
        self._askers.pop(sender, None)
        if text is not None:
            patience = _ASKS_AGAIN_WITHIN * self._node.config.election_timeout
            self._askers[sender] = (text, self._node.runtime.now() + patience)

    # -- asking --

    def _ask(self, server: Server) -> None:
        """Ask ``server`` until it answers, and what it says may stay so; on a thread of its own."""
        node = self._node
        over = node.runtime.signal()
        self._over.append(over)

        def ask() -> None:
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
                    failures += 1  # somebody has to mend that
                except RaftError as error:
                    node.problems.missed(server, error)
                    self._errors[server.id] = str(error)  # read by main; one assignment
                    failures += 1
                if over.wait(back_off(failures, node.config.election_timeout)):
                    return

        node.spawn(f"ask-{server.id}", ask)

    def _standing_of(self, server: Server) -> Standing:
        """Ask ``server`` once.  On a thread of its own.

        Raises:
            TransportError: no answer, or somebody else's.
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
            node.log.warning("peer=%s cannot say what it holds (not a pyraft server?)", server.id)
        if not isinstance(answer, StandingResponse | RequestPreVoteResponse | RequestVoteResponse):
            raise TransportError(f"{server.id} at {server.address} answered something else")
        if not answer.header.id:
            raise TransportError(
                f"a nameless server answers at {server.address}, where {server.id} should be"
            )
        if isinstance(answer, StandingResponse):
            return Standing(answer.term, answer.last_log, answer.configuration, answer.first_members)
        return Standing(answer.term, None)

    def _ask_go_server(self, server: Server, patience: float) -> Response:
        """Ask what Go servers know, and some other program that has the port does not.

        It changes nothing: a pre-vote in term 0 is always refused.  Older ones know votes only.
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
        """Who must still be heard; asks those of whom this server has not known before."""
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
            return  # what else is in the way stands among the problems
        self._node.log.info(
            "waiting to hear from %d more of %s: the disk is empty, and only they know whether the cluster "
            "exists already (%s)",
            len(silent),
            ", ".join(silent),
            "; ".join(self._errors[id] for id in silent if id in self._errors) or "no answer yet",
        )
