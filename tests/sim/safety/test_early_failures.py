"""A rule that fails calls at once starts to hold while another call is in flight. That call may still commit.

Its caller must then never hear that nothing was changed, because a retry would apply the command twice. Each case
also makes a second call, whose failure shows that the rule does hold.
"""

from dataclasses import replace

import pytest

from pyraft import (
    CommandTooLargeError,
    EnqueueTimeoutError,
    LeadershipTransferInProgressError,
    NotAppliedError,
    NotLeaderError,
    RaftShutdownError,
    Sessions,
    UnsupportedProtocolError,
    WrongStateError,
)
from pyraft.messages import AskRequest, TimeoutNowRequest
from pyraft.raft import RaftInternals
from pyraft.server import Gateway
from tests.support.restore_scripts import Holds
from tests.support.write_scripts import MOMENT, Journal, WriteScript, appends

FIRST, SECOND = b"the first command", b"the second command"
PATIENCE = 100.0  # virtual seconds


def carries_first(request):
    return isinstance(request, AskRequest) and FIRST in request.data


def replicates_first(request):
    return appends(request) and any(entry.data == FIRST for entry in request.entries)


def claims_no_effect(error):
    return isinstance(error, NotAppliedError) or (
        isinstance(error, RaftShutdownError) and not error.outcome_unknown
    )


class Case(WriteScript):
    """Three voters, of which n1 leads, and a caller on one of them."""

    def __init__(self, caller, **settings):
        self.interface, _, role = caller.partition(" on the ")
        has_sessions = self.interface in ("gateway", "session") or self.interface.endswith("in sessions")
        fsm = (lambda: Sessions(Journal())) if has_sessions else Journal
        super().__init__(3, 1.0, True, fsm, shutdown_on_remove=False, **settings)
        self.n1, self.n2, self.n3 = self.servers.values()
        self.server = self.n1 if role == "leader" else self.n2
        self.holds, self.gateways, self.number = Holds(self), {}, 0
        if self.interface in ("gateway", "session"):
            for server in self.servers.values():
                self.open_gateway(server)
            self.session = self.gateways[self.server].open_session(3600).result(PATIENCE).id
        self.call(b"warm-up").result(PATIENCE)  # A forwarder first probes its leader.
        self.run(MOMENT)

    def open_gateway(self, server):
        self.gateways[server] = Gateway(server.raft, server.fsm, runtime=server.raft._runtime)

    def call(self, command, timeout=PATIENCE):
        if self.interface == "gateway":
            return self.gateways[self.server].apply(command, timeout)
        if self.interface == "session":
            self.number += 1
            return self.gateways[self.server].do(self.session, self.number, 1, [command], timeout)
        return self.server.raft.apply(command, timeout, forward=self.interface.startswith("forward"))

    def start_first(self, stage, timeout):
        """Make the first call, and hold it in ``stage``."""
        if stage == "on its way":
            self.intercept("hold request", carries_first, times=1)
        elif stage == "appended":
            self.intercept("hold request", replicates_first)
        else:
            self.holds.threads(f"{self.server.id}-fsm")
        if stage == "unanswered":
            self.intercept("hold response", carries_first, times=1)
        first = self.call(FIRST, timeout)
        self.run(MOMENT)
        assert not first.done()
        return first

    def expect_refusal(self, kind, text="", command=SECOND, timeout=PATIENCE, within=MOMENT):
        error = self.call(command, timeout).exception(within)
        assert isinstance(error, kind) and text in str(error), repr(error)

    def committed(self, command):
        return sum(log.data == command for log in self.checker.committed[1:])

    def let_everything_through(self):
        self.isolate()
        self.network.call_filter = None
        self.holds.release()
        self.release_all()
        self.leader().raft.apply(b"last", PATIENCE, forward=True).exception(PATIENCE)
        self.run(3 * MOMENT)  # A command that is wrongly sent again needs time to show.


# The rules. Each makes its rule hold on the caller's server, and shows that with a second call.


def removed(case):
    if case.server is case.n1:
        case.n1.raft.remove_server("n1")
    else:
        case.n1.raft.remove_server(case.server.id).result(5)
    case.until(lambda: RaftInternals(case.server.raft).removal())
    case.expect_refusal(NotAppliedError, "was removed")


def deposed(case):
    case.isolate(case.n1)
    case.until(lambda: case.n1.raft.leader_id is None)
    case.expect_refusal(NotLeaderError)


def transferring(case):
    case.intercept("hold request", lambda request: isinstance(request, TimeoutNowRequest))
    case.n1.raft.leadership_transfer("n3")
    case.run(MOMENT)
    case.expect_refusal(LeadershipTransferInProgressError)


def wrong_state(case):
    RaftInternals(case.server.raft).refusal.set_replay("a result has changed")
    case.run(MOMENT)
    case.expect_refusal(WrongStateError)


def stopping(case):
    if gateway := case.gateways.get(case.server):
        case.scheduler.spawn("close", gateway.close, case.server.group).join()
    case.checker.stopping(case.server)
    case.server.raft.shutdown()
    case.run(MOMENT)
    case.expect_refusal(NotAppliedError if gateway else RaftShutdownError, "shut")


