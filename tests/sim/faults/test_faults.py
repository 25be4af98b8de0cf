"""Tests for the effect of each fault, the validation of its arguments, and the detection of lost writes."""

import math
import random
from itertools import pairwise

import pytest

from pyraft.errors import ConfigError, CorruptStoreError
from pyraft.fsm import BatchingFSM
from pyraft.log import Log
from pyraft.testing import KvFsm, Violation, draw_faults
from pyraft.testing.faults.disk import LostDisk
from pyraft.testing.faults.network import BridgePartition, FlappingPartition, HalfDeafLeader
from pyraft.testing.faults.process import FreezeAll, HeldAfterClockRead, RaisingFsm, RestartStorm, SlowRestart
from pyraft.testing.faults.profiles import EXPERIMENTS, KINDS, PROFILES, STANDALONE
from pyraft.testing.faults.replication import (
    CrashBeforeAck,
    CrashInSnapshot,
    CrashWithUncommitted,
    CutNewLeader,
    LateEntries,
    OldSessionReplies,
    StarveAtQueue,
    StopUnderLoad,
    ThawAtCommit,
    TwoLogs,
)
from pyraft.testing.faults.targeted import TargetedFault
from pyraft.testing.scenario import KIND_OF, FaultSpec
from pyraft.testing.sim.disk import SimDisk
from pyraft.testing.sim.runtime import SimRuntime
from pyraft.testing.sim.scheduler import Scheduler
from pyraft.testing.sim.stores import SimStore
from pyraft.testing.sim.tasks import TaskGroup
from pyraft.testing.sim_kv import CommandRefused, encode_command
from tests.support.simulated import check_outcome


@pytest.fixture
def start(start):
    def start_with_clients(*faults, servers=3, seed=1, clients=2, **kwargs):
        cluster = start(servers, seed, faults=faults, **kwargs)
        for _ in range(clients):
            cluster.client(rate=20)
        return cluster

    return start_with_clients


def happened(cluster, word):
    """Return the text of each scheduler event that contains ``word``."""
    texts = [" ".join(map(str, event[2:])) for event in cluster.scheduler.events]
    return [text for text in texts if word in text]


def unreachable(cluster):
    """Return the pairs of servers in which the first cannot reach the second."""
    servers = cluster.servers.values()
    return {
        (a.id, b.id)
        for a in servers
        for b in servers
        if a is not b and not cluster.network.reachable(a.address, b.address)
    }


def strike(fault, cluster):
    """Inject the fault immediately."""
    fault.begin(cluster, random.Random(1))
    fault.strike(cluster, random.Random(1))


def relent(fault, cluster):
    fault.relent(cluster, random.Random(1))


def quiet(kind):
    """Return a fault that is injected only when the test triggers it."""
    return kind(every=1e6, lasting=1e6)


@pytest.mark.parametrize("kind", [kind for kind in (*KINDS, *STANDALONE) if issubclass(kind, TargetedFault)])
def test_fault_that_waits_for_a_situation_works_with_a_single_server(start, kind):
    cluster, fault = start(servers=1), quiet(kind)
    cluster.leader()

    strike(fault, cluster)
    cluster.run(0.5)
    relent(fault, cluster)

    assert cluster.leader().raft.barrier().exception(5) is None


# -- networks --


def test_bridge_partition_separates_two_halves_and_reaches_both(start):
    cluster, fault = start(servers=5), quiet(BridgePartition)

    strike(fault, cluster)

    cut = unreachable(cluster)
    cut_ends = {one for link in cut for one in link}
    assert len(cut) == 8
    assert len(cut_ends) == 4
    relent(fault, cluster)
    assert not unreachable(cluster)


def test_one_way_partition_blocks_one_direction_of_the_leader(start):
    cluster, fault = start(servers=3), quiet(HalfDeafLeader)
    leader = cluster.leader()

    strike(fault, cluster)

    cut = unreachable(cluster)
    assert len(cut) == 2
    assert {src for src, _ in cut} == {leader.id} or {dst for _, dst in cut} == {leader.id}
    relent(fault, cluster)
    assert not unreachable(cluster)


def test_flapping_partition_is_injected_and_healed_repeatedly(start):
    cluster, fault = start(servers=3), quiet(FlappingPartition)
    seen = []

    strike(fault, cluster)
    for _ in range(200):
        cluster.run(0.01)
        seen.append(bool(unreachable(cluster)))

    changes = sum(1 for before, now in pairwise(seen) if before != now)
    assert changes >= 3
    relent(fault, cluster)
    cluster.run(2)
    assert not unreachable(cluster)


def test_healing_one_partition_leaves_the_others_in_place(start):
    cluster = start(servers=3)
    cluster.network.cut("mine", [("n1:7000", "n2:7000")])
    cluster.network.cut("yours", [("n2:7000", "n3:7000")])

    cluster.network.remove_cut("mine")

    assert unreachable(cluster) == {("n2", "n3")}


# -- processes --


