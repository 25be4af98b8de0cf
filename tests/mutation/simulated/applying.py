"""Mutants of applying committed entries to the state machine."""

from __future__ import annotations

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "leaders-state-machine-gets-another-instant",
        "core/leader/append.py",
        "            logs.append(Log(index, term, kind, data, extensions, now, encoded))\n",
        "            logs.append(Log(index, term, kind, data, extensions, now + len(logs), encoded))\n",
        "§5.4.3: the same entry for every state machine, with all that it has",
    ),
    Mutant(
        "applied-before-the-snapshot-is-restored",
        "core/apply/fsm_runner.py",
        "                self._fsm.restore(source)\n",
        "                self._set_position(meta)\n                self._fsm.restore(source)\n",
        "dissertation §6.4, step 4: who reads at the applied index finds that state",
    ),
    Mutant(
        "entry-applied-twice",
        "core/apply/fsm_runner.py",
        "            self._apply(logs, None)\n",
        "            self._apply(logs, None)\n            self._apply(logs[-1:], None)\n",
        "§5.3: each entry is applied once",
        also=(
            Edit(
                "core/apply/fsm_runner.py",
                "        if logs[0].index <= self.applied_index:  # an earlier committed_up_to() already "
                "covered these\n",
                "        if logs[0].index < self.applied_index:\n",
            ),
            Edit(
                "core/apply/fsm_runner.py",
                "        if logs and logs[0].index != self.applied_index + 1:\n",
                "        if logs and logs[0].index > self.applied_index + 1:\n",
            ),
        ),
    ),
    Mutant(
        "entries-of-earlier-terms-not-applied",
        "core/apply/fsm_runner.py",
        "            self.apply_up_to(first - 1)\n",
        "            self.applied_index = first - 1\n",
        "§5.4.3: state machines apply the entries in order, without a gap",
        also=(
            Edit(
                "core/leader/inflight.py",
                "            node.fsm.committed_up_to(min(commit, self.first_of_term - 1))\n",
                "            pass\n",
            ),
        ),
    ),
    Mutant(
        "restart-applies-from-the-end-of-the-log",
        "core/apply/fsm_runner.py",
        "        self.applied_index = 0\n",
        "        self.applied_index = log.last.index\n",
        "Figure 2: lastApplied is volatile, and so is a state machine without a snapshot",
    ),
    Mutant(
        "applied-index-published-before-applying",
        "core/apply/fsm_runner.py",
        "            error = result = None\n            if log.type is COMMAND:\n",
        "            error = result = None\n            self.applied_index = log.index\n"
        "            if log.type is COMMAND:\n",
        "hashicorp/raft: AppliedIndex is what was handed to the FSM, not what it has applied",
        threads=True,
    ),
    Mutant(
        "fatal-fsm-error-taken-as-an-answer",
        "core/apply/fsm_runner.py",
        "        if fatal:\n            self._fail(error, log, future)",
        "        if fatal and log is None:\n            self._fail(error, log, future)",
        "docs/design/state-machines: what depends on the server stops it",
    ),
    Mutant(
        "look-up-marked-as-taken-after-reading",
        "core/apply/fsm_runner.py",
        "                    event.taken = True\n                    self.apply_up_to(event.target)\n",
        "                    self.apply_up_to(event.target)\n                    event.taken = True\n",
        "fsm_runner.py: main writes the target and then looks at taken; the FSM thread the other way round",
        threads=True,
    ),
    Mutant(
        "only-one-piece-of-the-log-applied",
        "core/apply/fsm_runner.py",
        "        while self.applied_index < last and not self.stopping:\n            try:",
        "        if self.applied_index < last and not self.stopping:\n            try:",
        "1: one read was always enough in the tests",
    ),
    Mutant(
        "backlog-in-the-store-applied-up-to-the-commit-before",
        "core/rpc_handlers.py",
        "        node.fsm.committed_up_to(commit)\n",
        "        node.fsm.committed_up_to(before)\n",
        "6: a restarted follower learns the last commit and does not apply it until a command comes",
    ),
    Mutant(
        "commits-found-at-a-start-not-given-to-the-fsm",
        "core/node.py",
        "            context.fsm.committed_up_to(committed)\n",
        "",
        "6: a server whose stored commit index is the leader's comes back with an old state and keeps it",
    ),
    Mutant(
        "backlog-that-a-snapshot-replaced-taken-for-damage",
        "core/apply/fsm_runner.py",
        "if self._waits_for_snapshot(self.applied_index + 2):",
        "if self._waits_for_snapshot(self.applied_index + 1):",
        "1: a follower that reads its backlog piece by piece stops as damaged when a snapshot takes "
        "the log's place",
    ),
    Mutant(
        "look-up-reaches-past-commands-that-have-futures",
        "core/apply/fsm_runner.py",
        "        self._apply_request = None\n        self._inbox.put(Committed(logs, futures))",
        "        self._inbox.put(Committed(logs, futures))",
        "5: commands of a leader with a slow state machine are told that the server has stopped, and "
        "it runs on",
    ),
]
