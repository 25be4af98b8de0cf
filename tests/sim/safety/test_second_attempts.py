"""Each recovery step that a running server retries, with its first attempt failing."""

from dataclasses import replace
from functools import wraps
from itertools import product

import pytest

from pyraft import RaftError, StorageError
from pyraft._fsm.sinks import SnapshotStream, StreamableSnapshot
from pyraft.core.context import NodeContext
from pyraft.core.divergence.verification import Verifier
from pyraft.core.rules.election import CatchUpTarget
from pyraft.errors import TransportError, VerificationFailedError
from pyraft.futures import RaftFuture
from pyraft.testing import SimCluster
from pyraft.testing.checkers.invariants import InvariantChecker
from pyraft.testing.sim.network import SimTransport
from pyraft.testing.sim.stores import SimSnapshotStore, SimStore, _SimSink
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm, encode_command
from tests.support.recovery_scripts import (
    CONFIG,
    RecoveryScript,
    either_state,
    lagging_member,
    new_member,
    scheduled_snapshot,
    user_restore,
)
from tests.support.simulated import follower
from tests.support.simulated_ledger import append


class Stream(StreamableSnapshot):
    def __init__(self, data):
        self.data = data

    def persist(self, sink):
        sink.write(self.data)

    def stream(self):
        return SnapshotStream(len(self.data), self.chunks, int)

    def chunks(self):
        return iter([self.data])


class Streaming(OnDiskKvFsm):
    def snapshot(self):
        return Stream(super().snapshot())


STEPS = {
    "stream": (Stream, "stream", OSError),
    "chunks": (Stream, "chunks", OSError),
    "capture": (KvFsm, "snapshot", ValueError),
    "create": (SimSnapshotStore, "create", StorageError),
    "write": (_SimSink, "write", StorageError),
    "close": (_SimSink, "close", StorageError),
    "list": (SimSnapshotStore, "list", StorageError),
    "open": (SimSnapshotStore, "open", StorageError),
    "read back": (_SimSink, "read_back", StorageError),
    "restore": (OnDiskKvFsm, "restore", OSError),
    "commit": (OnDiskKvFsm, "commit", OSError),
    "sync": (OnDiskKvFsm, "sync", OSError),
    "checkpoint": (SimStore, "set", StorageError),
    "discard": (SimStore, "delete_range", StorageError),
    "send": (SimTransport, "install_snapshot", TransportError),
    "probe": (SimTransport, "call", TransportError),
    "ask": (NodeContext, "ask_standing", TransportError),
}
STORING = ["create", "write", "close"]


@pytest.fixture
def fail_once(monkeypatch):
    """Return a function that makes a server's next call of a step fail, before or after it has taken effect."""
    pending = []
    monkeypatch.setattr(InvariantChecker, "logged_error", lambda *_: None)  # The failures are logged.

    def arrange(cluster, server, step, has_effect=False, skip=0):
        owner, name, error = STEPS[step]
        original, calls = getattr(owner, name), []
        pending.append(step)

        @wraps(original)
        def call(*args, **kwargs):
            if cluster.scheduler.current.group is server.group:
                calls.append(step)
                if len(calls) == skip + 1:
                    pending.remove(step)
                    if has_effect:
                        original(*args, **kwargs)
                    raise error("the first attempt fails")
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, call)

    yield arrange
    assert not pending, "the step was never attempted"


def check_recovered(cluster):
    append(cluster, "c")
    cluster.until(lambda: cluster.has("abc"))
    for server in cluster.servers.values():
        assert "the first attempt fails" not in str(server.raft.status().problems)
        cluster.cut_power(server)
        cluster.restart(server)
    cluster.until(lambda: cluster.has("abc"))


