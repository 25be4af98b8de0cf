"""Mutants of snapshot selection at startup, and recovery from quorum loss."""

from .suite import Suite

RECOVERY = Suite(
    "a server starts only if it has all acknowledged state, and with the recovered configuration",
    ("tests/unit/snapshots/test_file_store.py", "tests/integration/membership/test_recovery.py"),
    (
        (
            "lost-snapshot-compared-by-index",
            "core/snapshot/startup.py",
            "if snapshot_position(meta) > last and not",
            "if meta.index > last.index and not",
        ),
        (
            "lost-snapshot-compared-by-term",
            "core/snapshot/startup.py",
            "if snapshot_position(meta) > last and not",
            "if meta.term > last.term and not",
        ),
        (
            "unreadable-snapshot-compared-by-index",
            "core/snapshot/startup.py",
            "        if position > last:",
            "        if index > last.index:",
        ),
        (
            "unreadable-snapshots-ignored",
            "core/snapshot/startup.py",
            "        if position > last:",
            "        if False:",
        ),
        (
            "unreadable-snapshot-at-same-index-ignored",
            "core/snapshot/startup.py",
            "and position == snapshot_position(restored)",
            "and False",
        ),
        (
            "different-members-accepted",
            "core/snapshot/startup.py",
            "if members != meta.configuration and not with_any_members",
            "if False",
        ),
        (
            "identical-members-rejected",
            "core/snapshot/startup.py",
            "if members != meta.configuration and not with_any_members",
            "if snapshot_position(meta) in skipped and not with_any_members",
        ),
        (
            "recovery-checks-old-members",
            "recovery.py",
            "log_store, with_any_members=True",
            "log_store",
        ),
        (
            "recovery-checks-replaced-snapshot",
            "recovery.py",
            "check_reaches(snapshot_store, None, ",
            "check_reaches(snapshot_store, restored, ",
        ),
        (
            "recovery-from-incomplete-state",
            "recovery.py",
            "    check_reaches(snapshot_store, None, log.last, log_store)",
            "    pass",
        ),
        (
            "recovery-snapshot-not-newest",
            "recovery.py",
            "    _check_newest(snapshot_store, meta)",
            "    pass",
        ),
        (
            "outdated-members-snapshot-sent",
            "core/snapshot/snapshotter.py",
            "if unusable.get(meta.index, meta.configuration) != meta.configuration:",
            "if False:",
        ),
        (
            "superseded-snapshot-sent",
            "core/snapshot/snapshotter.py",
            "{index: None for _, index in unreadable}",
            "{}",
        ),
        (
            "no-snapshot-listed-as-unreadable",
            "snapshots/file_store.py",
            "return [(term, index) for term, index, id in sort_keys if (term, index, id) > newest]",
            "return []",
        ),
        (
            "unreadable-list-ignores-id",
            "snapshots/file_store.py",
            "if (term, index, id) > newest]",
            "if (term, index) > newest[:2]]",
        ),
        (
            "all-snapshots-listed-as-unreadable",
            "snapshots/file_store.py",
            "if (term, index, id) > newest]",
            "]",
        ),
        (
            "listing-ignores-concurrent-deletion",
            "snapshots/file_store.py",
            "if marker is self._deletion_marker:",
            "if True:",
        ),
        (
            "snapshot-id-follows-clock-back",
            "snapshots/_file/meta.py",
            "return max(now, latest + 1)",
            "return now",
        ),
        (
            "short-snapshot-id-not-padded",
            "snapshots/_file/meta.py",
            'int(digits.ljust(width, "0"))',
            "int(digits)",
        ),
        (
            "snapshot-ids-compared-as-numbers",
            "snapshots/_file/meta.py",
            "return self.meta.term, self.meta.index, self.meta.id",
            "return self.meta.term, self.meta.index, int(self.meta.id.split('-')[2])",
        ),
    ),
)

NO_NEW_CLUSTER = Suite(
    "beyond loopback, an empty server founds a cluster only while `pyraft init` runs",
    ("tests/integration/lifecycle/test_init.py",),
    (
        (
            "one-loopback-address-founds-cluster",
            "_raft/open.py",
            "all(map(is_loopback_address, addresses))",
            "any(map(is_loopback_address, addresses))",
        ),
        (
            "joining-server-founds-cluster",
            "core/identity/founding.py",
            "self.allows_new_cluster and not self.is_joining",
            "self.allows_new_cluster",
        ),
        (
            "empty-peer-founds-cluster",
            "core/roles/discovery.py",
            "info.last_log == 1",
            "info.last_log == 0",
        ),
    ),
)

RISING_TOKENS = Suite(
    "tokens keep rising after a recovery or a foreign restore, and the newest log wins",
    ("tests/integration/lifecycle/test_rising_tokens.py", "tests/sim/safety/test_recoveries.py"),
    (
        (
            "writes-pass-the-gap",
            "core/leader/append.py",
            "self._restore.is_active or self._leadership.gap_end",
            "self._restore.is_active",
        ),
        (
            "gap-is-not-inherited",
            "core/state/node_state.py",
            "gap_end = marked_gap_end(entry)",
            "gap_end = 0",
        ),
        (
            "restore-below-the-gap-releases-the-writes",
            "core/leader/recovery_gap.py",
            "if 0 < self._leadership.gap_end <= index:",
            "if self._leadership.gap_end:",
        ),
        ("members-change-before-the-gap", "core/leader/leader.py", " and not self._leadership.gap_end", ""),
        (
            "gap-trusts-an-untried-restore",
            "core/snapshot/user_restore.py",
            " and self._node.fsm.applied.restored_index > 0",
            "",
        ),
        (
            "second-recovery-ranks-an-older-log-first",
            "core/rules/gap.py",
            "return LogPosition(previous_term, last.index - 1)",
            "return last",
        ),
        (
            "majority-wins-the-first-election",
            "core/roles/first_election.py",
            "        if self._had_leader:\n",
            "        if True:\n",
        ),
        (
            "foreign-backup-leaves-no-gap",
            "core/rules/gap.py",
            " or are_different_clusters(lineage, own_lineage)",
            "",
        ),
    ),
)

SUITES = (RECOVERY, RISING_TOKENS, NO_NEW_CLUSTER)
