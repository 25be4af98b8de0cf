"""Bugs in which a rule that fails calls at once also tells a call in flight that nothing was changed."""

from .suite import Suite

_FORWARDER = "core/forwarding/forwarder.py"


def _also_fails_sent(name, file, line, make_error):
    """Return a bug that fails the calls in flight after ``line``, which fails the waiting calls."""
    indent = line.removesuffix(line.lstrip())
    return name, file, f"{line}\n", f"{line}\n{indent}self._fail(list(self._sent()), {make_error})\n"


SERVER = Suite(
    "a committed command never gets NotAppliedError from a server",
    ("tests/sim/safety/test_early_failures.py",),
    (
        (
            "removal-denies-sent-commands",
            _FORWARDER,
            "            self._drop_waiting(lambda _: True, partial(NotAppliedError, removal))\n",
            "            self._drop_waiting(lambda _: True, partial(NotAppliedError, removal))\n"
            "        if known is None and (removal := self._node.problems.removal()):\n"
            "            self._fail(list(self._sent()), partial(NotAppliedError, removal))\n",
        ),
        _also_fails_sent(
            "leader-without-forwarding-denies-sent-commands",
            _FORWARDER,
            "            self._drop_waiting(lambda _: True, partial(self._unsupported_error, leader, error))",
            "partial(self._unsupported_error, leader, error)",
        ),
        _also_fails_sent(
            "overload-denies-sent-commands",
            "core/forwarding/commands.py",
            "            self._drop_waiting(lambda c: c.number < last and c.number not in chosen, overloaded)",
            "overloaded",
        ),
        _also_fails_sent(
            "size-limit-denies-sent-commands",
            "core/forwarding/commands.py",
            "                self._drop_waiting(lambda command: command.size - _SIZES_BYTES > limit, too_large)",
            "too_large",
        ),
        (
            "timeout-denies-sent-commands",
            _FORWARDER,
            "self._fail(late, timeout_error)",
            "self._fail(late, partial(NotAppliedError, text))",
        ),
        (
            "stop-denies-sent-commands",
            _FORWARDER,
            "partial(self._stopped_error, True)",
            "partial(self._stopped_error, False)",
        ),
        (
            "gateway-stop-denies-sent-commands",
            "server/gateway/forwarding.py",
            "        if was_sent:\n            return timeout_error()\n",
            "",
        ),
        (
            "stop-denies-committed-commands",
            "core/apply/fsm_runner.py",
            "RaftShutdownError(outcome_unknown=True, failure=failure)",
            "RaftShutdownError(failure=failure)",
        ),
        (
            "wrong-state-denies-committed-commands",
            "core/apply/record/refusal.py",
            "ResultUnavailableError(text)",
            "WrongStateError(text)",
        ),
        (
            "step-down-denies-appended-commands",
            "core/leader/leader.py",
            "node.notifier.fail(futures, lost)",
            "node.notifier.fail(futures, self._not_leader_error)",
        ),
    ),
)

CLIENT = Suite(
    "an applied command never gets NotAppliedError from a client",
    ("tests/sim/safety/test_early_client_failures.py",),
    (
        (
            "client-timeout-denies-an-earlier-attempt",
            "client/outbox.py",
            "command.may_be_applied or command.is_in_flight)",
            "command.is_in_flight)",
        ),
        (
            "client-rejection-denies-an-earlier-attempt",
            "client/outbox.py",
            "_outcome_unknown(command, str(error)) if command.may_be_applied else error",
            "error",
        ),
        (
            "client-forgets-an-earlier-attempt",
            "client/outbox.py",
            "command.may_be_applied |= command",
            "command.may_be_applied = command",
        ),
        (
            "outage-denies-an-unanswered-command",
            "client/breaker.py",
            "error if type(error) is OutcomeUnknownError else _unavailable(error)",
            "_unavailable(error)",
        ),
    ),
)

SUITES = (SERVER, CLIENT)
