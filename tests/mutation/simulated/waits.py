"""Mutants of leaderships and of reads that wait for a state."""

from .mutant import Mutant

MUTANTS = (
    Mutant(
        "leadership-on-stale-state",
        "_raft/leaderships.py",
        "fsm.applied.index >= tenure.token and current.alive",
        "current.alive",
        "§8: a new leader's state machine may lack acknowledged writes",
    ),
    Mutant(
        "leadership-not-woken-by-apply",
        "_raft/leaderships.py",
        "tenure.token, self._waiters.notify)",
        "tenure.token, lambda: None)",
        "the election wakes the iterator before the term's first entry is applied",
    ),
    Mutant(
        "leadership-never-lost",
        "core/leader/leader.py",
        "        node.notifier.resolve_now(self._leadership.tenure.ended)\n",
        "",
        "a task on a deposed leader must end",
    ),
    Mutant(
        "waiting-read-sees-uncommitted-restore",
        "core/apply/waiting/waiting_reads.py",
        "if index == restored_at > self._confirmed:",
        "if False:",
        "a user restore may never be committed",
    ),
    Mutant(
        "deferred-reads-without-timer",
        "core/apply/waiting/waiting_reads.py",
        "            return self._due_at\n",
        "            return None\n",
        "no further event may arrive after the last command",
    ),
)
