"""A full cluster lifecycle test over gRPC, LMDB and file snapshots, under continuous writes."""

import threading

import pytest

from pyraft import NothingNewToSnapshotError, NotLeaderError, TransferFailedError
from tests.support.clusters import WAIT_TIMEOUT, Cluster, config, eventually

SETTINGS = {"snapshot_threshold": 50, "snapshot_interval": 0.1, "trailing_logs": 20}


class Writer:
    """A thread that writes commands one at a time until it is stopped."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stopped = threading.Event()
        self.failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="writer")
        self._thread.start()

    def _run(self) -> None:
        try:
            while not self._stopped.is_set():
                self._cluster.write(1)
        except BaseException as error:
            self.failure = error

    def wait_for_writes(self, count: int = 20) -> None:
        """Wait until ``count`` more writes have been acknowledged."""
        target = len(self._cluster.acknowledged) + count
        eventually(
            lambda: self.failure is not None or len(self._cluster.acknowledged) >= target,
            f"writes continue: {self._cluster.describe()}",
        )
        assert self.failure is None, self.failure

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join(WAIT_TIMEOUT)


def transfer_leadership(cluster: Cluster) -> None:
    old = cluster.leader()
    try:
        old.raft.leadership_transfer().result(WAIT_TIMEOUT)
    except NotLeaderError, TransferFailedError:
        pass  # a busy machine may trigger an election of its own


def snapshot_everywhere(cluster: Cluster) -> None:
    for member in cluster.members.values():
        if member.runs:
            try:
                member.raft.snapshot().result(WAIT_TIMEOUT)
            except NothingNewToSnapshotError:
                pass


@pytest.mark.nightly
def test_membership_changes_and_restarts_under_writes_lose_nothing(tmp_path):
    with Cluster(root=tmp_path, settings=config(2.0, **SETTINGS), over_grpc=True) as cluster:
        cluster.start()
        cluster.leader()
        writer = Writer(cluster)
        try:
            writer.wait_for_writes(60)
            new = cluster.join("n4")
            cluster.change(lambda raft: raft.add_voter("n4", new.address))
            writer.wait_for_writes()
            transfer_leadership(cluster)
            writer.wait_for_writes()
            snapshot_everywhere(cluster)
            removed = next(m for m in cluster.members.values() if m is not cluster.leader())
            cluster.change(lambda raft: raft.remove_server(removed.id))
            cluster.stop(removed.id)
            writer.wait_for_writes()

            wiped = next(m for m in cluster.members.values() if m.runs and m is not cluster.leader())
            cluster.change(lambda raft: raft.remove_server(wiped.id))
            cluster.stop(wiped.id)
            cluster.wipe(wiped.id)
            wiped.joins = True
            cluster.start(wiped.id)
            cluster.change(lambda raft: raft.add_voter(wiped.id, wiped.address))
            writer.wait_for_writes()

            for member in [m for m in cluster.members.values() if m.runs]:  # rolling restart
                cluster.stop(member.id)
                cluster.start(member.id)
                writer.wait_for_writes()
        finally:
            writer.stop()

        staying = [id for id in cluster.members if id != removed.id]
        cluster.check_nothing_lost(*staying)
        assert len({tuple(cluster.members[id].fsm.applied) for id in staying}) == 1
