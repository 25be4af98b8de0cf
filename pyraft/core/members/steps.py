"""The leader's side of ``Raft.change_members``: plan from the current state, and take the first step.

The caller (reconfiguration.py) sends the future voters, the ``target``, until no step remains. A step adds, moves,
promotes or removes one server, or transfers leadership. A "catch_up" step changes nothing, and only waits for a server.
The leader keeps nothing between two requests, so any later leader can continue. Each request runs on a thread of its
own, and every wait is bounded.

A member is *available* if it accepts the leader's entries. An available future voter is *unfit* if its state machine
is behind or wrong (leader/availability.py). A step that relies on an unfit server waits, unless that server has
*diverged*, which fails the request. If the leader is not in the target, it hands over to one of the *successors*.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import astuple
from typing import Any

from ..._util.addresses import display_name
from ...configuration import Configuration, MembershipStep, Server
from ...errors import (
    EMPTY_START,
    ConfigError,
    EnqueueTimeoutError,
    ForeignLogError,
    LeadershipLostError,
    NotAppliedError,
    NotLeaderError,
    OutcomeUnknownError,
    QuorumLossError,
    RaftError,
    RaftShutdownError,
    UnsupportedProtocolError,
)
from ...futures import IndexFuture
from ...transport.base import OtherClusterError, check_newcomers
from ..channels.channel import Message
from ..context import NodeContext
from ..identity.foreign_logs import describe_foreign
from ..leader.availability import available_members, why_unfit
from ..leader.peers import check_new_address
from ..rpc_handlers import committed_position
from ..rules.membership_plan import as_change, plan_change, spare_voters
from ..state.events import MembershipRequested, TransferRequested
from ..state.leadership import Leadership, PeerReplication
from .channel import MembersChannel

STEP_TIMEOUTS = 10
"""The time within which a step must be appended to the log, in multiples of election_timeout."""

ERRORS: dict[str, type[RaftError]] = {
    "foreign": ForeignLogError,
    "invalid": ConfigError,
    "quorum": QuorumLossError,
    "unknown": OutcomeUnknownError,
    "other": EnqueueTimeoutError,
}
"""The errors that a response can carry, by their name on the wire. The first one that matches is used."""


class StepRunner:
    """The handler of "step" requests."""

    def __init__(self, node: NodeContext, channel: MembersChannel) -> None:
        self._node = node
        self._channel = channel

    def handle(self, request: Message) -> Message:
        """Take the next step toward the request's ``target``, or only plan if ``dry_run`` is set.

        The response has one of these keys: ``steps`` (what was done or planned), ``error``, or ``leader`` if this
        server does not lead. With ``steps`` come the ``remaining`` steps, and perhaps what they are ``waiting`` for.
        """
        try:
            return self._advance(request)
        except NotLeaderError, RaftShutdownError:
            return {"leader": self._node.state.leader}
        except RaftError as error:
            name = next((name for name, kind in ERRORS.items() if isinstance(error, kind)), "other")
            return {"error": name, "text": str(error)}

    def _advance(self, request: Message) -> Message:
        node, target = self._node, request["target"]
        deadline = node.runtime.now() + request["seconds"]
        leadership, configurations = node.leadership, node.state.configurations
        if leadership is None:
            raise NotLeaderError(node.id, None, None)
        current = configurations.latest
        check_newcomers(node.transport.check_address, Configuration.of_voters(target), current)
        successors, unreachable = self._greet(target, current)
        available = self._await_available(leadership, current)
        unfit = {id: why for id in target if id in available and (why := why_unfit(node, id))}
        successors.sort(key=lambda id: id in unfit)  # Fit servers first.
        successors = [id for id in successors if id not in unfit or not unfit[id].has_diverged]
        plan = plan_change(current, target, node.id, available, successors, request["min_tolerance"])
        # A change must follow the commit of the previous change, and of an entry of this term (``is_readable``).
        if node.state.commit_index < configurations.latest_index or not leadership.is_readable:
            raise NotAppliedError("an earlier membership change or election has not been committed yet")
        # The caller repeats ``min_tolerance`` in its next request, so all plans keep the first plan's limit.
        response: Message = {"min_tolerance": plan.min_tolerance, "remaining": []}
        diverged = [id for id in unfit if unfit[id].has_diverged]
        down = [id for id in target if id not in available and current.is_voter(id)]
        for step in plan.steps:
            # Waiting cures no divergence, so reject the whole plan if any step relies on a diverged server.
            if blocker := _find_blocker(step, target, diverged, down, available):
                raise NotAppliedError(unfit[blocker].reason)
        if request["dry_run"]:
            response["obstacles"] = self._rehearse(plan.steps, leadership, current, unreachable)
        if request["dry_run"] or not plan.steps:
            return {**response, "steps": [astuple(step) for step in plan.steps]}
        if unreachable:
            raise NotAppliedError(
                f"{'; '.join(unreachable.values())}. Check that each new server is running and that its "
                "address is correct"
            )
        done: list[MembershipStep] = []
        for step in plan.steps:
            # Pass over the catch-ups that are complete, and take the first real step unless it has to wait.
            if blocker := _find_blocker(step, target, list(unfit), down, available):
                response["waiting"] = unfit[blocker].reason
                break
            if step.action != "catch_up":
                self._take(step, configurations.latest_index, deadline)
                done.append(step)
                break
            if step.id not in available:
                response["waiting"] = self._describe_lag(leadership, step.id)
                break
            done.append(step)
        response["remaining"] = [str(step) for step in plan.steps[len(done) :]]
        return {**response, "steps": [astuple(step) for step in done]}

    def _greet(self, target: Mapping[str, str], current: Configuration) -> tuple[list[str], dict[str, str]]:
        """Send "hello" to the servers at new addresses and, if this leader is to be removed, to all future voters.

        Returns:
            The possible next leaders by falling priority, and an error by ID for each new address that is silent.

        Raises:
            ForeignLogError: If a server at a new address has the log of another cluster.
        """
        node, timeout = self._node, self._node.config.election_timeout
        known = {server.id: server.address for server in current.servers}
        hello = {
            "kind": "hello",
            "lineage": node.state.log.checksum.encode_prefix(committed_position(node)).hex(),
        }
        calls = {
            id: self._channel.send(Server(id, address), hello, timeout)
            for id, address in target.items()
            if known.get(id) != address or node.id not in target
        }
        self._channel.wait_until(lambda: all(call.done() for call in calls.values()), timeout)
        priorities: dict[str, int] = {}
        unreachable = {}
        for id, call in calls.items():
            try:
                response = self._channel.response(call)
            except UnsupportedProtocolError:
                pass  # It lacks this channel, so as the leader it could not take the step that removes this server.
            except RaftError as error:
                priorities[id] = -1  # A server that has not responded is the last choice.
                if known.get(id) != target[id]:
                    if isinstance(error, OtherClusterError):
                        raise ForeignLogError(
                            f"{error}. A new member needs an empty data directory. {EMPTY_START}"
                        ) from None
                    unreachable[id] = (
                        f"{display_name(id)} ({display_name(target[id])}) is unreachable: {error}"
                    )
            else:
                if response.get("is_foreign") and known.get(id) != target[id]:
                    raise ForeignLogError(describe_foreign(Server(id, target[id]), node.id, target[id]))
                priorities[id] = response["priority"]
        return sorted(priorities, key=lambda id: -priorities[id]), unreachable

    def _rehearse(
        self,
        steps: Sequence[MembershipStep],
        leadership: Leadership,
        current: Configuration,
        unreachable: Mapping[str, str],
    ) -> list[str]:
        """For a dry run, check ``steps``, and return a message for each server that must be started first.

        Raises:
            ConfigError: If a step would be rejected for another reason.
        """
        obstacles = list(unreachable.values())
        for step in steps:
            member = current.find(step.id)
            if member is None or step.id in unreachable:
                continue
            if step.action == "move":
                if isinstance(rejection := check_new_address(self._node, member, step.address), ConfigError):
                    raise rejection
            elif step.action == "catch_up" and member.address == step.address:
                try:
                    self._describe_lag(leadership, step.id)  # Only its exception matters here.
                except NotAppliedError as error:
                    obstacles.append(str(error))
        return obstacles

    def _await_available(self, leadership: Leadership, current: Configuration) -> set[str]:
        """Return the members that are available now, after waiting up to an election timeout for each.

        Only a response to a request sent after this call counts, because a member may have died since its
        last one. A non-voter must also have caught up.
        """
        node = self._node
        started_at, commit_index = node.runtime.now(), node.state.commit_index

        def confirmed() -> set[str]:
            available = available_members(node)
            if available is None or not leadership.alive:
                raise NotLeaderError(node.id, None, None)
            return {node.id} | {
                id
                for id, peer in leadership.peers.items()
                if id in available
                and peer.contact > started_at
                and (current.is_voter(id) or peer.match_index >= commit_index)
            }

        def is_complete() -> bool:  # Every member has either responded, or is known to be failing.
            missing = {server.id for server in current.servers} - confirmed()
            return leadership.is_readable and all(node.problems.failure_reason(id) for id in missing)

        self._channel.wait_until(is_complete, node.config.election_timeout)
        return confirmed()

    def _describe_lag(self, leadership: Leadership, id: str) -> str:
        """Return how far a non-voter has caught up, or raise if it is making no progress."""
        node = self._node
        peer: PeerReplication | None = leadership.peers.get(id)
        if peer is not None and peer.is_foreign:
            raise ForeignLogError(peer.foreign_text)
        reason = node.problems.failure_reason(id)
        if peer is None or reason is not None:
            raise NotAppliedError(f"{display_name(id)} cannot catch up: {reason or 'no response'}")
        return (
            f"{display_name(id)} is still catching up (it has entries up to {peer.match_index} of "
            f"{node.state.log.last.index})"
        )

    def _take(self, step: MembershipStep, index: int, deadline: float) -> None:
        """Take ``step`` unless the configuration at ``index`` has been replaced, and wait for the outcome."""
        node = self._node
        now, seconds = node.runtime.now(), STEP_TIMEOUTS * node.config.election_timeout
        if now >= deadline:
            raise NotAppliedError(f"no time was left to {step}")
        node.log.info("changing the members: %s", step)
        future: IndexFuture[Any] = IndexFuture(node.runtime)
        change = as_change(step, index)
        if change is None:  # a "transfer" step
            node.inbox.put(TransferRequested(future, step.id, None))
        else:
            node.inbox.put(MembershipRequested(future, change, min(deadline, now + seconds)))
        try:
            # Do not poll: a leader that removes itself shuts down before the future resolves.
            error = future.exception(min(deadline - now, seconds) + 2 * node.config.election_timeout)
        except TimeoutError:
            raise OutcomeUnknownError(f"the leader did not {step} in time") from None
        if isinstance(error, LeadershipLostError) or getattr(error, "outcome_unknown", False):
            raise OutcomeUnknownError(f"{node.id} lost leadership while it tried to {step}")
        if isinstance(error, ConfigError) and node.state.configurations.latest_index != index:
            raise NotAppliedError("another membership change came first")
        if error is not None:
            raise error


def _find_blocker(
    step: MembershipStep,
    target: Collection[str],
    unfit: Sequence[str],
    down: Collection[str],
    available: Collection[str],
) -> str | None:
    """Return one of the ``unfit`` future voters if ``step`` concerns it, or would leave no quorum without it."""
    if step.action in ("catch_up", "transfer") and step.id in unfit:
        return step.id
    if step.action in ("transfer", "remove") and step.id in available and unfit:
        fit = [id for id in target if id not in unfit and id not in down]
        return unfit[0] if spare_voters(target, fit) < 0 else None  # Below 0, the fit ones are no quorum.
    return None
