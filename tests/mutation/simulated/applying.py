"""Mutants of applying committed entries to the state machine."""

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "leader-applies-different-timestamp",
        "core/leader/append.py",
        "            logs.append(Log(index, term, kind, data, extensions, now, encoded))\n",
        "            logs.append(Log(index, term, kind, data, extensions, now + len(logs), encoded))\n",
        "§5.4.3: every state machine receives the same entry, including its timestamp",
    ),
    Mutant(
        "applied-index-published-before-restore",
        "core/apply/fsm_snapshots.py",
        '                self._user_code.call("FSM.restore", self._fsm.restore, source)\n',
        "                self._applied.move_to(event.meta)\n                self._fsm.restore(source)\n",
        "dissertation §6.4, step 4: a read at the applied index must see the state at that index",
    ),
    Mutant(
        "entry-applied-twice",
        "core/apply/fsm_runner.py",
        "            self._apply(logs, None)\n",
        "            self._apply(logs, None)\n"
        "            self.applied.index = logs[-1].index - 1\n"
        "            self._apply(logs[-1:], None)\n",
        "§5.3: each entry is applied exactly once",
    ),
    Mutant(
        "earlier-term-entries-not-applied",
        "core/apply/fsm_runner.py",
        "            self.apply_up_to(first - 1)\n",
        "            self.applied.index = first - 1\n",
        "§5.4.3: state machines apply entries in order, without gaps",
        also=(
            Edit(
                "core/leader/inflight.py",
                "            node.fsm.committed_up_to(min(commit, self.first_of_term - 1))\n",
                "            pass\n",
            ),
        ),
    ),
    Mutant(
        "restart-skips-log-replay",
        "core/apply/fsm_runner.py",
        "        self.replay = ReplayCheck(",
        "        if restored is None:\n"
        "            self.applied.index = self.applied.restored_index = log.last.index\n"
        "            self.applied.outcomes = type(self.applied.outcomes)(scheme, log.last.index)\n"
        "        self.replay = ReplayCheck(",
        "Figure 2: lastApplied is volatile, so a restarted server must replay its log",
    ),
    Mutant(
        "applied-index-published-before-apply",
        "core/apply/fsm_runner.py",
        "            error = result = None\n            if log.type is COMMAND:\n",
        "            error = result = None\n            self.applied.index = log.index\n"
        "            if log.type is COMMAND:\n",
        "the applied index counts entries that the FSM has applied, not those queued for it as in "
        "hashicorp/raft",
        threads=True,
    ),
    Mutant(
        "fatal-fsm-error-returned-as-result",
        "core/apply/entry_steps.py",
        "or self._fsm.is_fatal(error) else None",
        "else None",
        "docs/design/divergence.md: a nondeterministic FSM error stops the server",
    ),
    Mutant(
        "apply-request-marked-taken-too-late",
        "core/apply/fsm_runner.py",
        "                    event.taken = True\n                    self.apply_up_to(event.target)\n",
        "                    self.apply_up_to(event.target)\n                    event.taken = True\n",
        "the FSM thread must set the taken flag before it reads the target, or it misses a raised target",
        threads=True,
    ),
    Mutant(
        "only-first-log-chunk-applied",
        "core/apply/fsm_runner.py",
        "        while self.applied.index < last and not self.status.stopping:\n            try:",
        "        if self.applied.index < last and not self.status.stopping:\n            try:",
        "a backlog that needs several reads of the log is applied only in part",
    ),
    Mutant(
        "follower-applies-to-previous-commit",
        "core/rpc_handlers.py",
        "        node.fsm.committed_up_to(commit)\n",
        "        node.fsm.committed_up_to(before)\n",
        "a restarted follower learns the commit index but does not apply up to it until the next command",
    ),
    Mutant(
        "stored-commits-not-applied-at-startup",
        "core/node.py",
        "            context.fsm.committed_up_to(committed)\n",
        "",
        "a restarted server whose stored commit index is already current keeps a stale state",
    ),
    Mutant(
        "replaced-backlog-treated-as-corrupt",
        "core/apply/fsm_runner.py",
        "if self._waits_for_snapshot(self.applied.index + 2):",
        "if self._waits_for_snapshot(self.applied.index + 1):",
        "a follower reports corruption when a snapshot replaces the backlog that it is applying",
    ),
    Mutant(
        "apply-request-skips-pending-futures",
        "core/apply/fsm_runner.py",
        "        self._apply_request = None\n        self._inbox.put(Committed(logs, futures))",
        "        self._inbox.put(Committed(logs, futures))",
        "with a slow FSM, commands fail with a shutdown error although the leader is still running",
    ),
]
