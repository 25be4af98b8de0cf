"""Mutants in the order of the durable steps of an on-disk state machine."""

from .suite import Suite

DURABLE_STEPS = Suite(
    "after a crash or a power loss at any step, an on-disk state has applied each command exactly once",
    ("tests/sim/scenarios/test_on_disk.py",),
    (
        (
            "on-disk-checkpoint-without-sync",
            "core/snapshot/checkpointer.py",
            "                self._disk.sync()\n",
            "                pass\n",
        ),
        (
            "on-disk-compaction-without-checkpoint",
            "core/snapshot/checkpointer.py",
            "        self._node.state.save_checkpoint(meta)\n",
            "",
        ),
        (
            "on-disk-position-of-first-entry",
            "core/apply/batches.py",
            "disk.commit(last.index, last.term, mark)",
            'disk.commit(logs[start].index, logs[start].term, b"")',
        ),
        (
            "on-disk-applied-before-commit",
            "core/apply/batches.py",
            "            last = logs[end - 1]\n",
            "            last = logs[end - 1]\n            self._applied.index = last.index\n",
        ),
        (
            "on-disk-install-without-sync",
            "core/apply/fsm_snapshots.py",
            '        self._user_code.enter("FSM.sync")\n        disk.sync()\n',
            "",
        ),
        (
            "on-disk-rejected-backup-not-discarded",
            "core/apply/fsm_snapshots.py",
            "self._disk.reopen(self._applied.index)",
            "pass",
        ),
        (
            "on-disk-startup-checkpoint-without-sync",
            "core/snapshot/disk_startup.py",
            "    if position is not found or base.id:\n",
            "    if position is not found:\n",
        ),
        (
            "on-disk-startup-restore-not-committed",
            "core/snapshot/disk_startup.py",
            "        disk.commit(*position)\n",
            "",
        ),
        (
            "on-disk-startup-replays-from-checkpoint",
            "core/snapshot/disk_startup.py",
            "_with_members(position, base, state)",
            "newest",
        ),
    ),
)

INDEX_REPAIRS = Suite(
    "a disk error during a repair of the indexes loses no earlier command of the batch",
    ("tests/unit/store/sqlite/test_indexes.py",),
    (
        (
            "index-repair-ignores-disk-error",
            "store/sqlite/writer.py",
            "                self.run(sql)\n            except sqlite3.IntegrityError as error:\n",
            "                self.run(sql)\n            except sqlite3.Error as error:\n",
        ),
    ),
)

SUITES = (DURABLE_STEPS, INDEX_REPAIRS)
