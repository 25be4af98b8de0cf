"""Mutants of the stored log, its checksums and recovery at startup."""

from __future__ import annotations

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "replaced-suffix-stays-in-memory",
        "core/state/node_log.py",
        "            before = ()",
        "            pass",
        "hashicorp/raft E7: after a truncation memory still holds what the store has dropped",
        also=(
            Edit(
                "core/state/node_log.py",
                "        self._publish(\n"
                "            _truncate_chunks(self._recent, first) if first <= self.last.index else "
                "self._recent, logs\n"
                "        )",
                "        self._publish(self._recent, logs)",
            ),
        ),
    ),
    Mutant(
        "disk-error-swallowed",
        "core/state/node_log.py",
        "        try:\n            call(*arguments)\n        except NodeFailedError:\n            raise\n",
        "        try:\n            call(*arguments)\n        except NodeFailedError:\n            return\n",
        "docs/design/storage: a failed write stops the server (fsync errors in PostgreSQL, etcd)",
    ),
    Mutant(
        "tail-evicted-before-its-commit",
        "core/state/node_log.py",
        "        return self._publish(self._recent, logs)\n",
        "        size = self._publish(self._recent, logs)\n        self._recent = ()\n        return size\n",
        "docs/design/replication: an entry leaves memory only after the commit",
        threads=True,
    ),
    Mutant(
        "foreign-log-believed-by-index-and-term",
        "core/state/foreign_logs.py",
        "        return None if checkpoint is None else _describe_checkpoint(checkpoint)\n",
        "        return None\n",
        "§5.3: Log Matching holds within one cluster, and every young one has entries 1 and 2 of terms 1 and 2",
    ),
    Mutant(
        "checksum-forgets-the-data",
        "core/rules/log_checksum.py",
        "    parts = [log.data if log.type is COMMAND and not log.extensions else "
        "_encode_entry(log) for log in logs]\n",
        '    parts = [b"" for log in logs]\n',
        "lineage.py: an entry counts with what it means",
    ),
    Mutant(
        "checksum-forgotten-at-a-restart",
        "core/state/node_log.py",
        "        checksum.reset(self.snapshot, lineage)\n",
        '        checksum.reset(self.snapshot, b"")\n',
        "running_checksum.py: what a snapshot covers is known by its description alone",
    ),
    Mutant(
        "checksum-not-taken-back-with-the-entries",
        "core/state/node_log.py",
        "            self.checksum.truncate(first - 1)\n",
        "            self.checksum._points[-1] = self.checksum._points[-1]._replace(entry=first - 1)\n",
        "Figure 7: what a deposed leader left is replaced, and says nothing of the log after it",
    ),
    Mutant(
        "store-asked-for-entries-that-only-memory-has",
        "core/state/node_log.py",
        "        if recent:\n            last = min(last, recent[0].first - 1)\n",
        "",
        "1: the cut at the border between store and memory looks needless while memory holds everything",
    ),
    Mutant(
        "read-goes-on-behind-a-chunk-that-did-not-fit",
        "core/state/node_log.py",
        "at_least_one=not logs))\n            break\n",
        "at_least_one=not logs))\n            continue\n",
        "1: a read that is cut by bytes has a gap, so a state machine that is far behind skips commands",
    ),
    Mutant(
        "entry-larger-than-one-read-is-not-found",
        "core/state/node_log.py",
        "        if remaining < 0 and not (at_least_one and count == 0):\n",
        "        if remaining < 0:\n",
        "1: an entry in memory that is larger than one read counts as lost: a server stops, or a peer stalls",
    ),
    Mutant(
        "log-begins-where-the-last-step-would-end",
        "core/state/node_log.py",
        "        self.first_index = last + 1 if last < self.last.index else 0\n",
        "        self.first_index = upto + 1 if upto < self.last.index else 0\n",
        "1: a compaction of several steps deletes only the first, and the rest stays on the disk",
    ),
    Mutant(
        "start-drops-the-old-log-only-in-memory",
        "core/state/node_log.py",
        "            self.reset(snapshot)\n",
        "            self.last, self.first_index = snapshot, 0\n",
        "8: the log that a received snapshot replaced stays in the store, and a later start fails on it",
    ),
    Mutant(
        "replaced-entries-taken-for-another-clusters",
        "core/state/node_log.py",
        "                if term == checkpoint.term and value != checkpoint.value:\n",
        "                if value != checkpoint.value:\n",
        "8: a crash between a received snapshot and dropping a diverged log leaves a server that cannot"
        " start",
    ),
    Mutant(
        "commit-index-compared-with-the-store-alone",
        "core/state/node_log.py",
        "        if committed > self.last.index:\n",
        "        if committed > self._store.last_index():\n",
        "8: a server that fell between a leader's snapshot and the first entry behind it refuses to start",
    ),
]
