"""Mutants of taking snapshots, restoring backups and detecting foreign snapshots."""

from .suite import Suite

INTERRUPTED_RESTORES = Suite(
    "an interrupted restore stops only the servers that have diverged, and they report the reason",
    (
        "tests/paper/test_section_7_log_compaction.py",
        "tests/unit/snapshots/_file/test_meta.py",
        "tests/sim/scenarios/test_restore.py",
        "tests/unit/core/replication/test_replicator.py",
    ),
    (
        (
            "snapshot-abandoned-for-uncommitted-entries",
            "core/rpc_handlers.py",
            "    if is_committed:\n        raise diverged_error(",
            "    if True:\n        raise diverged_error(",
        ),
        (
            "diverged-snapshot-never-abandoned",
            "core/rpc_handlers.py",
            "    if is_committed:\n        raise diverged_error(",
            "    if False:\n        raise diverged_error(",
        ),
        (
            "diverged-leader-recorded",
            "core/context.py",
            "        if self._diverged is not None and self.is_diverged(request.term):\n            return",
            "        if False:\n            return",
        ),
        (
            "diverged-leader-heartbeats-accepted",
            "core/rpc_handlers.py",
            "    if is_heartbeat and node.is_diverged(request.term):",
            "    if False:",
        ),
        (
            "diverged-leader-not-cleared",
            "core/context.py",
            "        self.state.leader = None\n        snapshot, diverged = self.state.log.snapshot",
            "        snapshot, diverged = self.state.log.snapshot",
        ),
        (
            "partly-committed-request-treated-as-committed",
            "core/rpc_handlers.py",
            "    covered = min(len(entries), min(upto, snapshot.index) - prev)",
            "    covered = min(len(entries), snapshot.index - prev)",
        ),
        (
            "shorter-log-end-not-probed",
            "core/replication/progress.py",
            "if request.prev_log_entry < end.index < response.hint_index and end.term > response.hint_term > 0:",
            "if False:",
        ),
        (
            "metadata-checksum-not-checked",
            "snapshots/_file/meta.py",
            "    if _META_CRC in _mapping(fields):",
            "    if not _mapping(fields):",
        ),
    ),
)

SNAPSHOTS = Suite(
    "a snapshot contains every write acknowledged before the request, and every request finishes",
    (
        "tests/integration/snapshots/test_snapshots.py",
        "tests/integration/snapshots/test_restore.py",
        "tests/integration/membership/test_recovery.py",
        "tests/integration/snapshots/test_invalid_backups.py",
    ),
    (
        (
            "early-close-publishes-partial-snapshot",
            "core/apply/persist.py",
            "    def _discard(self) -> None:\n",
            "    def close(self) -> None:\n"
            "        self._sink.close()\n"
            "        self._is_complete = not self._is_failing()\n"
            "\n"
            "    def _discard(self) -> None:\n",
        ),
        (
            "late-request-gets-running-snapshot",
            "core/snapshot/memory_snapshotter.py",
            "        futures, self._served = self._served, []\n",
            "        futures, self._served = self._served + self._drain_requests(), []\n",
        ),
        (
            "hung-restore-reader-blocks-callers",
            "core/snapshot/snapshotter.py",
            "        self._aborted = self._restoring\n",
            "        self._aborted = None\n",
        ),
        (
            "main-thread-syncs-user-restore",
            "core/snapshot/user_restore.py",
            "    sink.flush()\n    members = ",
            "    members = ",
        ),
        (
            "unreadable-backup-replaces-log",
            "core/apply/staged_restore.py",
            "            error.__cause__ = raised\n            return error\n",
            "            error.__cause__ = raised\n",
        ),
        (
            "restore-unresolved-after-step-down",
            "core/leader/user_restore.py",
            "            self._node.notifier.fail([self._future], not_leading)\n",
            "",
        ),
        (
            "rejected-snapshot-skipped-despite-log-gap",
            "core/snapshot/startup.py",
            "        if rejected is not None and not _log_reaches(log_store, meta, rejected[0]):\n",
            "        if False:\n",
        ),
    ),
)

FOREIGN_SNAPSHOTS = Suite(
    "a server never restores its state from another cluster's snapshot",
    ("tests/integration/snapshots/test_foreign_snapshots.py",),
    (
        (
            "foreign-snapshot-accepted",
            "core/state/node_log.py",
            "            self._check_snapshot_matches(lineage)\n",
            "",
        ),
    ),
)

RESTORE_LISTINGS = Suite(
    "a restore succeeds and reaches the followers although the snapshot store lists it late",
    ("tests/sim/safety/test_restore_listings.py",),
    (
        (
            "listing-restore-refused-beside-older-snapshot",
            "core/snapshot/restored.py",
            " and snapshot_position(other) >= snapshot_position(meta) for",
            " for",
        ),
        (
            "listing-restore-withdrawn-beside-unneeded-snapshot",
            "core/snapshot/restored.py",
            "bool(listed) or needs_earlier",
            "needs_earlier",
        ),
        (
            "listing-restore-sent-despite-its-replacement",
            "core/snapshot/restored.py",
            "None if any(snapshot_position(other) >= position for other in self._list()) else meta",
            "meta",
        ),
        (
            "listing-of-built-in-store-ignored",
            "core/snapshot/restored.py",
            "            if self._is_listed(meta):\n                return True\n",
            "",
        ),
    ),
)

RESTORED_VERSIONS = Suite(
    "a restore is refused exactly if a member reports that it lacks the backup's class version",
    ("tests/sim/safety/test_restore_versions.py",),
    (
        (
            "restored-version-too-new-accepted",
            "core/members/code_versions.py",
            'answer.get("migrates_to", version) < version]',
            "False]",
        ),
        (
            "restored-version-too-old-accepted",
            "core/members/code_versions.py",
            'answer.get("oldest_version", 1) > version]',
            "False]",
        ),
        (
            "restored-version-refused-for-a-partial-answer",
            "core/members/code_versions.py",
            'answer.get("oldest_version", 1)',
            'answer.get("oldest_version", answer["migrates_to"])',
        ),
        (
            "restored-version-needs-every-answer",
            "core/members/code_versions.py",
            " if call.done() and call.exception() is None}",
            "}",
        ),
        (
            "restored-version-taken-from-the-application",
            "_fsm/versions.py",
            "int(vars(fsm).get(_MIGRATED, 1))",
            'int(vars(fsm).get("version", 1))',
        ),
    ),
)

SUITES = (INTERRUPTED_RESTORES, SNAPSHOTS, FOREIGN_SNAPSHOTS, RESTORE_LISTINGS, RESTORED_VERSIONS)
