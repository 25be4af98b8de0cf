"""Mutants that need a slow restore, persist or transfer of a snapshot while newer snapshots arrive."""

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "overtaken-local-snapshot-recorded",
        "core/snapshot/snapshotter.py",
        "        if meta.index <= log.snapshot.index:\n",
        "        if meta.index == log.snapshot.index:\n",
        "a local snapshot may become durable after a newer one from the leader was installed",
    ),
    Mutant(
        "overtaken-local-snapshot-ends-schedule",
        "core/snapshot/memory_snapshotter.py",
        "any(other.index >= meta.index for other in kept)",
        "any(other.id == meta.id for other in kept)",
        "a store that drops a snapshot in favor of newer ones does not discard all snapshots",
    ),
    Mutant(
        "overtaken-local-snapshot-unresolved",
        "core/snapshot/memory_snapshotter.py",
        "        else:\n            finish()\n",
        "",
        "the caller of snapshot() needs a response even if newer snapshots have displaced its own",
    ),
    Mutant(
        "overtaken-restore-not-skipped",
        "core/apply/fsm_snapshots.py",
        "        if meta.index <= self._applied.index or meta.index < self._fsm_log.snapshot.index:\n",
        "        if meta.index <= self._applied.index:\n",
        "loading a snapshot that a newer one has overtaken delays the follower by a whole restore",
    ),
    Mutant(
        "overtaken-restore-takes-newer-position",
        "core/apply/fsm_snapshots.py",
        "            self._applied.move_to(meta)\n",
        "            self._applied.move_to(meta)\n"
        "            self._applied.restored_index = self._applied.index = self._fsm_log.snapshot.index\n",
        "the log may be based on a newer snapshot by the time a restore returns",
    ),
    Mutant(
        "overtaken-restore-drops-the-next",
        "core/roles/install_snapshot.py",
        "    node.fsm.restore(meta, node.snapshots.opener(meta))\n",
        '    if node.fsm.user_code.name != "FSM.restore":\n'
        "        node.fsm.restore(meta, node.snapshots.opener(meta))\n",
        "a restore that is in progress does not cover a snapshot that is installed later",
    ),
    Mutant(
        "overtaken-transfer-installed",
        "core/roles/install_snapshot.py",
        "    if request.last_log_index > state.commit_index:\n",
        "    if stored is not None or request.last_log_index > state.commit_index:\n",
        "a snapshot that was needed when its transfer began may be obsolete when it ends",
    ),
    Mutant(
        "overtaken-transfer-confirms-newer-snapshot",
        "core/replication/replicator.py",
        "        self._to_main(PeerMatched(replication, meta.index))\n",
        "        self._to_main(PeerMatched(replication, max(meta.index, self._entries.snapshot.index)))\n",
        "the leader may take a newer snapshot while it sends an older one",
    ),
    Mutant(
        "overtaken-copy-of-snapshot-not-used",
        "core/snapshot/snapshotter.py",
        "        return lambda: self.received.open(meta, self._open_state)\n",
        "        return lambda: self._store.open(meta.id)[1]\n",
        "repeated transfers of one snapshot may displace the copy that is waiting to be restored",
    ),
]
