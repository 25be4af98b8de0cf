"""Mutants of linearizable reads that use the read index.

These changes are left out because another layer makes them harmless:

- A leader that waits only for the responses to its latest round: the next check records the oldest again.
"""

from __future__ import annotations

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "read-without-a-round",
        "core/leader/read_index.py",
        "        confirmed = quorum_contact(self._contacts())\n",
        "        confirmed = inf\n",
        "dissertation §6.4, step 3: a leader may have been deposed without knowing",
    ),
    Mutant(
        "read-confirmed-by-an-earlier-answer",
        "core/leader/read_index.py",
        "        confirmed = quorum_contact(self._contacts())\n",
        "        confirmed = quorum_contact(self._contacts()) + self._node.config.leader_lease_timeout\n",
        "dissertation §6.4, step 3: the round begins after the question",
    ),
    Mutant(
        "read-before-an-entry-of-the-own-term",
        "core/leader/read_index.py",
        "        if may_read:\n",
        "        if may_read is not None:\n",
        "dissertation §6.4, step 1: a new leader's commit index may be behind",
    ),
    Mutant(
        "new-leader-reads-and-changes-at-once",
        "core/leader/leader.py",
        "self._node.state.commit_index >= self._inflight.first_of_term and",
        "self._node.state.commit_index >= 0 and",
        "dissertation §6.4, step 1, and the erratum to §4.1: not before an entry of its own term is committed",
    ),
    Mutant(
        "read-that-does-not-wait-for-the-state-machine",
        "core/apply/fsm_runner.py",
        "            if read.target > self.applied_index:\n                still_waiting.append(read)\n",
        "            if read.target > self.applied_index + 1_000_000:\n"
        "                still_waiting.append(read)\n",
        "dissertation §6.4, step 4: wait until the state machine has got that far",
    ),
    Mutant(
        "read-answered-with-a-backup-right-behind-it",
        "core/apply/fsm_runner.py",
        "        if self.has_staged_restore or self._fsm_log.snapshot.index > self.applied_index:\n",
        "        if self._fsm_log.snapshot.index > self.applied_index:\n",
        "docs/how-to/read-consistently.md: a read does not complete while a backup is being restored",
    ),
    Mutant(
        "read-answered-with-a-snapshot-right-behind-it",
        "core/apply/fsm_runner.py",
        "        if self.has_staged_restore or self._fsm_log.snapshot.index > self.applied_index:\n",
        "        if self.has_staged_restore:\n",
        "docs/how-to/read-consistently.md: a leader's snapshot may be a backup that is never committed",
    ),
    Mutant(
        "read-at-the-own-commit-index",
        "core/read_index.py",
        '            return ReadTimeoutError("no leader is known")\n',
        '            return ReadTimeoutError("no leader is known")\n'
        "        if node.state.role is not RaftState.LEADER:\n            return node.state.commit_index\n",
        "dissertation §6.4: a follower asks the leader",
    ),
    Mutant(
        "late-reads-join-the-question-under-way",
        "core/read_index.py",
        "                self._waiting.append(event)\n                self._next_deadline",
        "                (self._in_round or self._waiting).append(event)\n"
        "                self._next_deadline",
        "3: one question for all that wait, also for those who came after it was asked",
    ),
    Mutant(
        "one-proof-for-all-questions",
        "core/leader/read_index.py",
        "        done = [read for read in self._pending if read.at < confirmed]\n"
        "        self._pending = [read for read in self._pending if read.at >= confirmed]\n",
        "        done = self._pending if self._pending[0].at < confirmed else []\n"
        "        self._pending = [] if done else self._pending\n",
        "3: the first question is proved, and the others are taken along",
    ),
    Mutant(
        "every-question-puts-the-answer-off",
        "core/leader/read_index.py",
        "        self._pending += [_PendingRead(now, commit, callback) for callback in callbacks]\n",
        "        self._pending = [read._replace(at=now) for read in self._pending]\n"
        "        self._pending += [_PendingRead(now, commit, callback) for callback in callbacks]\n",
        "3: with a slow link and many readers nobody ever gets an answer",
    ),
    Mutant(
        "questions-forgotten-when-a-leader-steps-down",
        "core/leader/read_index.py",
        "        callbacks = [*self._deferred, *(read.callback for read in self._pending)]\n",
        "        callbacks = [*self._deferred]\n",
        "5: one of two lists is forgotten at the end",
    ),
    Mutant(
        "answer-of-an-earlier-round-taken",
        "core/read_index.py",
        "            if outcome is not None and outcome.round is this_round:\n",
        "            if outcome is not None:\n",
        "3: after one round ran out of time reads get the answer to an earlier question, and are stale",
    ),
    Mutant(
        "round-cut-to-the-least-patient-reader",
        "core/read_index.py",
        "        latest_deadline = max(read.deadline for read in self._in_round)\n",
        "        latest_deadline = min(read.deadline for read in self._in_round)\n",
        "3: while impatient readers keep coming over a slow link, the patient ones get no answer either",
    ),
    Mutant(
        "later-read-index-replaces-those-that-wait",
        "core/apply/fsm_runner.py",
        "                    self._reads.append(event)\n",
        "                    self._reads = [event]  # rounds come one after the other\n",
        "3: reads that wait for a lagging state machine are dropped when the next round is confirmed",
    ),
    Mutant(
        "reads-that-came-during-a-failed-round-lost",
        "core/read_index.py",
        "            self._waiting = reads + self._waiting\n",
        "            self._waiting = reads\n",
        "5: a read that comes while a round fails is never answered, not even at its deadline",
    ),
    Mutant(
        "reads-finished-with-the-oldest-that-waits",
        "core/apply/fsm_runner.py",
        "            if read.target > self.applied_index:\n",
        "            if self._reads[0].target > self.applied_index:  # they come in the order of "
        "their indexes\n",
        "3: where reads of several rounds wait at a follower that lags, the later ones miss "
        "acknowledged writes",
    ),
    Mutant(
        "questions-that-wait-together-share-the-first-index",
        "core/leader/read_index.py",
        "        now, commit = self._node.runtime.now(), self._node.state.commit_index\n",
        "        now = self._node.runtime.now()\n"
        "        commit = self._pending[-1].commit if self._pending else self._node.state.commit_index\n",
        "3: a read that reaches the leader while another question waits gets that one's index and "
        "misses later writes",
    ),
    Mutant(
        "deadlines-of-reads-between-rounds-forgotten",
        "core/read_index.py",
        "        pending = [*self._waiting, *self._in_round, *self._confirmed]\n",
        "        pending = [*self._in_round, *self._confirmed]\n",
        "5: once one read has timed out at a server without a leader, the others wait beyond their timeouts",
    ),
]