@pytest.mark.nightly
def test_restart_storm_crashes_one_server_repeatedly(start):
    cluster, fault = start(), quiet(RestartStorm)
    cluster.leader()

    strike(fault, cluster)
    cluster.run(3)
    relent(fault, cluster)

    assert max(server.incarnation for server in cluster.servers.values()) > 4
    cluster.check()


@pytest.mark.nightly
def test_a_slow_restart_boots_on_a_slow_disk(start):
    cluster, fault = start(), quiet(SlowRestart)
    cluster.leader()

    strike(fault, cluster)

    [restarted] = [server for server in cluster.servers.values() if server.incarnation == 2]
    assert restarted.disk.slow_by > 0
    relent(fault, cluster)
    assert restarted.disk.slow_by == 0
    cluster.check()


def test_nothing_is_committed_while_all_servers_are_paused(start):
    cluster, fault = start(), quiet(FreezeAll)
    cluster.leader()
    strike(fault, cluster)
    before = len(cluster.checker.committed)

    cluster.run(3)
    assert len(cluster.checker.committed) == before

    relent(fault, cluster)
    cluster.run(3)
    assert len(cluster.checker.committed) > before
    check_outcome(cluster)


@pytest.mark.nightly
def test_thread_is_paused_after_reading_the_clock(start):
    cluster, fault = start(), quiet(HeldAfterClockRead)
    cluster.leader()
    strike(fault, cluster)
    server = next(server for server in cluster.servers.values() if server.clock.held_after_read)
    server.clock.held_after_read = lambda: 0.25
    runtime = SimRuntime(cluster.scheduler, TaskGroup("looker"), server.clock)
    read = []

    def look():
        read.append((runtime.now(), server.clock.read()))
        read.append((runtime.wall_time_ns(), 0))
        read.append((0, server.clock.read()))

    cluster.scheduler.spawn("looker", look, runtime.group)
    cluster.run(1)

    (acted_on, shown), _, (_, later) = read
    assert shown - acted_on >= 0.24
    assert later - shown >= 0.24
    relent(fault, cluster)
    assert server.clock.held_after_read is None
    cluster.check()


# -- disks --


def filled_disk():
    disk = SimDisk(Scheduler(seed=1), "n1")
    store = SimStore(disk, SimRuntime(disk._scheduler, TaskGroup("n1")))
    store.store_logs([Log(index, 1, data=b"x") for index in range(1, 6)])
    return disk, store


@pytest.mark.parametrize("damage", ["misdirect_write", "lose_write", "flip_bit"])
def test_corrupt_record_is_never_returned_as_an_entry(damage):
    disk, store = filled_disk()

    index = getattr(disk, damage)(3)

    assert index == 3
    with pytest.raises(CorruptStoreError, match="entry 3"):
        store.get_log(3)
    assert store.get_log(2).index == 2


def test_truncated_store_is_rejected_and_a_wiped_store_opens():
    disk, _ = filled_disk()
    disk.is_truncated = True

    with pytest.raises(CorruptStoreError, match="is truncated"):
        SimStore(disk, SimRuntime(disk._scheduler, TaskGroup("n1")))

    disk.wipe()
    assert SimStore(disk, SimRuntime(disk._scheduler, TaskGroup("n1"))).last_index() == 0


@pytest.mark.parametrize("seed", range(6))
def test_server_recovers_from_a_lost_disk(start, seed):
    cluster, fault = start(seed=seed), quiet(LostDisk)
    cluster.leader()
    cluster.run(1)

    fault.begin(cluster, random.Random(seed))
    fault.strike(cluster, random.Random(seed))
    cluster.run(1)
    relent(fault, cluster)

    check_outcome(cluster)
    coverage = cluster.checker.coverage
    assert coverage["disk wiped"] - coverage.get("removed server renewed", 0) == 1


@pytest.mark.parametrize("kind", EXPERIMENTS)
def test_disk_that_loses_synced_writes_is_detected(start, kind):
    cluster = start(kind(every=2.0, lasting=0.2))

    with pytest.raises(Violation, match="I8|I9|I7|I6"):
        cluster.run(20)


@pytest.mark.parametrize(("kind", "most"), [(EXPERIMENTS[0], 1), (EXPERIMENTS[1], 100)])
def test_power_loss_discards_unsynced_writes(kind, most):
    undone = set()
    for seed in range(20):
        disk = SimDisk(Scheduler(seed), "n1")
        disk.sync = kind.sync
        store = SimStore(disk, SimRuntime(disk._scheduler, TaskGroup("n1")))
        for number in range(10):
            store.set(b"key", b"%d" % number)
        disk.lose_power()
        undone.add(9 - int(disk.value(b"key") or b"-1"))

    assert max(undone) <= most
    assert max(undone) >= min(most, 2)


# -- state machines --


class BatchingKv(BatchingFSM):
    def __init__(self):
        self.kv = KvFsm()

    def apply_batch(self, logs):
        return [self.kv.apply(log) for log in logs]

    def snapshot(self):
        return self.kv.snapshot()

    def restore(self, source):
        self.kv.restore(source)


