"""A position is synced before it is published, and published before it is used."""

from itertools import count

import pytest

from pyraft.core.apply.record.replay import _decode
from pyraft.testing.sim.stores import SimRecordFile
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm, encode_command
from tests.support.recovery_scripts import PROCEDURES, RecoveryScript, either_state, new_member
from tests.support.simulated_ledger import append


def check_positions(cluster, server):
    """Compare what the threads of ``server`` can see with what a power loss would leave."""
    state, disk, durable = server.raft._state, server.disk, cluster.checker.seen(server.id)
    checkpoint = durable.disk.checkpoint.index if durable.disk.checkpoint else 0
    base = max([checkpoint, *(stored.meta.index for stored in disk.snapshots)])
    assert state.hard_state.term <= durable.hard_state.term
    assert state.log.snapshot.index <= base
    assert disk.first_index <= base + 1
    assert server.raft.applied_index <= state.commit_index <= max(base, disk.last_index)
    if disk.state is not None:
        assert (state.checkpoint.index if state.checkpoint else 0) <= checkpoint <= disk.state.synced.index
        assert server.raft.applied_index <= disk.state.index
        if server.raft.applied_index >= state.log.snapshot.index:
            assert state.log.snapshot.index <= disk.state.synced.index
    if disk.in_flight and disk.in_flight.delete and not disk.in_flight.logs:
        # A thread that misses a deleted entry must find the snapshot that replaces it.
        assert disk.in_flight.delete[1] <= state.log.snapshot.index
        assert not 0 < state.log.first_index <= disk.in_flight.delete[1]


def watch_positions(cluster, server):
    """Slow down the writes of ``server``, and check its positions at the start and in the middle of each."""

    def check():
        if server.is_serving:
            check_positions(cluster, server)

    def write_slowly():
        check()
        # Several writes to the log fit into the sync of a state or a snapshot, so they can overtake it.
        cluster.scheduler.sleep(0.02 if server.disk.in_flight else 0.15)
        check()
        return 0.001

    server.disk.draw_commit_time = write_slowly


@either_state
@pytest.mark.parametrize("procedure", PROCEDURES)
def test_no_position_is_ahead_of_a_slow_disk(procedure, fsm):
    with RecoveryScript(fsm) as cluster:
        watch_positions(cluster, cluster.n1)
        cluster.until(procedure(cluster, lambda server: watch_positions(cluster, server)))

        for server in cluster.servers.values():
            cluster.cut_power(server)
            cluster.restart(server)

        cluster.until(lambda: cluster.has("ab"))


@either_state
def test_commands_that_are_applied_during_a_sync_do_not_count_as_synced(fsm):
    with RecoveryScript(fsm) as cluster:
        cluster.until(new_member(cluster, lambda server: None))
        for server in cluster.servers.values():
            watch_positions(cluster, server)
        for number in range(30):
            append(cluster, "c")
            if number % 10 == 0:
                cluster.n1.raft.snapshot()
        cluster.until(lambda: cluster.has("ab" + 30 * "c"))


def crash_after(cluster, server, steps):
    cluster.crash_at(server, times=steps)
    at_point = server.disk.at_point
    server.disk.at_point = lambda point: point.startswith("after") and at_point(point)


@pytest.mark.parametrize(
    ("fsm", "crashes"), [(KvFsm, "power"), (OnDiskKvFsm, "power"), (OnDiskKvFsm, "process, power")]
)
@pytest.mark.parametrize("procedure", [each for each in PROCEDURES if each is not new_member])
def test_procedure_completes_after_a_crash_at_each_step(procedure, crashes, fsm):
    """After the death of a process, the next start finds data that it must sync before it relies on it."""

    def crashes_at(step):
        with RecoveryScript(fsm) as cluster:
            is_complete = procedure(cluster, lambda server: crash_after(cluster, server, step))
            *_, server = cluster.servers.values()
            cluster.until(lambda: not server.is_up or is_complete())
            if server.is_up:
                return False
            watch_positions(cluster, server)
            for crash in crashes.split(", "):
                if crash == "power":
                    cluster.cut_power(server)
                cluster.restart(server)
                check_positions(cluster, server)
            cluster.until(lambda: cluster.has("ab") or is_complete())
            return True

    assert next(step for step in count(1) if not crashes_at(step)) > 2


@either_state
def test_outcome_is_recorded_after_its_commit_and_before_its_caller_is_told(fsm, monkeypatch):
    with RecoveryScript(fsm) as cluster:
        n1, write, recorded = cluster.n1, SimRecordFile.append, []

        def record(file, data):
            (frame,) = _decode(data)
            committed = n1.disk.state.index if cluster.is_on_disk else n1.raft.commit_index
            recorded.append((n1.raft.applied_index, frame.last, committed, future.done()))
            write(file, data)

        monkeypatch.setattr(SimRecordFile, "append", record)
        future = n1.raft.apply(encode_command("k", ("get",)))
        future.result(5)

        assert recorded == [(3, 4, 4, False)]


@either_state
def test_commit_index_is_published_after_the_write_of_the_log_checksum(fsm):
    with RecoveryScript(fsm) as cluster:
        n1, seen = cluster.n1, []
        n1.raft._state.next_checksum_save = 4
        n1.disk.draw_commit_time = lambda: seen.append(n1.raft.commit_index) or 0.001

        append(cluster, "b")

        assert seen == [3, 3]
