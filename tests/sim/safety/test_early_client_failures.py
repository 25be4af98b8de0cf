"""A client's rule that fails calls at once starts to hold after a command was applied, but before its response.

The caller must never hear that nothing was changed. See test_early_failures.py for the rules of a server.
"""

import pytest

from pyraft import (
    ClusterUnavailableError,
    CommandTooLargeError,
    ConfigError,
    NotAppliedError,
    OutcomeUnknownError,
)
from pyraft.client.http.transport import HttpResponse
from pyraft.errors import NotDeliveredError, TransportError
from pyraft.raft import RaftInternals
from tests.support.client_scripts import ClientScript

TIMEOUT = 8.0


class Case(ClientScript):
    """A client whose first command is applied. Its response is withheld, and the connection may break later."""

    def start_first(self, breaks, **settings):
        self.prepare()
        self.caller = self.connect((1,), follow=False, timeout=TIMEOUT, ttl=60, **settings)
        self.call(lambda: self.caller.add("warm-up").result())
        self._is_applied = self.is_ready = False
        self._breaks, self.intercept = breaks, lambda attempt: attempt.send()
        self.app.link.proxies["withhold"] = self._withhold
        first = self.call(lambda: self.caller.add("first"))
        self.run_until(lambda: self._is_applied)
        return first

    def _withhold(self, attempt):
        if self._is_applied or b"first" not in attempt.request.body:
            return self.intercept(attempt)
        attempt.send()
        self._is_applied = True
        self.scheduler.wait_until(lambda: self._breaks and self.is_ready, self.now + attempt.seconds)
        raise TransportError("no response") from (None if self._breaks else TimeoutError())

    def expect_refusal(self, kind, text=""):
        def second():
            try:
                return self.caller.add("second").exception()
            except NotAppliedError as error:
                return error

        self.is_ready = True
        error = self.call(second)
        assert isinstance(error, kind) and text in str(error), repr(error)

    def respond_with(self, status):
        self.intercept = lambda attempt: HttpResponse(status, {}, b'{"error": "refused"}')


def refuse_connection(attempt):
    raise NotDeliveredError("connection refused")


def closed(case):
    case.call(case.caller.close)
    case.expect_refusal(NotAppliedError, "closed")


def unreachable(case):
    case.intercept = refuse_connection
    case.expect_refusal(NotAppliedError, "no server accepted")


def outage(case):
    unreachable(case)
    case.expect_refusal(ClusterUnavailableError, "was not sent")


def member_refuses(case):
    RaftInternals(case.servers[case.ids[1]].raft).refusal.set_replay("a result has changed")
    case.expect_refusal(NotAppliedError, "refuses reads and commands")


def member_removed(case):
    member = case.servers[case.ids[1]]
    passing, case.intercept = case.intercept, refuse_connection
    case.leader().raft.remove_server(member.id).result(5)
    case.run_until(RaftInternals(member.raft).removal)
    case.intercept = passing
    case.expect_refusal(NotAppliedError, "was removed")


def too_many_pending(case):
    case.intercept = refuse_connection
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pyraft.client.outbox._MAX_PENDING", 1)
        case.call(lambda: case.caller.add("filler"))
        case.expect_refusal(NotAppliedError, "pending commands")


def request_too_large(case):
    case.respond_with(413)
    case.expect_refusal(CommandTooLargeError, "refused")


def token_revoked(case):
    case.respond_with(401)
    case.expect_refusal(ConfigError, "refused")


@pytest.mark.parametrize("breaks", [False, True], ids=["silence", "reset"])
@pytest.mark.parametrize(
    "rule",
    [
        closed,
        unreachable,
        outage,
        member_refuses,
        member_removed,
        too_many_pending,
        request_too_large,
        token_revoked,
    ],
)
def test_an_applied_command_is_not_reported_as_unapplied(rule, breaks):
    with Case() as case:
        first = case.start_first(breaks, fail_fast=rule is outage)
        rule(case)

        error = case.call(first.exception)
        assert error is None or isinstance(error, OutcomeUnknownError), repr(error)
        assert case.leader().fsm.fsm.get("first").value == b"1"
        assert case.leader().fsm.fsm.get("second") is None
