"""Mutants that each make a member serve a wrong state, or refuse a right one."""

from .suite import Suite

VERDICTS = Suite(
    "a verdict applies to the state that was compared, and lasts until evidence against it arrives",
    ("tests/sim/safety/test_verdicts.py",),
    (
        (
            "verdict-outlasts-a-snapshot",
            "core/apply/record/refusal.py",
            " and verdict.at >= self._replaced_at",
            "",
        ),
        (
            "snapshot-ends-later-verdicts",
            "core/apply/record/refusal.py",
            "self._replaced_at = index",
            "self._replaced_at = 1 << 64",
        ),
        (
            "late-acquittal-counts",
            "core/divergence/verification.py",
            "if result.index <= self._result_index:",
            "if False:",
        ),
        (
            "doubted-members-outvote",
            "core/divergence/verification.py",
            "id in group and id not in in_doubt",
            "id in group",
        ),
        (
            "restart-ends-a-verdict-on-snapshots",
            "core/divergence/judgment.py",
            " and _has_right_outcomes(node, verdict),",
            ",",
        ),
        (
            "read-precedes-the-verdict",
            "core/apply/record/replay.py",
            "return self.has_other_state and not (self.is_judged",
            "return False and not (self.is_judged",
        ),
        ("earlier-hash-convicts", "core/apply/record/replay.py", " and self._found[0] <= at:", ":"),
    ),
)

TIES = Suite(
    "if no majority agrees, one state is served",
    ("tests/sim/safety/test_ties.py",),
    (
        (
            "refusing-member-is-chosen",
            "core/divergence/judgment.py",
            ' and not response["is_refusing"]',
            "",
        ),
        (
            "nonvoter-is-chosen",
            "core/divergence/judgment.py",
            "if configuration.is_voter(id) and not",
            "if not",
        ),
        (
            "doubted-state-is-chosen",
            "core/divergence/judgment.py",
            "return not is_suspect, sum",
            "return True, sum",
        ),
        (
            "chosen-member-keeps-its-lost-tie",
            "core/divergence/judgment.py",
            "CLEARED if verdict is not None and verdict.is_tie else",
            "CLEARED if False else",
        ),
        (
            "loser-completes-no-majority",
            "core/divergence/verification.py",
            " and not refusal.has_lost_tie)",
            ")",
        ),
        (
            "outvoted-results-keep-the-chosen-member-from-leading",
            "core/leader/availability.py",
            "needs_majority and _do_most_refuse(node)",
            "False",
        ),
    ),
)

SUITES = (VERDICTS, TIES)