def snapshot_after_growth(cluster, disturb):
    """Only the size of the log triggers this snapshot."""
    cluster.n1.settings = {"snapshot_interval": 3600.0, "snapshot_threshold": 1000, "snapshot_bytes": 1024}
    cluster.restart(cluster.n1)
    append(cluster, "b")
    disturb(cluster.n1)

    def is_complete():
        cluster.apply(b'["%s", ["get"]]' % (b"x" * 1024))
        return cluster.n1.disk.first_index != 1

    return is_complete


def overdue_snapshot(cluster, disturb):
    is_complete = scheduled_snapshot(cluster, disturb)
    cluster.restart(cluster.n1)
    return is_complete


def corrupt_snapshot(cluster, disturb):
    """A new member needs the leader's only snapshot, which must be replaced. No other snapshot is due."""
    cluster.n1.settings = {"snapshot_threshold": 1000}

    def corrupt(peer):
        if cluster.is_on_disk:
            cluster.n1.raft.snapshot().result(5)
        cluster.checker.seen("n1").is_corrupt = True
        assert cluster.n1.disk.corrupt_snapshot()
        disturb(peer)

    return new_member(cluster, corrupt)


CASES = [
    (scheduled_snapshot, [KvFsm], "n1", ["capture", *STORING]),
    (scheduled_snapshot, [KvFsm, OnDiskKvFsm], "n1", ["list"]),
    (snapshot_after_growth, [KvFsm], "n1", ["capture", "close"]),
    (overdue_snapshot, [KvFsm], "n1", ["capture", "close"]),
    (corrupt_snapshot, [KvFsm, OnDiskKvFsm], "n1", ["capture", "close", "send"]),
    (new_member, [Streaming], "n1", ["stream", "chunks", "send"]),
    (new_member, [KvFsm, OnDiskKvFsm], "n1", ["list", "open", "send", "probe"]),
    (new_member, [OnDiskKvFsm], "n1", ["capture", *STORING]),
    (new_member, [KvFsm, OnDiskKvFsm], "n2", [*STORING, "open"]),
    (lagging_member, [KvFsm, OnDiskKvFsm], "n1", ["open", "send"]),
    (lagging_member, [KvFsm, OnDiskKvFsm], "n2", ["close"]),
    (user_restore, [KvFsm, OnDiskKvFsm], "n1", ["create", "write", "read back"]),
    (user_restore, [KvFsm], "n1", ["capture"]),
]


@pytest.mark.parametrize(
    ("procedure", "fsm", "id", "step", "has_effect"),
    [
        (procedure, fsm, id, step, has_effect)
        for procedure, machines, id, steps in CASES
        for fsm in machines
        for step in steps
        for has_effect in ([False, True] if step in ("close", "send") else [False])
    ],
)
def test_procedure_completes_without_a_restart(procedure, fsm, id, step, has_effect, fail_once):
    with RecoveryScript(fsm) as cluster:
        cluster.until(procedure(cluster, lambda _: fail_once(cluster, cluster.servers[id], step, has_effect)))
        if (
            procedure is corrupt_snapshot and has_effect
        ):  # The peer needed no second attempt to end the report.
            cluster.n1.raft.snapshot().result(5)

        check_recovered(cluster)


@either_state
@pytest.mark.parametrize("step", ["capture", *STORING])
def test_requested_snapshot_succeeds_at_the_same_index(step, fsm, fail_once):
    with RecoveryScript(fsm) as cluster:
        append(cluster, "b")
        fail_once(cluster, cluster.n1, step)
        with pytest.raises(RaftError, match="the first attempt fails"):
            cluster.n1.raft.snapshot().result(5)

        assert cluster.n1.raft.snapshot().result(5).index == 4

        check_recovered(cluster)


@pytest.mark.parametrize("step", ["capture", "close"])
def test_deleted_snapshots_are_replaced(step, fail_once, monkeypatch):
    monkeypatch.setattr(SimSnapshotStore, "still_reaches", lambda store, _: bool(store.list()), raising=False)
    with RecoveryScript(KvFsm) as cluster:
        cluster.until(scheduled_snapshot(cluster, lambda server: None))
        fail_once(cluster, cluster.n1, step)

        cluster.n1.disk.snapshots.clear()

        cluster.until(lambda: cluster.n1.disk.snapshots)
        check_recovered(cluster)


