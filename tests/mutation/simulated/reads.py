"""Mutants of linearizable reads that use the read index.

These changes are left out because another layer makes them harmless:

- A leader that waits only for the responses to its latest round: the next check records the oldest again.
"""

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "read-without-quorum-check",
        "core/reads/rounds.py",
        "        confirmed = quorum_contact(self._contacts())\n",
        "        confirmed = inf\n",
        "dissertation §6.4, step 3: another leader may have been elected without this leader's knowledge",
    ),
    Mutant(
        "read-confirmed-by-earlier-response",
        "core/reads/rounds.py",
        "        confirmed = quorum_contact(self._contacts())\n",
        "        confirmed = quorum_contact(self._contacts()) + self._node.config.leader_lease_timeout\n",
        "dissertation §6.4, step 3: the heartbeat round must start after the read arrives",
    ),
    Mutant(
        "read-index-before-first-commit",
        "core/reads/rounds.py",
        "        if may_read:\n",
        "        if may_read is not None:\n",
        "dissertation §6.4, step 1: a new leader's commit index may be stale",
    ),
    Mutant(
        "new-leader-ready-immediately",
        "core/leader/leader.py",
        "self._node.state.commit_index >= self._inflight.first_of_term and",
        "self._node.state.commit_index >= 0 and",
        "dissertation §6.4, step 1, and the erratum to §4.1: a leader first commits an entry of its own term",
    ),
    Mutant(
        "read-does-not-wait-for-apply",
        "core/apply/waiting/pending_reads.py",
        "            if read.target > self._applied.index:\n                still_waiting.append(read)\n",
        "            if read.target > self._applied.index + 1_000_000:\n"
        "                still_waiting.append(read)\n",
        "dissertation §6.4, step 4: a read waits until the state machine has reached the read index",
    ),
    Mutant(
        "read-completes-during-staged-restore",
        "core/apply/waiting/pending_reads.py",
        "        if self._snapshots.has_staged_restore or self._fsm_log.snapshot.index > self._applied.index:\n",
        "        if self._fsm_log.snapshot.index > self._applied.index:\n",
        "docs/how-to/read-consistently.md: a read does not complete while a backup is being restored",
    ),
    Mutant(
        "read-completes-before-snapshot-restore",
        "core/apply/waiting/pending_reads.py",
        "        if self._snapshots.has_staged_restore or self._fsm_log.snapshot.index > self._applied.index:\n",
        "        if self._snapshots.has_staged_restore:\n",
        "docs/how-to/read-consistently.md: a leader's snapshot may be a backup that is never committed",
    ),
    Mutant(
        "follower-reads-at-own-commit-index",
        "core/reads/reader.py",
        '            return ReadTimeoutError("no leader is known")\n',
        '            return ReadTimeoutError("no leader is known")\n'
        "        if node.state.role is not RaftState.LEADER:\n            return node.state.commit_index\n",
        "dissertation §6.4: a follower requests the read index from the leader",
    ),
    Mutant(
        "late-read-joins-current-round",
        "core/reads/reader.py",
        "                self._waiting.append(event)\n                self._next_deadline",
        "                (self._in_round or self._waiting).append(event)\n"
        "                self._next_deadline",
        "a read must not use a read index that was requested before the read arrived",
    ),
    Mutant(
        "first-confirmation-completes-all-reads",
        "core/reads/rounds.py",
        "        done = [read for read in self._pending if read.at < confirmed]\n"
        "        self._pending = [read for read in self._pending if read.at >= confirmed]\n",
        "        done = self._pending if self._pending[0].at < confirmed else []\n"
        "        self._pending = [] if done else self._pending\n",
        "confirming leadership for the oldest read does not confirm it for later reads",
    ),
    Mutant(
        "new-read-postpones-pending-reads",
        "core/reads/rounds.py",
        "        self._pending += [_PendingRead(now, commit, callback) for callback in callbacks]\n",
        "        self._pending = [read._replace(at=now) for read in self._pending]\n"
        "        self._pending += [_PendingRead(now, commit, callback) for callback in callbacks]\n",
        "on a slow link with many readers, no read ever completes",
    ),
    Mutant(
        "pending-reads-lost-at-step-down",
        "core/reads/rounds.py",
        "        callbacks = [*self._deferred, *(read.callback for read in self._pending)]\n",
        "        callbacks = [*self._deferred]\n",
        "a leader that steps down must fail both its deferred and its pending reads",
    ),
    Mutant(
        "earlier-round-response-accepted",
        "core/reads/reader.py",
        "            if outcome is not None and outcome.round is this_round:\n",
        "            if outcome is not None:\n",
        "after a round times out, reads use its late response and return stale data",
    ),
    Mutant(
        "round-uses-earliest-deadline",
        "core/reads/reader.py",
        "        latest_deadline = max(read.deadline for read in self._in_round)\n",
        "        latest_deadline = min(read.deadline for read in self._in_round)\n",
        "on a slow link, reads with short timeouts make reads with long timeouts fail too",
    ),
    Mutant(
        "new-round-drops-waiting-reads",
        "core/apply/fsm_runner.py",
        "                    self.reads.pending.append(event)\n",
        "                    self.reads.pending = [event]\n",
        "reads that wait for a lagging state machine are dropped when the next round is confirmed",
    ),
    Mutant(
        "reads-lost-during-failed-round",
        "core/reads/reader.py",
        "            self._waiting = [read for read in reads if not read.future.done()] + self._waiting\n",
        "            self._waiting = reads\n",
        "a read that arrives while a round fails never finishes, not even at its deadline",
    ),
    Mutant(
        "reads-complete-at-oldest-index",
        "core/apply/waiting/pending_reads.py",
        "            if read.target > self._applied.index:\n",
        "            if self.pending[0].target > self._applied.index:\n",
        "on a lagging follower, reads of later rounds miss acknowledged writes",
    ),
    Mutant(
        "pending-reads-share-read-index",
        "core/reads/rounds.py",
        "        now, commit = self._node.runtime.now(), self._node.state.commit_index\n",
        "        now = self._node.runtime.now()\n"
        "        commit = self._pending[-1].commit if self._pending else self._node.state.commit_index\n",
        "a read that reuses the index of an earlier pending read misses the writes in between",
    ),
    Mutant(
        "waiting-read-deadlines-ignored",
        "core/reads/reader.py",
        "        pending = [*self._waiting, *self._in_round, *self._confirmed]\n",
        "        pending = [*self._in_round, *self._confirmed]\n",
        "after one read times out on a server without a leader, the others exceed their timeouts",
    ),
    Mutant(
        "read-request-counts-during-membership-change",
        "core/reads/direct.py",
        "configurations.latest_index != configurations.committed_index or node.id not in voters",
        "configurations.latest_index == configurations.committed_index and node.id not in voters",
        "dissertation §4.2.2: a leader that is removing itself forms no quorum with one of three voters",
    ),
    Mutant(
        "direct-round-counts-demoted-leader",
        "core/reads/direct.py",
        " or node.id not in voters",
        "",
        "dissertation §4.2.2: a leader has no vote between the commit of its demotion and its step-down",
    ),
]
