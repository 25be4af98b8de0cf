"""Tests for full, failing and corrupt disks: the server stops with a reason, and the cluster loses nothing."""

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from pyraft import (
    CorruptStoreError,
    LeadershipLostError,
    NodeFailedError,
    NotAppliedError,
    OutcomeUnknownError,
    RaftShutdownError,
    RaftState,
    StorageError,
    StoreFullError,
)
from pyraft.logstore import InmemStore, LMDBStore
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Cluster, assert_no_thread_leak, config

# -- corrupt files --


def flip(path: Path, marker: bytes, offset: int = 0) -> None:
    """Flip one bit at ``offset`` in every occurrence of ``marker``, since LMDB may keep older copies of a
    page.
    """
    content = bytearray(path.read_bytes())
    at = content.find(marker)
    assert at >= 0, f"{marker!r} is not in {path}"
    while at >= 0:
        content[at + offset] ^= 0x04
        at = content.find(marker, at + offset + 1)
    path.write_bytes(content)


def emptied(data: Path, last: bytes) -> None:
    data.write_bytes(b"")


def removed(data: Path, last: bytes) -> None:
    data.unlink()


def cut_in_half(data: Path, last: bytes) -> None:
    os.truncate(data, data.stat().st_size // 2)


def one_page_short(data: Path, last: bytes) -> None:
    os.truncate(data, data.stat().st_size - 1)


def flipped_in_the_last_entry(data: Path, last: bytes) -> None:
    flip(data, last, len(last) - 1)


def flipped_in_the_vote(data: Path, last: bytes) -> None:
    flip(data, b"uBallot", len(b"uBallot") + 8)


CORRUPTIONS = {
    emptied: ["is empty", "log and votes are lost"],
    removed: ["is missing", "log and votes are lost"],
    cut_in_half: ["truncated"],
    one_page_short: ["truncated"],
    flipped_in_the_last_entry: ["is corrupt", "does not match its checksum"],
    flipped_in_the_vote: ["is corrupt", "does not match its checksum"],
}


@pytest.mark.parametrize("damage", CORRUPTIONS, ids=lambda damage: damage.__name__)
def test_corrupt_directory_is_rejected_and_suggested_fix_works(tmp_path, damage):
    with assert_no_thread_leak(), Cluster(root=tmp_path) as cluster:
        victim = cluster.start().followers(of=cluster.leader())[0].id
        cluster.write(5)
        cluster.check_nothing_lost()
        last = cluster.acknowledged[-1]
        cluster.stop(victim)
        damage(cluster.directory(victim) / "data.mdb", last)

        with pytest.raises(CorruptStoreError) as rejected:
            cluster.start(victim)

        assert isinstance(rejected.value, NodeFailedError)
        for words in (
            cluster.directory(victim),
            "move its data directory away",
            *CORRUPTIONS[damage],
        ):
            assert str(words) in str(rejected.value)

        # The caller still owns the transport that it passed in, so close it here.
        cluster.network._transports[cluster.members[victim].address].close()
        others = [member for member in cluster.members if member != victim]
        cluster.write(5, among=others)
        shutil.rmtree(cluster.directory(victim))
        cluster.start(victim)
        cluster.check_nothing_lost()


def test_bit_flip_found_during_replay_stops_only_that_server(tmp_path, monkeypatch):
    """Opening the store reads only the ends of the log; the FSM thread reads the rest."""
    monkeypatch.setattr("pyraft.logstore._lmdb.database.join_blocks", list)  # or the log is a single block
    with assert_no_thread_leak(), Cluster(root=tmp_path) as cluster:
        victim = cluster.members[cluster.start().followers(of=cluster.leader())[0].id]
        for _ in range(3):  # a lagging follower would store all entries in one block
            cluster.write(6)
            cluster.check_nothing_lost()
        corrupt = cluster.acknowledged[9]
        cluster.stop(victim.id)
        flip(cluster.directory(victim.id) / "data.mdb", corrupt, len(corrupt) - 1)

        cluster.start(victim.id)

        assert victim.raft.wait_stopped(timeout=WAIT_TIMEOUT)
        assert type(victim.raft.failure) is CorruptStoreError
        for words in ("is corrupt", "does not match its checksum", "move its data directory away"):
            assert words in str(victim.raft.failure)
        assert corrupt not in victim.fsm.applied
        assert cluster.acknowledged[: len(victim.fsm.applied)] == victim.fsm.applied
        rejected = victim.raft.apply(b"x").exception(timeout=0)
        assert type(rejected) is RaftShutdownError
        assert rejected.__cause__ is victim.raft.failure
        victim.raft.shutdown().result(timeout=WAIT_TIMEOUT)

        others = [id for id in cluster.members if id != victim.id]
        cluster.write(5, among=others)
        shutil.rmtree(cluster.directory(victim.id))
        cluster.start(victim.id)
        cluster.check_nothing_lost()


# -- write failures --


class Fault:
    """A way to make a store fail, with the error that is expected."""

    def __init__(self, inject, words, kind=StorageError):
        self.inject = inject
        self.words = words
        self.kind = kind


def fill_the_map(store):
    """Cap the LMDB map at its current size, so that the next growth fails."""
    store._environment._max_map_size = store._environment.env.info()["map_size"]


def fail_before(code):
    def inject(store):
        def fail(txn):
            raise OSError(code, os.strerror(code))

        store._environment._commit = fail

    return inject


def fail_after(code):
    """Return a fault in which the commit reaches the disk but the following fsync reports an error."""

    def inject(store):
        def fail(txn):
            txn.commit()
            raise OSError(code, os.strerror(code))

        store._environment._commit = fail

    return inject


FAULTS = {
    "full map": Fault(fill_the_map, ["max_map_size", "Raise the limit"], StoreFullError),
    "full disk (injected)": Fault(fail_before(errno.ENOSPC), ["not enough disk space"], StoreFullError),
    "EIO, nothing written": Fault(fail_before(errno.EIO), ["cannot write", "Input/output error"]),
    "EIO, all written": Fault(fail_after(errno.EIO), ["cannot write", "Input/output error"]),
}


class DiskCluster(Cluster):
    """Three servers with real LMDB stores whose maps start small and can grow."""

    def __init__(self, root):
        super().__init__(
            settings=config(),
            make_store=lambda id: LMDBStore(root / id, map_size=256 * 1024, server_id=id, sync=False),
        )


def is_caused_by(error, cause):
    while error is not None:
        if error is cause:
            return True
        error = error.__cause__
    return False


@pytest.mark.parametrize("trouble", FAULTS)
def test_leader_with_failing_disk_stops_and_no_acknowledged_write_is_lost(tmp_path, trouble):
    trouble = FAULTS[trouble]
    with assert_no_thread_leak(), DiskCluster(tmp_path) as cluster:
        victim = cluster.start().leader()
        cluster.write(5)

        trouble.inject(victim.store)
        futures = cluster.push(victim, until=lambda: victim.raft.state is not RaftState.LEADER)
        assert victim.raft.wait_stopped(timeout=WAIT_TIMEOUT)

        failure = victim.raft.failure
        assert type(failure) is trouble.kind
        for words in (str(tmp_path / victim.id), *trouble.words):
            assert words in str(failure)
        failed = [future.exception(timeout=0) for future in futures if future.exception(timeout=0)]
        assert failed
        for error in failed:
            if isinstance(error, OutcomeUnknownError):
                assert type(error) is LeadershipLostError
                assert is_caused_by(error, failure)
            else:
                assert isinstance(error, NotAppliedError | RaftShutdownError)
        # Earlier commands fail too if the server stops between their commit and their application.
        uncommitted = next(future for future in futures if future.index > victim.raft.commit_index)
        assert type(uncommitted.exception(timeout=0)) is LeadershipLostError
        rejected = victim.raft.apply(b"x").exception(timeout=0)
        assert rejected.__cause__ is failure
        victim.raft.shutdown().result(timeout=WAIT_TIMEOUT)

        others = [id for id in cluster.members if id != victim.id]
        cluster.write(5, among=others)

        # Reopening the store clears the fault, and the server catches up completely.
        cluster.close_store(victim.id)
        cluster.start(victim.id)
        cluster.check_nothing_lost()


@pytest.mark.parametrize("trouble", FAULTS)
def test_follower_with_failing_disk_stops_and_cluster_continues(tmp_path, trouble):
    trouble = FAULTS[trouble]
    with assert_no_thread_leak(), DiskCluster(tmp_path) as cluster:
        leader = cluster.start().leader()
        victim = cluster.followers(of=leader)[0]
        cluster.write(5)

        trouble.inject(victim.store)
        term = leader.raft.term
        others = [id for id in cluster.members if id != victim.id]
        cluster.push(leader, until=lambda: not victim.runs)
        assert victim.raft.wait_stopped(timeout=WAIT_TIMEOUT)

        assert type(victim.raft.failure) is trouble.kind
        for words in (str(tmp_path / victim.id), *trouble.words):
            assert words in str(victim.raft.failure)
        cluster.write(5, among=others)
        assert leader.raft.term >= term
        victim.raft.shutdown().result(timeout=WAIT_TIMEOUT)

        cluster.close_store(victim.id)
        cluster.start(victim.id)
        cluster.check_nothing_lost()
        assert all(member.raft.failure is None for member in cluster.members.values())


def test_vote_is_not_granted_if_it_cannot_be_persisted(tmp_path):
    """The server with the failing disk stops instead of voting, and the other two elect a leader."""
    with assert_no_thread_leak(), DiskCluster(tmp_path) as cluster:
        victim = cluster.members["n3"]
        cluster.start("n3")
        fail_before(errno.EIO)(victim.store)
        cluster.start("n1", "n2")

        # Whether n3 campaigns or receives a vote request, it must first persist its hard state.
        assert victim.raft.wait_stopped(timeout=WAIT_TIMEOUT)
        assert type(victim.raft.failure) is StorageError
        cluster.leader(among=["n1", "n2"])
        victim.raft.shutdown().result(timeout=WAIT_TIMEOUT)
        cluster.close_store("n3")
        cluster.start("n3")
        cluster.check_nothing_lost()


def test_any_custom_store_exception_stops_server_with_storage_error():
    class Failing(InmemStore):
        fails = False

        def store_logs(self, logs):
            if self.fails:
                raise ValueError("my driver's own error")
            super().store_logs(logs)

    with (
        assert_no_thread_leak(),
        Cluster(["n1"], settings=config(SINGLE_SERVER_TIMEOUT), make_store=lambda id: Failing()) as cluster,
    ):
        leader = cluster.start().leader()
        cluster.write()
        leader.store.fails = True
        error = leader.raft.apply(b"x").exception(timeout=WAIT_TIMEOUT)

        assert type(error) is LeadershipLostError
        assert leader.raft.wait_stopped(timeout=WAIT_TIMEOUT)
        assert type(leader.raft.failure) is StorageError
        assert error.__cause__ is leader.raft.failure
        assert "the log store failed to append entries" in str(leader.raft.failure)
        assert "my driver's own error" in str(leader.raft.failure)
        leader.raft.shutdown().result(timeout=WAIT_TIMEOUT)

        leader.store.fails = False
        cluster.start()
        cluster.check_nothing_lost()


ON_A_REAL_DISK = """
import subprocess, sys
from pathlib import Path
from pyraft import LeadershipLostError, RaftState, StoreFullError
from tests.support.clusters import WAIT_TIMEOUT, Cluster, config

root, role = Path(sys.argv[1]), sys.argv[2]
def mount(id, options):
    subprocess.run(["mount", *options, "-t", "tmpfs", "tmpfs", str(root / id)], check=True)

for id in ("n1", "n2", "n3"):
    (root / id).mkdir()
    mount(id, ["-o", "size=64m"])

with Cluster(root=root) as cluster:
    leader = cluster.start().leader()
    cluster.write(5)
    victim = leader if role == "leader" else cluster.followers(of=leader)[0]
    mount(victim.id, ["-o", "remount,size=1m"])

    futures = cluster.push(leader, until=lambda: victim.raft.state is RaftState.SHUTDOWN)
    assert victim.raft.wait_stopped(timeout=WAIT_TIMEOUT)
    failure = victim.raft.failure
    assert type(failure) is StoreFullError, failure
    assert "not enough disk space" in str(failure) and str(root / victim.id) in str(failure), failure
    if role == "leader":
        lost = [f.exception() for f in futures if isinstance(f.exception(), LeadershipLostError)]
        assert lost and lost[0].__cause__ is failure, futures[-1].exception()
    victim.raft.shutdown().result(timeout=WAIT_TIMEOUT)
    cluster.write(5, among=[id for id in cluster.members if id != victim.id])

    # The disk is still full: the server fails with the same error and its data stays intact.
    try:
        cluster.start(victim.id)
        # The missed entries may fit into the last pages, so keep writing until nothing fits.
        cluster.push(cluster.leader(), until=lambda: victim.raft.state is RaftState.SHUTDOWN)
        assert victim.raft.wait_stopped(timeout=WAIT_TIMEOUT)
        failure = victim.raft.failure
        victim.raft.shutdown().result(timeout=WAIT_TIMEOUT)
    except StoreFullError as error:
        failure = error
        cluster.network._transports[victim.address].close()
    assert type(failure) is StoreFullError, failure

    mount(victim.id, ["-o", "remount,size=64m"])
    cluster.start(victim.id)
    cluster.check_nothing_lost()
print("fine")
"""


def _can_mount() -> bool:
    try:
        tried = subprocess.run(
            ["unshare", "-Urm", "mount", "-t", "tmpfs", "tmpfs", "/mnt"], capture_output=True, timeout=10
        )
    except OSError, subprocess.TimeoutExpired:
        return False
    return tried.returncode == 0


@pytest.mark.nightly
@pytest.mark.skipif(
    not _can_mount(), reason="no user namespaces here: a full disk is only injected, by the tests above"
)
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_real_full_disk_stops_server_and_nothing_is_lost(tmp_path, role):
    ran = subprocess.run(
        ["unshare", "-Urm", sys.executable, "-c", ON_A_REAL_DISK, str(tmp_path), role],
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout == "fine\n"
