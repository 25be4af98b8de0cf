"""Mutants of ``apply(forward=True)``."""

from .suite import Suite

FORWARDING = Suite(
    "a forwarded command is applied at most once and in order, and gets its own outcome",
    ("tests/sim/safety/test_repeated_requests.py", "tests/sim/scenarios/test_forwarded_commands.py"),
    (
        (
            "forwarding-retries-are-not-sorted",
            "core/forwarding/forwarder.py",
            "if not is_in_order:",
            "if False:",
        ),
        (
            "forwarding-expired-command-is-sent-again",
            "core/forwarding/forwarder.py",
            "pending.deadline = -inf",
            "pass",
        ),
        (
            "forwarding-new-term-overtakes-old",
            "core/forwarding/commands.py",
            "if self._in_flight and next(iter(self._in_flight)).term != term:",
            "if False:",
        ),
        (
            "forwarding-former-leader-is-believed",
            "core/forwarding/commands.py",
            "if is_leader or not is_query:",
            "if True:",
        ),
        (
            "forwarding-undelivered-query-is-a-rejection",
            "core/forwarding/commands.py",
            "NotDeliveredError) and not is_query:",
            "NotDeliveredError):",
        ),
        (
            "forwarding-entry-of-another-term-is-claimed",
            "core/apply/forwarded.py",
            "if logs[index - first].term == term:",
            "if True:",
        ),
        (
            "forwarding-early-outcome-replaces-a-future",
            "core/apply/forwarded.py",
            "futures[offset] is None and log.type is COMMAND",
            "log.type is COMMAND",
        ),
        (
            "forwarding-overtaken-command-is-retried",
            "core/apply/forwarded.py",
            "if index > restored.index:",
            "if True:",
        ),
        (
            "forwarding-any-snapshot-proves-the-commit",
            "core/apply/forwarded.py",
            "elif restored.term == placement.term:",
            "elif True:",
        ),
        (
            "forwarding-unanswered-request-ignores-snapshots",
            "core/apply/forwarded.py",
            "restored.index > placement.after and",
            "False and",
        ),
        (
            "forwarding-unanswered-request-is-retried-in-its-term",
            "core/apply/forwarded.py",
            "applied.term <= placement.term and",
            "applied.term < placement.term and",
        ),
        (
            "forwarding-leader-ignores-the-term",
            "core/leader/forwarded.py",
            "request.term != self._term or ",
            "",
        ),
        (
            "forwarding-leader-accepts-an-old-request",
            "core/leader/forwarded.py",
            " or request.number < number",
            "",
        ),
        (
            "forwarding-waiting-request-survives-its-query",
            "core/leader/forwarded.py",
            "self._waiting.pop(request.sender, None)",
            "None",
        ),
        (
            "forwarding-waiting-request-survives-the-term",
            "core/leader/leader.py",
            "        self._appender.forwarded.reject_all()\n",
            "",
        ),
        (
            "forwarding-fsm-does-not-wake-the-leader",
            "core/node.py",
            " or self.context.forwarded_requests",
            "",
        ),
        (
            "forwarding-commit-is-not-requested",
            "core/rpc_handlers.py",
            "node.fsm.forwarded.placements or ",
            "",
        ),
    ),
)

OVERLOAD = Suite(
    "under overload, forwarded commands use the capacity, and the excess is not applied",
    ("tests/sim/scenarios/test_overload.py",),
    (
        (
            "overload-deadlines-are-ignored",
            "core/forwarding/backlog.py",
            "remaining >= self.seconds_needed(ahead, behind, waited)",
            "True",
        ),
        (
            "overload-member-has-no-share",
            "core/forwarding/backlog.py",
            "return max(share - sum(sent), 0)",
            "return 0",
        ),
        ("overload-outlier-is-kept", "core/apply/pace.py", "if is_rare else", "if False else"),
        ("overload-all-are-outliers", "core/apply/pace.py", "if is_rare else", "if True else"),
    ),
)

SUITES = (FORWARDING, OVERLOAD)
