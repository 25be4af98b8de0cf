"""Mutants of taking, installing and restoring snapshots, and log compaction.

These changes are left out because another layer makes them harmless:

- Publishing a snapshot's position after the entries that it covers are deleted: the FSM thread reads far
  ahead, so it does not read in between.
"""

from __future__ import annotations

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "snapshot-labelled-with-the-entry-before",
        "core/apply/fsm_runner.py",
        "                state, self.applied_index, self._applied_term, self._configuration,",
        "                state, self.applied_index - 1, self._applied_term, self._configuration,",
        "§7: last included index and term are those of the entry that the state ends with",
    ),
    Mutant(
        "snapshot-labelled-with-the-end-of-the-log",
        "core/apply/fsm_runner.py",
        "                state, self.applied_index, self._applied_term, self._configuration,",
        "                state, self._fsm_log.last.index, self._fsm_log.last.term, self._configuration,",
        "§7: a snapshot is of applied entries; hashicorp/raft takes index and term from two places",
    ),
    Mutant(
        "snapshot-with-the-term-of-an-earlier-entry",
        "core/apply/fsm_runner.py",
        "            self._applied_term = log.term\n"
        "            self.applied_index = log.index\n            if not log.index & 63:",
        "            self._applied_term = self._applied_term or log.term\n"
        "            self.applied_index = log.index\n            if not log.index & 63:",
        "§7: last included term",
    ),
    Mutant(
        "snapshot-counts-before-it-is-durable",
        "core/snapshot/snapshotter.py",
        "        started_at = self._node.runtime.now()\n        self._is_persisting = True\n",
        "        self._node.inbox.put(SnapshotTaken(captured, lambda: None))  # type: ignore[arg-type]\n"
        "        started_at = self._node.runtime.now()\n"
        "        self._is_persisting = True\n",
        "§7: only once the snapshot is written may the log before it go",
    ),
    Mutant(
        "one-entry-too-many-compacted",
        "core/state/node_log.py",
        "        upto = min(upto, self.snapshot.index)\n",
        "        upto = min(upto, self.snapshot.index + 1)\n",
        "§7: what the snapshot covers, and no more",
    ),
    Mutant(
        "stale-snapshot-installed",
        "core/install_snapshot.py",
        "    if request.last_log_index > state.commit_index:\n",
        "    if request.last_log_index > 0:\n",
        "Figure 13, step 6: what we hold already must not be replaced by an older state",
    ),
    Mutant(
        "suffix-that-agrees-with-a-snapshot-dropped",
        "core/state/node_state.py",
        "        if log.term_at(meta.index) == meta.term:\n",
        "        if log.term_at(meta.index) is None and meta.index < 0:\n",
        "Figure 13, step 6: retain log entries following it (hashicorp/raft drops what it has acknowledged)",
    ),
    Mutant(
        "suffix-that-contradicts-a-snapshot-kept",
        "core/state/node_state.py",
        "        if log.term_at(meta.index) == meta.term:\n",
        "        if log.term_at(meta.index) is not None:\n",
        "Figure 13, step 7: discard the entire log unless the last included entry is there",
    ),
    Mutant(
        "installed-snapshot-not-restored",
        "core/apply/fsm_runner.py",
        "                self._fsm.restore(source)\n            self._set_position(meta)\n",
        "                source.load()\n            self._set_position(meta)\n",
        "Figure 13, step 8: reset the state machine using the snapshot's contents",
    ),
    Mutant(
        "state-restored-and-entries-applied-again",
        "core/apply/fsm_runner.py",
        "        if restored is not None:\n            self._set_position(restored)\n",
        "        if restored is not None:\n"
        "            self._set_position(restored)\n"
        "            if log.first_index:\n"
        "                self.applied_index = min(restored.index, log.first_index - 1)\n",
        "§7: what the snapshot covers is applied already, though the log may still hold it",
    ),
    Mutant(
        "peer-counted-beyond-its-snapshot",
        "core/replication/replicator.py",
        "        self._to_main(PeerMatched(replication, meta.index))\n",
        "        self._to_main(PeerMatched(replication, self._entries.last.index))\n",
        "Figure 13: a snapshot proves what it covers",
    ),
    Mutant(
        "snapshot-without-its-configuration",
        "core/state/node_state.py",
        "            log.reset(position, meta.lineage)\n"
        "            self.configurations = Configurations.from_snapshot(meta.configuration, "
        "meta.configuration_index)\n",
        "            log.reset(position, meta.lineage)\n",
        "Figure 13, step 8: load the snapshot's cluster configuration",
    ),
    Mutant(
        "compaction-stops-after-one-step",
        "core/context.py",
        "            self._compacting = True\n            self.inbox.put(CompactionPending())\n",
        "            pass\n",
        "1: whoever drops the second message of a chain sees nothing as long as one step is enough",
    ),
    Mutant(
        "compaction-never-begins-again",
        "core/context.py",
        "                self._compacting = False\n                self.compact()\n",
        "                self.compact()\n",
        "1: a flag that is taken back in one branch only",
    ),
    Mutant(
        "old-log-kept-behind-an-installed-snapshot",
        "core/install_snapshot.py",
        "    finish_catch_up(node)\n    node.compact()\n",
        "    finish_catch_up(node)\n",
        "1: only one of two ways to a new snapshot drops what it covers",
    ),
    Mutant(
        "trailing-entries-counted-from-the-snapshot-that-was",
        "core/context.py",
        "            log.snapshot = LogPosition(meta.term, meta.index)\n            self.compact()\n",
        "            self.compact()\n            log.snapshot = LogPosition(meta.term, meta.index)\n",
        "1: two lines change places, and each compaction goes by the snapshot before",
    ),
    Mutant(
        "snapshot-that-is-done-at-the-end-never-told",
        "core/node.py",
        "    elif isinstance(event, SnapshotTaken):\n"
        "        event.finish()  # The snapshot is durable even though the main thread did not record it.\n",
        "",
        "5: an event that is still in the queue at the end counts as nobody's",
    ),
    Mutant(
        "start-believes-a-log-that-ends-before-its-snapshot",
        "core/state/node_log.py",
        "        is_short = self.last.index < snapshot.index\n",
        "        is_short = False\n",
        "8: a crash after a received snapshot was durable and before the old log went",
    ),
    Mutant(
        "start-keeps-a-log-that-contradicts-its-snapshot",
        "core/state/node_log.py",
        "self.stored(snapshot.index).term != snapshot.term\n        ):\n",
        "self.stored(snapshot.index).term == 0\n        ):\n",
        "8: the same, where the old log is longer than the snapshot and went another way",
    ),
    Mutant(
        "compaction-not-finished-after-a-start",
        "core/node.py",
        "        context.compact()  # The previous run may have stopped between a snapshot and its "
        "compaction.\n",
        "",
        "8: a crash after a snapshot was durable and before the log was cut",
    ),
    Mutant(
        "last-step-of-a-compaction-looks-like-a-stalled-disk",
        "core/context.py",
        "        if leadership is not None:\n            leadership.write_started_at = None\n",
        "        if leadership is not None and self._compacting:\n"
        "            leadership.write_started_at = None\n",
        "4: a leader that takes a snapshot and then gets no command falls silent and loses its office",
    ),
    Mutant(
        "command-overtaken-by-a-restore-told-of-a-shutdown",
        "core/apply/fsm_runner.py",
        "        if batch.logs[-1].index <= self._restored_at:\n            self._finish_replaced(batch)\n",
        "        if batch.logs[-1].index <= self._restored_at:\n            self._dispose(batch)\n",
        "5: a command that commits during a restore hears 'shut down' from a server that goes on",
    ),
    Mutant(
        "snapshot-of-the-last-applied-entry-not-sent",
        "core/snapshot/snapshotter.py",
        "                if meta.index > self._node.fsm.applied_index:\n",
        "                if meta.index >= self._node.fsm.applied_index:\n",
        "6: a leader that has applied nothing since its snapshot never sends it to a peer that needs it",
    ),
    Mutant(
        "snapshot-asked-for-during-a-capture-waits-for-the-next-look",
        "core/snapshot/snapshotter.py",
        "        while (self._restores or self._requests) and not self._stopping:\n",
        "        if (self._restores or self._requests) and not self._stopping:\n",
        "5: snapshot() or restore() that is called while another snapshot is captured is answered "
        "minutes late",
    ),
    Mutant(
        "wanted-snapshot-taken-only-if-something-is-new",
        "core/snapshot/snapshotter.py",
        "self._take_for_all(newer_than=0)",
        "self._take_for_all(self._newest)",
        "6: an idle leader whose snapshot cannot be read takes no new one, so a server that returns "
        "gets nothing",
    ),
    Mutant(
        "snapshot-within-a-stale-log-not-installed",
        "core/install_snapshot.py",
        "    if request.last_log_index > state.commit_index:\n",
        "    if request.last_log_index > state.log.last.index:\n",
        "6: a former leader with a long uncommitted log declines the snapshot that it needs, again and again",
    ),
    Mutant(
        "snapshot-of-the-logs-own-term-taken-for-overtaken",
        "core/snapshot/startup.py",
        "log_store.get_log(last).term <= meta.term:",
        "log_store.get_log(last).term < meta.term:",
        "8: a start leaves out the snapshot that was received just before a crash, and fails if no "
        "older one is kept",
    ),
]