@either_state
def test_installed_snapshot_that_cannot_be_opened_again_is_read_from_the_spare_stream(fsm, fail_once):
    with RecoveryScript(fsm) as cluster:
        cluster.until(new_member(cluster, lambda peer: fail_once(cluster, peer, "open", skip=1)))


@pytest.mark.parametrize(
    ("fsm", "step"),
    [
        (KvFsm, "list"),
        *product([KvFsm, OnDiskKvFsm], ["open", "discard"]),
        *product([OnDiskKvFsm], ["restore", "commit", "sync", "checkpoint"]),
    ],
)
def test_second_start_finishes_an_install_without_the_leader(fsm, step, fail_once):
    with RecoveryScript(fsm) as cluster:
        lagging_member(cluster, lambda peer: cluster.crash_at(peer, "after snapshot"))
        n2 = cluster.servers["n2"]
        cluster.until(lambda: not n2.is_up)
        cluster.partition([n2])
        fail_once(cluster, n2, step)
        with pytest.raises(RaftError):
            cluster.restart(n2)

        for _ in range(2):
            cluster.restart(n2)
            assert cluster.has("ab")
            cluster.cut_power(n2)


def test_server_with_an_empty_disk_asks_each_peer_again(fail_once):
    with SimCluster(3, 1, config=CONFIG) as cluster:
        append(cluster, "a")
        server = follower(cluster)
        for _ in range(2):
            fail_once(cluster, server, "ask")

        cluster.wipe(server)
        cluster.restart(server)

        cluster.run_until(lambda: server.fsm.data and server.raft._state.hard_state.catch_up is None)


def test_leader_is_asked_again_to_lower_a_catch_up_target_that_no_log_reaches(fail_once):
    with RecoveryScript(KvFsm) as cluster:
        cluster.until(new_member(cluster, lambda server: None))
        server = cluster.servers["n2"]
        state = server.raft._state
        fail_once(cluster, server, "ask")

        state.save_hard_state(replace(state.hard_state, catch_up=CatchUpTarget(server.raft.term, 100)))

        cluster.run_until(lambda: state.hard_state.catch_up is None)


@either_state
def test_failed_restore_does_not_hold_back_commands(fsm, fail_once):
    with RecoveryScript(fsm) as cluster:
        is_complete = user_restore(cluster, lambda server: fail_once(cluster, server, "write"))
        assert not is_complete()

        assert cluster.submit(cluster.n1, encode_command("k", ("get",)), 0.1).value == "a"


def test_compaction_that_a_peer_has_held_back_is_resumed():
    with RecoveryScript(OnDiskKvFsm) as cluster:
        cluster.until(new_member(cluster, lambda server: None))
        cluster.freeze("n2")
        append(cluster, "c")
        cluster.n1.raft.snapshot().result(5)
        cluster.run(2.5)
        assert cluster.n1.disk.first_index

        cluster.thaw("n2")

        cluster.until(lambda: not cluster.n1.disk.first_index)


def test_verification_of_missed_entries_is_repeated(monkeypatch):
    with RecoveryScript(KvFsm) as cluster:
        cluster.until(new_member(cluster, lambda server: None))
        verify, runs = Verifier.verify, []

        def fail_first(*args, **kwargs):
            runs.append(verify(*args, **kwargs) if runs else RaftFuture(cluster.world))
            runs[0].try_set_exception(VerificationFailedError("the first attempt fails"))
            return runs[-1]

        monkeypatch.setattr(Verifier, "verify", fail_first)

        cluster.servers["n2"].raft._node.context.outcome_check.uncompared.add("n1")

        cluster.until(lambda: len(runs) > 1)
        assert runs[1].result(5).digests.keys() == {"n1", "n2"}