def queue_full(case):
    futures = [
        case.call(b"filler %d" % number, 1.0 if case.interface != "apply" else 0) for number in range(8)
    ]
    case.run(MOMENT)
    assert any(future.done() and isinstance(future.exception(), EnqueueTimeoutError) for future in futures)


def no_leader_in_time(case):
    case.isolate(case.server)
    case.until(lambda: case.server.raft.leader_id is None)
    case.expect_refusal(NotAppliedError, "no leader accepted", timeout=0.5, within=1.0)


def no_leader_for_long(case):
    case.isolate(case.server)
    case.until(lambda: case.server.raft.leader_id is None)
    case.expect_refusal(NotAppliedError, "no leader accepted", timeout=None, within=40.0)


def overloaded(case):
    pace = case.server.raft._node.context.fsm.pace
    pace.entry_seconds, pace.entries = 0.2, 100
    hopeless = case.call(SECOND, 0.4)
    case.call(b"patient")
    assert "the timeout cannot be met" in str(hopeless.exception(5.0))


def gateway_overloaded(case):
    case.n1.raft._node.context.fsm.pace.entry_seconds = 100.0
    case.expect_refusal(NotAppliedError, "overloaded", timeout=2.0, within=2.0)


def session_full(case):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pyraft.server.gateway.sessions.MAX_BATCH_COMMANDS", 1)
        case.expect_refusal(NotAppliedError, "in flight")


def leader_without_forwarding(case):
    def reject(request, send):
        if isinstance(request, AskRequest):
            raise UnsupportedProtocolError("the peer does not support this RPC")
        return send()

    case.network.call_filter = reject
    case.n1.raft.leadership_transfer("n3").result(5)
    case.run(MOMENT)
    case.expect_refusal((NotAppliedError, UnsupportedProtocolError), "forward", within=5.0)


def too_large_for_the_leader(case):
    node = case.n1.raft._node.context
    node.config = replace(node.config, max_command_bytes=100)
    case.expect_refusal(CommandTooLargeError, command=SECOND * 10, within=5.0)


APPLY = ["apply on the leader", "apply in sessions on the leader"]
FORWARD_HERE = ["forward on the leader", "forward in sessions on the leader"]
FORWARD = ["forward on the follower", "forward in sessions on the follower"]
GATEWAY_HERE = ["gateway on the leader", "session on the leader"]
GATEWAY = ["gateway on the follower", "session on the follower"]
ANYONE = [*APPLY, *FORWARD_HERE, *FORWARD, *GATEWAY_HERE, *GATEWAY]

STAGES = ["on its way", "unanswered", "appended", "committed"]
"""Where the first call waits: before the leader, for its response, for a quorum, or for the state machine."""
BESIDE_COMMITS = ["on its way", "unanswered", "committed"]
"""The stages in which other entries can commit."""
ANSWERED = ["appended", "committed"]
"""The stages in which a second request can reach the leader."""

RULES = {
    removed: (ANYONE, BESIDE_COMMITS),
    deposed: (APPLY, STAGES),
    transferring: (APPLY, STAGES),
    wrong_state: (ANYONE, STAGES),
    stopping: (ANYONE, STAGES),
    queue_full: ([*APPLY, *FORWARD_HERE, *FORWARD], STAGES),
    no_leader_in_time: ([*FORWARD_HERE, *FORWARD, *GATEWAY_HERE, *GATEWAY], STAGES),
    no_leader_for_long: (FORWARD[:1], STAGES),
    overloaded: ([*FORWARD_HERE, *FORWARD], ["committed"]),
    gateway_overloaded: (GATEWAY_HERE, ["committed"]),
    session_full: (["session on the leader", "session on the follower"], ANSWERED),
    leader_without_forwarding: ([*FORWARD, *GATEWAY], BESIDE_COMMITS),
    too_large_for_the_leader: (FORWARD, ANSWERED),
}


def is_reachable(caller, stage):
    if caller.endswith("leader"):
        return stage in ANSWERED
    return not (caller in GATEWAY and stage == "committed")  # The leader's state machine answers a gateway.


@pytest.mark.parametrize(
    ("rule", "caller", "stage"),
    [
        (rule, caller, stage)
        for rule, (callers, stages) in RULES.items()
        for caller in callers
        for stage in stages
        if is_reachable(caller, stage)
    ],
)
def test_a_call_in_flight_is_not_reported_as_unapplied(rule, caller, stage):
    limits = {"max_proposals": 2, "max_uncommitted_entries": 2} if rule is queue_full else {}
    with Case(caller, **limits) as (case, *_):
        first = case.start_first(
            stage, {no_leader_in_time: 1.0, no_leader_for_long: None}.get(rule, PATIENCE)
        )
        rule(case)
        case.let_everything_through()

        error = first.exception(2 * PATIENCE)
        assert case.committed(FIRST) <= (0 if claims_no_effect(error) else 1), repr(error)
        assert case.committed(FIRST) or stage in ("on its way", "appended")
        assert not case.committed(SECOND)
