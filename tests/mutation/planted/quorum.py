"""Mutants of the two guards that keep an operator's mistake from costing the quorum or a committed write."""

from __future__ import annotations

from tests.mutation.planted.suite import Suite

QUORUM_PROTECTION = Suite(
    "the leader removes or demotes a voter only if a quorum of the remaining voters is reachable",
    ("tests/sim/scenarios/test_quorum_protection.py",),
    (
        (
            "a voter that died a moment ago counts as reachable",
            "core/leader/quorum_probe.py",
            "if contact > self._started_at]",
            "if contact > self._started_at - self._node.config.election_timeout]",
        ),
        (
            "a voter that has just restarted is not waited for",
            "core/leader/quorum_probe.py",
            "-inf if change.fail_fast else self._started_at",
            "-inf",
        ),
        (
            "a response to the quorum probe does not wake the leader",
            "core/leader/leader.py",
            "self._changes.peer_responded()",
            "pass",
        ),
        (
            "a probed change is appended during a leadership transfer",
            "core/leader/membership.py",
            "elif self._leader.can_change():",
            "elif True:",
        ),
    ),
)

JOINING_VOTE_GUARD = Suite(
    "a joining server with an empty log does not help elect a leader that lacks a committed write",
    ("tests/sim/scenarios/test_joining_vote_guard.py",),
    (
        (
            "a joining server with an empty log votes for any candidate",
            "core/rules/election.py",
            "return is_joining and last.index == 0",
            "return False",
        ),
        (
            "a joining server still rejects candidates after it has the log",
            "core/rules/election.py",
            "return is_joining and last.index == 0",
            "return is_joining",
        ),
        (
            "a joining server votes for one of several other voters",
            "core/rules/election.py",
            "== {candidate, own_id}",
            ">= {candidate, own_id}",
        ),
        (
            "a joining server rejects the only other voter",
            "core/rules/election.py",
            "== {candidate, own_id}",
            "== {candidate}",
        ),
    ),
)