@pytest.mark.parametrize("fsm", [KvFsm, BatchingKv])
def test_fsm_error_reaches_the_client_and_the_servers_keep_running(start, fsm):
    cluster = start(quiet(RaisingFsm), clients=0, fsm=fsm)
    cluster.leader()
    applied, refused = {}, set()
    for number in range(60):
        command = encode_command(f"x{number}", ("put", "1"))
        try:
            cluster.apply(command)
            applied[f"x{number}"] = "1"
        except CommandRefused as error:
            assert error.command == command
            refused.add(error.has_applied)
            if error.has_applied:
                applied[f"x{number}"] = "1"

    assert refused == {True, False}
    leader = cluster.leader()
    state = leader.fsm.kv if fsm is BatchingKv else leader.fsm
    assert {key: state.data[key] for key in state.data if key.startswith("x")} == applied
    assert all(server.is_serving and server.incarnation == 1 for server in cluster.servers.values())
    cluster.crash(leader)  # The restarted server applies all commands again.
    check_outcome(cluster)


# -- targeted faults --


@pytest.mark.parametrize(
    ("kind", "servers", "word"),
    [
        (CrashWithUncommitted, 3, "crashed with uncommitted entries"),
        (CrashBeforeAck, 3, "crashes before responding"),
        (CrashInSnapshot, 3, "crashes while finalizing a snapshot"),
        (CutNewLeader, 3, "partitioned when elected"),
        (ThawAtCommit, 3, "thaw"),
        (OldSessionReplies, 3, "holds net-"),
        (StarveAtQueue, 3, "starved with proposals queued"),
        (StopUnderLoad, 3, "stops under load"),
    ],
)
def test_targeted_fault_reaches_its_trigger(start, kind, servers, word):
    cluster = start(kind(every=0.5, lasting=6.0), servers=servers, clients=4)

    cluster.run_until(lambda: happened(cluster, word), 10)
    cluster.run(2)  # The fault's script continues after its trigger.

    check_outcome(cluster)


def test_two_logs_fault_causes_an_uncommitted_suffix_to_be_replaced(start):
    cluster = start(TwoLogs(every=0.5, lasting=20.0), servers=5, clients=4)

    cluster.run_until(lambda: cluster.checker.coverage.get("uncommitted suffix replaced"), 20.0)

    check_outcome(cluster)


def test_a_former_leaders_entries_arrive_in_a_later_term(start):
    cluster = start(LateEntries(every=0.5, lasting=20.0))
    cluster.leader()
    cluster.run(2)

    cluster.crash(cluster.leader())
    cluster.run(6)

    assert cluster.network.counts["again"] > 0
    check_outcome(cluster)


def test_old_leader_resumes_after_the_next_leader_commits(start):
    cluster, fault = start(clients=4), quiet(ThawAtCommit)
    old = cluster.leader()
    term = old.raft.term

    fault.begin(cluster, random.Random(3))
    fault.strike(cluster, random.Random(3))
    cluster.run_until(lambda: old.is_frozen)
    cluster.run_until(lambda: not old.is_frozen)

    assert max(server.raft.term for server in cluster.servers.values() if server is not old) > term
    relent(fault, cluster)
    check_outcome(cluster)


# -- invalid arguments and fault profiles --


@pytest.mark.parametrize("what", ["every", "lasting"])
@pytest.mark.parametrize("seconds", [-1, 0, -0.5, math.nan, math.inf, -math.inf, "3", None, True])
@pytest.mark.parametrize("kind", [KINDS[0], CrashWithUncommitted])
def test_invalid_interval_or_duration_is_rejected(kind, what, seconds):
    with pytest.raises(
        ConfigError, match=f"{kind.name}: {what} must be a positive number of seconds, got {seconds!r}"
    ):
        kind(**{what: seconds})


@pytest.mark.parametrize("name", ["x", "", "Crash", None])
def test_unknown_fault_error_lists_the_known_faults(name):
    with pytest.raises(ConfigError, match=r"unknown fault .*; the faults are .*crash.*two logs"):
        FaultSpec(name)


def test_every_fault_has_a_name_and_a_docstring():
    for kind in (*KINDS, *EXPERIMENTS):
        assert KIND_OF[kind.name] is kind
        assert kind.__doc__


def test_unknown_profile_error_lists_the_known_profiles():
    with pytest.raises(ConfigError, match=r"unknown profile 'calm'; choose from crashes, partitions"):
        draw_faults(random.Random(1), "calm")


def test_default_mix_draws_every_fault_except_the_experimental_ones():
    drawn = {type(fault) for seed in range(300) for fault in draw_faults(random.Random(seed))}

    assert drawn == set(KINDS)


@pytest.mark.nightly
@pytest.mark.parametrize("profile", PROFILES)
def test_cluster_makes_progress_under_each_profile(start, profile):
    cluster = start(*draw_faults(random.Random(5), profile), servers=5, seed=5)

    cluster.run(4)
    cluster.check()

    assert sum(1 for operation in cluster.history if operation.returned < math.inf) > 10
