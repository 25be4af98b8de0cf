"""Harmless events after which a snapshot must replace the log, or has an unusual lineage.

Each history leaves the member n1 with the value "ours". It uses only released names, so that an earlier release
can run it: ``python snapshot_histories.py FUNCTION ROOT FSM``.
"""

import shutil
import sys
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from pyraft import Config, Configuration, Raft, StorageError, recover_cluster
from pyraft.logstore import LMDBStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.testing import sim_kv
from pyraft.transport import InmemNetwork, InmemTransport

WAIT = 40
CONFIG = Config(heartbeat_timeout=0.1, election_timeout=0.1, leader_lease_timeout=0.1, trailing_logs=1)


class NoLineage(FileSnapshotStore):
    def list(self):
        return [replace(meta, lineage=b"") for meta in super().list()]


def member(root, fsm, id="n1", network=None, snapshots=None, founds=True, config=CONFIG):
    store = NoLineage if (root / "no lineage").exists() else FileSnapshotStore
    return Raft.open(
        root / id,
        id=id,
        fsm=fsm(),
        transport=InmemTransport(network or InmemNetwork(), f"{id}:1"),
        bootstrap={id: f"{id}:1"} if founds else None,
        snapshot_store=store(snapshots or root / id),
        config=config,
    )


def write(raft, value, count=1):
    command = sim_kv.encode_command("k", ("put", value))
    for future in [raft.apply(command, WAIT, forward=True) for _ in range(count)]:
        future.result()


def recover(root, fsm, snapshots=None):
    with closing(LMDBStore(root / "n1")) as store:
        parts = (
            store,
            store,
            FileSnapshotStore(snapshots or root / "n1"),
            InmemTransport(InmemNetwork(), "n1:1"),
        )
        recover_cluster(Config(local_id="n1"), fsm(), *parts, Configuration.of_voters({"n1": "n1:1"}))


def check(root, fsm):
    """Start n1, and check its value. A non-voter has it from its snapshot."""
    with member(root, fsm) as raft:
        if raft.get_configuration().result().is_voter("n1"):
            raft.read_index(WAIT).result()
        assert raft._fsm.data == {"k": "ours"}
        first = raft.status().first_index
    with closing(LMDBStore(root / "n1")) as store:
        assert store.first_index() >= first if first else not store.last_index()


@contextmanager
def failing_deletions():
    with patch.object(LMDBStore, "delete_range", side_effect=OSError("interrupted")), suppress(StorageError):
        yield


def interrupted_restore(root, fsm, source=None):
    with member(source or root, fsm) as raft:
        write(raft, "ours", 20)
        raft.backup(root / "backup").result(WAIT)
    with member(root, fsm) as raft:
        write(raft, "replaced")
        with failing_deletions():
            raft.restore(root / "backup").exception(WAIT)
            assert raft.wait_stopped(WAIT)


def backup_of_another_cluster(root, fsm):
    interrupted_restore(root, fsm, source=root / "other")


def store_without_lineage(root, fsm):
    (root / "no lineage").touch()
    interrupted_restore(root, fsm)


def log_begun_without_checksums(root, fsm):
    """As after a migration from Go, the checksums start at a snapshot that has no lineage."""
    store_without_lineage(root, fsm)
    with member(root, fsm) as raft:
        write(raft, "later", 3)
        raft.snapshot().result(WAIT)
    (root / "no lineage").unlink()
    interrupted_restore(root, fsm)


def interrupted_recovery(root, fsm):
    with member(root, fsm) as raft:
        write(raft, "ours", 5)
    with failing_deletions():
        recover(root, fsm)


def recovery_after_an_interrupted_restore(root, fsm):
    interrupted_restore(root, fsm)
    recover(root, fsm)


def interrupted_installation(root, fsm):
    network = InmemNetwork()
    with member(root, fsm, "n0", network) as leader:
        write(leader, "replaced")
        with member(root, fsm, network=network, founds=False) as raft:
            leader.add_nonvoter("n1", "n1:1").result(WAIT)
            raft.when_applied(leader.last_index).result(WAIT)
        write(leader, "ours", 20)
        leader.snapshot().result(WAIT)
    with member(root, fsm, "n0", network) as leader:  # The restart empties its cache of entries.
        leader.read_index(WAIT).result()
        with failing_deletions(), member(root, fsm, network=network, founds=False) as raft:
            assert raft.wait_stopped(WAIT)


def wiped_member_of_another_cluster(root, fsm):
    with member(root, fsm) as raft:
        write(raft, "theirs")
    shutil.rmtree(root / "n1")
    interrupted_installation(root, fsm)


HISTORIES = (
    interrupted_installation,
    interrupted_restore,
    backup_of_another_cluster,
    interrupted_recovery,
    recovery_after_an_interrupted_restore,
    wiped_member_of_another_cluster,
    log_begun_without_checksums,
    store_without_lineage,
)

if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]), getattr(sim_kv, sys.argv[3]))
