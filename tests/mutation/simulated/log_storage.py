"""Mutants of the stored log, its checksums and recovery at startup."""

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "truncated-suffix-stays-in-cache",
        "core/state/node_log.py",
        "            before = ()",
        "            pass",
        "after a truncation, the cache still holds entries that the log store has deleted",
        also=(
            Edit(
                "core/state/node_log.py",
                "        self._publish(kept, logs)",
                "        self._publish(self._recent, logs)",
            ),
        ),
    ),
    Mutant(
        "log-write-error-ignored",
        "core/state/node_log.py",
        "        try:\n            call(*arguments)\n        except NodeFailedError:\n            raise\n",
        "        try:\n            call(*arguments)\n        except NodeFailedError:\n            return\n",
        "docs/design/storage.md: a failed write stops the server",
    ),
    Mutant(
        "cached-entries-evicted-before-commit",
        "core/state/node_log.py",
        "        return self._publish(self._recent, logs)\n",
        "        size = self._publish(self._recent, logs)\n        self._recent = ()\n        return size\n",
        "docs/design/replication.md: an entry stays in memory until it is committed",
        threads=True,
    ),
    Mutant(
        "foreign-log-matched-by-index-and-term",
        "core/identity/foreign_logs.py",
        "        return None if prefix is None else _describe_prefix(prefix)\n",
        "        return None\n",
        "§5.3: Log Matching holds only within a cluster, and all new clusters start with the same indexes "
        "and terms",
    ),
    Mutant(
        "cluster-id-not-compared",
        "core/identity/cluster_filter.py",
        'if not named or state.cluster_id in (b"", named):',
        "if True:",
        "docs/design/replication.md: a server handles no request from another cluster",
    ),
    Mutant(
        "cluster-id-not-sent",
        "transport/base.py",
        'request.name_cluster(cluster_id if peer.id else b"")',
        "request",
        "docs/design/replication.md: every request names its cluster",
    ),
    Mutant(
        "cluster-id-required-of-empty-server",
        "core/identity/cluster_filter.py",
        'state.cluster_id in (b"", named)',
        "state.cluster_id == named",
        "docs/design/replication.md: a request is rejected only if both sides have a cluster ID",
    ),
    Mutant(
        "cluster-id-from-uncommitted-entry",
        "core/state/node_state.py",
        "if self.commit_index < ORIGIN_INDEX and self._commit_before_start < ORIGIN_INDEX:",
        "if False:",
        "§5.3: the next leader may replace the first leader's no-op",
    ),
    Mutant(
        "log-checksum-omits-data",
        "core/rules/log_checksum.py",
        "    parts = [log.data if log.type is COMMAND and not log.extensions else "
        "_encode_entry(log) for log in logs]\n",
        '    parts = [b"" for log in logs]\n',
        "logs that differ only in the content of their entries must have different checksums",
    ),
    Mutant(
        "log-checksum-lost-at-restart",
        "core/state/node_log.py",
        "        checksum.reset(self.snapshot, lineage)\n",
        '        checksum.reset(self.snapshot, b"")\n',
        "the checksum of the entries that a snapshot covers is stored only in the snapshot's metadata",
    ),
    Mutant(
        "log-checksum-not-truncated",
        "core/state/node_log.py",
        "            self.checksum.truncate(first - 1)\n",
        "            self.checksum._points[-1] = self.checksum._points[-1]._replace(last_index=first - 1)\n",
        "Figure 7: overwritten entries of a former leader must not remain in the checksum",
    ),
    Mutant(
        "unwritten-entries-read-from-store",
        "core/state/node_log.py",
        "        if recent:\n            last = min(last, recent[0].first - 1)\n",
        "",
        "a read that spans the log store and the cache must stop reading the store where the cache starts",
    ),
    Mutant(
        "size-limited-read-skips-chunk",
        "core/state/node_log.py",
        "at_least_one=not logs))\n            break\n",
        "at_least_one=not logs))\n            continue\n",
        "a read that reaches its size limit returns a gap, so a lagging state machine skips commands",
    ),
    Mutant(
        "oversized-cached-entry-not-returned",
        "core/state/node_log.py",
        "        if remaining < 0 and not (at_least_one and count == 0):\n",
        "        if remaining < 0:\n",
        "a cached entry above the read limit appears to be missing, which stops the server or stalls a peer",
    ),
    Mutant(
        "first-index-ahead-of-compaction",
        "core/state/node_log.py",
        "        self.first_index = last + 1 if last < self.last.index else 0\n",
        "        self.first_index = upto + 1 if upto < self.last.index else 0\n",
        "a compaction of several steps runs only the first step, and the other entries stay on disk",
    ),
    Mutant(
        "startup-resets-log-only-in-memory",
        "core/state/node_log.py",
        "self._replaced, self.first_index = (self.first_index, self.last.index), 0",
        "self.first_index = 0",
        "the log that a received snapshot replaced stays in the log store, and a later startup fails",
    ),
    Mutant(
        "replaced-entries-treated-as-foreign",
        "core/state/node_log.py",
        "                if term == prefix.term and value != prefix.value:\n",
        "                if value != prefix.value:\n",
        "a server cannot start after a crash between receiving a snapshot and deleting its diverged log",
    ),
    Mutant(
        "commit-index-check-ignores-snapshot",
        "core/state/node_log.py",
        "        if committed > self.last.index:\n",
        "        if committed > self._store.last_index():\n",
        "a server cannot start after a crash between receiving a snapshot and storing the next entry",
    ),
]
