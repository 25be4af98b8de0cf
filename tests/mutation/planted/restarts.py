"""Mutants in retried recovery steps, in the order of syncs, and in what a replaced state leaves for a restart."""

from .suite import Suite

RETRIES = Suite(
    "a recovery step whose first attempt fails is attempted again",
    ("tests/sim/safety/test_second_attempts.py",),
    (
        (
            "retry-peer-snapshot-never",
            "core/snapshot/peer_snapshots.py",
            "            return self._failure[0]\n",
            "            self._failure = self._failure[0], started_at + node.config.election_timeout\n"
            "            return self._failure[0]\n",
        ),
        (
            "retry-growth-not-rearmed",
            "core/snapshot/schedule.py",
            "self._node.state.log.sizes.total + self._node.config.snapshot_bytes",
            "inf",
        ),
        (
            "retry-failed-snapshot-counts-as-taken",
            "core/snapshot/memory_snapshotter.py",
            "        captured = self._capture(newer_than)\n",
            "        captured = self._capture(newer_than)\n        self._taken = captured.index\n",
        ),
        (
            "retry-unreadable-copy-reused",
            "core/snapshot/full_snapshots.py",
            "meta.id != self._unreadable and ",
            "",
        ),
        (
            "retry-held-compaction-never",
            "core/snapshot/snapshotter.py",
            "self._publish(self._recorded)",
            "pass",
        ),
    ),
)

ORDER = Suite(
    "a position is synced before it is published or used",
    ("tests/sim/safety/test_durable_order.py", "tests/unit/_util/test_sync_order.py"),
    (
        (
            "order-position-read-after-sync",
            "core/snapshot/checkpointer.py",
            "        self._publish(meta, finish)\n",
            "        self._publish(self._position(0), finish)\n",
        ),
        (
            "order-install-published-before-sync",
            "core/apply/fsm_snapshots.py",
            '            self._user_code.enter("FSM.sync")\n',
            "            disk.on_installed(meta)\n",
        ),
        (
            "order-received-snapshot-removed-early",
            "core/snapshot/full_snapshots.py",
            "return is_covered or meta.id in self._written",
            "return meta.index <= self._node.state.log.snapshot.index",
        ),
        (
            "order-sqlite-named-before-sync",
            "store/sqlite/fsm.py",
            "        staged.sync_all()\n",
            "        staged.sync()\n",
        ),
    ),
)

REPLACEMENTS = Suite(
    "every kind of state survives a restart after the state was replaced",
    ("tests/unit/store/_sessions/test_replaced_states.py",),
    (
        (
            "replaced-partial-forgets-sessions",
            "store/_sessions/metadata.py",
            "        self._touched = dict.fromkeys(self.open)\n",
            "",
        ),
        (
            "replaced-partial-keeps-journal",
            "store/_sessions/sessions.py",
            "            self._table.mark_uncommitted()\n            self._journal = self._new_journal()\n",
            "            self._table.mark_uncommitted()\n",
        ),
        (
            "replaced-sqlite-keeps-old-metadata",
            "store/sqlite/fsm.py",
            "WHERE typeof(key) = 'blob'\")",
            'WHERE 0")',
        ),
        (
            "replaced-manifests-not-rewritten",
            "store/_sessions/sessions.py",
            "        has_other_version |= table.manifests != manifests\n",
            "",
        ),
    ),
)

SUITES = (RETRIES, ORDER, REPLACEMENTS)
