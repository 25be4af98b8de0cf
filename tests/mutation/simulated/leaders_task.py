"""Mutants in how the commands of the leader's task meet a restore or a migration."""

from .mutant import Mutant

MUTANTS = (
    Mutant(
        name="task-token-survives-a-restore",
        file="core/leader/leader.py",
        before="        ended = self._leadership.tenure.ended\n"
        "        self._leadership.tenure = Tenure(meta.index + 1, RaftFuture(node.runtime))\n"
        "        node.notifier.resolve_now(ended)\n",
        after="",
        source="a decision from the discarded state must not pass the fence",
    ),
    Mutant(
        name="task-outlives-a-restore",
        file="core/leader/leader.py",
        before="        node.notifier.resolve_now(ended)\n",
        after="",
        source="a task with the old token could never write again",
    ),
    Mutant(
        name="task-restores-again-and-again",
        file="raft.py",
        before="if is_canceled_with_tenure(self._node.context):",
        after="if False:",
        source="a restore cancels the task before it can note its success",
    ),
    Mutant(
        name="task-mark-outlasts-the-call",
        file="_raft/leaderships.py",
        before="return mark.clear",
        after="return lambda: None",
        source="a restore does not cancel the tasks that a finished call has left behind",
    ),
    Mutant(
        name="task-voids-the-trial",
        file="store/_duties/direct_calls.py",
        before="return self._migrations.running is not None or is_disabled_call(",
        after="return is_disabled_call(",
        source="any entry after the barrier voids the trial of a migration",
        workload="releases",
    ),
    Mutant(
        name="task-of-a-follower-voids-the-trial",
        file="core/leader/forwarded.py",
        before="if node.migration is not None and not node.migration.done():",
        after="if False:",
        source="forwarded commands bypass the leader's queue of direct calls",
        workload="releases",
    ),
    Mutant(
        name="task-migrates-without-a-trial",
        file="store/_duties/requirements.py",
        before="if needs_trial:",
        after="if False:",
        source="a migrate that raises stops every member once it is in the log",
        workload="releases",
    ),
    Mutant(
        name="task-fails-during-a-long-trial",
        file="store/_duties/direct_calls.py",
        before="call.deadline == inf and is_disabled_call(self._sessions, call.data)",
        after="call.deadline == inf",
        source="a command without a timeout only waits for a migration",
        workload="releases",
    ),
    Mutant(
        name="task-fails-while-a-member-is-behind",
        file="store/_duties/requirements.py",
        before="if error is None or type(error) is NotAppliedError:",
        after="if error is None:",
        source="a postponed migration must not fail the compatible calls that wait with another call",
        workload="releases",
    ),
)
