"""Mutants that draw the wrong conclusion from several attempts of one request.

The names start with "attempts-". Only the service workload executes this code.
"""

from ..mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "attempts-latest-failure-decides",
        "client/outbox.py",
        "command.may_be_applied |= command",
        "command.may_be_applied = command",
        "an attempt that was not delivered says nothing about an earlier one",
        workload="service",
    ),
    Mutant(
        "attempts-timeout-forgets-earlier-attempt",
        "client/outbox.py",
        "(command, command.may_be_applied or command.is_in_flight)",
        "(command, command.is_in_flight)",
        "a command that times out between attempts may have been applied by an earlier one",
        workload="service",
    ),
    Mutant(
        "attempts-rejection-forgets-earlier-attempt",
        "client/outbox.py",
        "_outcome_unknown(command, str(error)) if command.may_be_applied else error",
        "error",
        "a final rejection of a retry does not undo the first attempt",
        workload="service",
    ),
    Mutant(
        "attempts-resent-in-next-session",
        "client/outbox.py",
        "            sent = [*self._numbered]\n",
        "            sent = [command for command in self._numbered if not command.is_in_flight]\n"
        "            for command in reversed(self._numbered):\n"
        "                if command.is_in_flight:\n"
        "                    command.is_in_flight = command.may_be_applied = False\n"
        "                    self._unsent.appendleft(command)\n"
        "                    self._bytes += len(command.data)\n",
        "an attempt that finds the session expired may follow one that was applied",
        workload="service",
    ),
    Mutant(
        "attempts-gateway-timeout-not-applied",
        "client/session.py",
        "is_not_applied=not isinstance(error, OutcomeUnknownError))",
        "is_not_applied=is_retryable(response))",
        "a retryable error can leave the outcome unknown",
        workload="service",
    ),
    Mutant(
        "attempts-proxy-error-not-applied",
        "client/http/retry.py",
        "status in _RETRYABLE_STATUSES and is_from_server(response):",
        "status in _RETRYABLE_STATUSES:",
        "a proxy may respond with 503 after it has passed the request on",
        also=(
            Edit(
                "client/http/retry.py",
                "case _ if session and response.lacks_receipt:",
                "case _ if session and response.lacks_receipt and not is_retryable(response):",
            ),
        ),
        workload="service",
    ),
    Mutant(
        "attempts-forwarder-retries-lost-response",
        "server/gateway/forwarding.py",
        "        if isinstance(error, NotDeliveredError):\n",
        "        if isinstance(error, TransportError):\n",
        "the leader may have applied a batch whose response was lost",
        workload="service",
    ),
    Mutant(
        "attempts-forwarder-keeps-first-verdict",
        "core/forwarding/forwarder.py",
        "        self._fail(late, timeout_error)\n",
        "        self._fail(late, partial(NotAppliedError, text) if self._not_before > 0 else timeout_error)\n",
        "an attempt that follows a rejection may be applied",
        workload="service",
    ),
    Mutant(
        "attempts-forwarder-retries-unknown-outcome",
        "server/gateway/forwarding.py",
        "if outcome.kind == NOT_LEADER or",
        "if outcome.kind in (NOT_LEADER, UNKNOWN) or",
        "a later rejection would hide that the first attempt may have been applied",
        workload="service",
    ),
    Mutant(
        "attempts-deposed-leader-forwards-again",
        "server/gateway/gateway.py",
        "if (outcome.kind == NOT_LEADER and now()",
        "if (outcome.kind != 0 and not self._is_leader() and now()",
        "the next leader may commit the entries of a leader that has stepped down",
        workload="service",
    ),
]
