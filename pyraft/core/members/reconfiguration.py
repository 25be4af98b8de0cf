"""The caller's side of ``Raft.change_members``: request one step after another from whichever server leads.

The caller names the future voters (``target``). For each request, the leader makes a plan of single changes, takes at
most one of them, and reports what remains (steps.py). Each call runs on a ``members-<n>`` thread, and retries across
changes of the leader.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import count
from math import inf

from ..._util.addresses import display_name
from ...configuration import MembershipStep, Server
from ...errors import (
    ConfigError,
    EnqueueTimeoutError,
    NotAppliedError,
    NotDeliveredError,
    NotLeaderError,
    OutcomeUnknownError,
    QuorumLossError,
    RaftError,
    RaftShutdownError,
    TransportError,
    UnsupportedProtocolError,
)
from ...futures import RaftFuture
from ...runtime.executor import DaemonExecutor
from ...status import RaftState
from ..channels.channel import Message
from ..context import NodeContext
from ..rules.membership_plan import as_change
from .channel import MembersChannel
from .steps import ERRORS, STEP_TIMEOUTS, StepRunner

_MAX_CONCURRENT = 8
_GIVE_UP_TIMEOUTS = 10
"""How long a change keeps retrying without making progress, in multiples of election_timeout."""
_JOIN_SECONDS = 1.0


class _Steps(list[MembershipStep]):
    """The steps of a change. After a dry run, ``obstacles`` describes the servers that must be started first."""

    obstacles: Sequence[str] = ()


class Reconfigurations:
    """The running calls of ``Raft.change_members`` on one server. All methods are thread-safe."""

    def __init__(self, node: NodeContext, channel: MembersChannel) -> None:
        self._node = node
        self._channel = channel
        channel.handlers["step"] = StepRunner(node, channel).handle
        # The executor is unbounded, because a queued job would miss its deadline. ``start`` enforces the limit.
        self._threads = DaemonExecutor(
            node.runtime, f"pyraft-{node.id}-members", 1 << 30, spawn=node.runtime.spawn_for_program
        )
        self._lock = node.runtime.lock()
        self._running = 0

    def start(
        self, target: Mapping[str, str], timeout: float, dry_run: bool
    ) -> RaftFuture[list[MembershipStep]]:
        """Start a change and return a future for its steps. Never blocks."""
        node = self._node
        future: RaftFuture[list[MembershipStep]] = RaftFuture(node.runtime)
        change = _Reconfiguration(node, self._channel, dict(target), timeout, dry_run)
        with self._lock:
            self._running += 1
            is_busy = self._running > _MAX_CONCURRENT
        try:
            if is_busy:
                raise RuntimeError(f"{_MAX_CONCURRENT} changes are already running")
            self._threads.run_detached(partial(self._run, change, future))
        except RuntimeError as error:  # Also if the executor is shut down, or no thread could be started.
            rejection = NotAppliedError(f"{node.id} cannot change the members: {error}")
            self._finish(
                future, node.shut_down_error() if node.state.role is RaftState.SHUTDOWN else rejection
            )
        return future

    def stop(self) -> None:
        """Reject new calls. The running ones notice the shutdown and complete their futures."""
        self._threads.shutdown(wait=False)

    def join(self) -> None:
        if not self._threads.is_terminated:
            self._threads.join(_JOIN_SECONDS)

    def _run(self, change: _Reconfiguration, future: RaftFuture[list[MembershipStep]]) -> None:
        outcome: list[MembershipStep] | RaftError
        try:
            outcome = change.run()
        except RaftError as error:
            outcome = change.explain(error)
        except Exception as error:
            self._node.log.exception("the membership change crashed")
            outcome = OutcomeUnknownError(f"the membership change crashed with {error!r}. This is a bug")
        self._finish(future, outcome)

    def _finish(
        self, future: RaftFuture[list[MembershipStep]], outcome: list[MembershipStep] | RaftError
    ) -> None:
        with self._lock:
            self._running -= 1
        if isinstance(outcome, RaftError):
            self._node.notifier.fail_one(future, outcome)
        else:
            self._node.notifier.resolve(future, outcome)


class _Reconfiguration:
    """One call of ``Raft.change_members``."""

    def __init__(
        self,
        node: NodeContext,
        channel: MembersChannel,
        target: dict[str, str],
        timeout: float,
        dry_run: bool,
    ) -> None:
        self._node = node
        self._channel = channel
        self._request: Message = {"kind": "step", "target": target, "dry_run": dry_run, "min_tolerance": None}
        self._deadline = node.runtime.now() + timeout
        self._steps = _Steps()
        self._remaining: list[str] = []  # The steps that are left, according to the latest response.
        self._may_have_changed = False  # Whether any request so far may have changed the cluster.
        self._hint: Server | None = None  # The leader according to the latest response.
        self._turns = count()  # Rotates through the members while no leader is known.

    def run(self) -> list[MembershipStep]:
        """Request steps until none is left, and return them.

        Raises:
            RaftError: The last failure, if it is permanent or the time is up.
        """
        node = self._node
        give_up_at = inf
        failure: RaftError | None = None
        while True:
            try:
                response = self._request_step()
            except (NotAppliedError, OutcomeUnknownError, TransportError) as error:
                if isinstance(error, QuorumLossError) and self._request["dry_run"]:
                    raise
                # The last attempt is cut short by the deadline, so an earlier failure says more.
                if failure is None or node.runtime.now() < self._deadline:
                    failure = error
                grace_period = _GIVE_UP_TIMEOUTS * node.config.election_timeout
                give_up_at = min(give_up_at, node.runtime.now() + grace_period)
                self._channel.wait_until(lambda: False, node.config.election_timeout / 10)  # A pause.
            except UnsupportedProtocolError:
                if self._is_complete_locally():
                    return self._steps
                raise
            else:
                self._record(response)
                if not self._remaining:
                    return self._steps
                give_up_at = inf
                failure = EnqueueTimeoutError(
                    f"timed out: {response.get('waiting', 'more steps are needed')}"
                )
            if node.runtime.now() >= min(self._deadline, give_up_at):
                raise failure

    def explain(self, error: RaftError) -> RaftError:
        """Return the error for the caller, which states whether anything has changed."""
        if isinstance(error, RaftShutdownError):
            return self._node.shut_down_error(outcome_unknown=self._may_have_changed)
        # What a single step says about its own effect does not hold for the whole change.
        reason = re.sub(r"\. (Nothing was|The membership was not) changed", "", str(error))
        if self._may_have_changed:
            done = "; ".join(map(str, self._steps)) or "none"
            advice = "Repeat the request to continue"
            if len(self._remaining) == 1:  # A leader that removes itself may shut down before it responds.
                advice = (
                    f"Only the last step ({self._remaining[0]}) is unconfirmed, so check the members on one of "
                    "the new voters. Repeat the request if that step is missing"
                )
            explained: RaftError = OutcomeUnknownError(
                f"the membership change is incomplete: {reason}. Confirmed steps: {done}. {advice}"
            )
        elif isinstance(error, NotLeaderError):
            return error
        else:
            kind = NotAppliedError if isinstance(error, TransportError | OutcomeUnknownError) else type(error)
            explained = kind(f"cannot change the members: {reason}. Nothing was changed")
        explained.__cause__ = error
        return explained

    def _record(self, response: Message) -> None:
        # Pass on the first plan's limit on the failure tolerance, so that a failure meanwhile cannot lower it.
        self._request["min_tolerance"] = response["min_tolerance"]
        self._remaining = response["remaining"]
        self._steps.obstacles = response.get("obstacles", ())
        for step in [MembershipStep(*fields) for fields in response["steps"]]:
            self._may_have_changed |= step.action != "catch_up" and not self._request["dry_run"]
            if step in self._steps and as_change(step) is not None:
                raise ConfigError(f"a concurrent membership change undid the step '{step}'")
            if step not in self._steps:
                self._steps.append(step)
            if step.action == "transfer":
                self._hint = Server(step.id, step.address)

    def _request_step(self) -> Message:
        node, server = self._node, self._presumed_leader()
        request = {**self._request, "seconds": self._deadline - node.runtime.now()}
        self._hint = None
        try:
            response = self._call(server, request)
            if "error" in response:
                raise ERRORS.get(response["error"], NotAppliedError)(response["text"])
        except (OutcomeUnknownError, TransportError) as error:
            self._may_have_changed |= not request["dry_run"] and not isinstance(error, NotDeliveredError)
            raise
        if "leader" in response:
            self._hint = response["leader"] and Server(*response["leader"])
            raise NotLeaderError(node.id, *(node.state.leader or (None, None)))
        self._hint = server
        return response

    def _presumed_leader(self) -> Server:
        """Return the server to send the next request to.

        A removed server hears from no leader, so it tries its former peers in turn. It never tries a server
        that only the caller has named, which might be the leader of another cluster.
        """
        state = self._node.state
        leader, members = state.leader, state.configuration
        is_member = members.find(self._node.id) is not None
        if self._hint is not None and (leader is None or not is_member):
            return self._hint
        if leader is not None:
            return Server(*leader)
        if not members.servers:
            return Server(self._node.id, "")
        return members.servers[next(self._turns) % len(members.servers)]

    def _call(self, server: Server, request: Message) -> Message:
        node, timeout = self._node, self._node.config.election_timeout
        if server.id == node.id:
            return self._channel.handlers["step"](request)

        def is_replaced() -> bool:
            leader = node.state.leader
            return leader is not None and leader[0] != server.id

        try:
            # Send a harmless request first. If it fails, nothing has changed, which a failed step does not prove.
            self._response(self._channel.send(server, {"kind": "hello"}, timeout), timeout)
        except TransportError as error:
            raise NotDeliveredError(f"{display_name(server.id)} is unreachable: {error}") from error
        except UnsupportedProtocolError as error:
            if node.state.leader is None or is_replaced():
                raise NotLeaderError(node.id, None, None) from error
            raise UnsupportedProtocolError(
                f"the leader {display_name(server.id)} does not accept this request ({error}). Make the call "
                "on the leader if it supports it, or transfer leadership to a member that does"
            ) from error
        seconds = min(max(request["seconds"], 0.0), STEP_TIMEOUTS * timeout) + 4 * timeout
        call = self._channel.send(server, request, seconds)
        try:
            self._channel.wait_until(lambda: call.done() or is_replaced(), seconds)
            # Wait a little longer, because a leader that has just transferred its leadership still responds.
            return self._response(call, timeout)
        except RaftShutdownError:
            self._may_have_changed |= not request["dry_run"]
            raise

    def _response(self, call: RaftFuture[bytes], seconds: float) -> Message:
        self._channel.wait_until(call.done, seconds)
        return self._channel.response(call)

    def _is_complete_locally(self) -> bool:
        """Return whether this server knows that the requested voters are committed."""
        configurations = self._node.state.configurations
        voters = {voter.id: voter.address for voter in configurations.latest.voters}
        is_committed = configurations.latest_index == configurations.committed_index
        return is_committed and voters == self._request["target"]
