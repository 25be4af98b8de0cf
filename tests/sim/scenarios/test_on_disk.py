"""Crashes and power losses around every durable step of an on-disk state machine."""

import itertools
from dataclasses import replace

import pytest

from pyraft import ConfigError, Log, RaftError, Sessions, SnapshotFailedError
from pyraft.store import read_answer
from pyraft.store.extensions import do, open_session
from pyraft.testing import SimCluster, Violation
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.conformance.common import captured_bytes
from pyraft.testing.faults import Crash, CrashAll
from pyraft.testing.faults.restore import restore
from pyraft.testing.harness.calls import call_api
from pyraft.testing.scenario import run_scenario
from pyraft.testing.sim_kv import OnDiskKvFsm
from tests.fuzz.options import FuzzOptions
from tests.fuzz.scenarios import draw_scenario
from tests.support.simulated_ledger import CHECKPOINTS, CONFIG, Ledger, append, either_crash, rows

BACKUP = b'{"k": "backup"}'


def value_on_disk(server):
    """Return the value that a crashed server has in its directory, before any log entry is replayed."""
    fsm = OnDiskKvFsm()
    fsm.open(str(server.disk.state.path))
    return fsm.data.get("k")


def crash_point(cluster):
    return next(event[3] for event in cluster.scheduler.events if event[2] == "crash point")


def wait_for_agreement(cluster, *values):
    """Wait until all servers have the same value, which must be one of ``values``."""

    def agree():
        cluster.revive_all()
        leader = cluster.current_leader()
        return leader is not None and all(
            server.is_serving
            and server.raft.applied_index == leader.raft.last_index
            and cluster.checker.seen(server.id).logs[-1].term == leader.raft.term
            for server in cluster.servers.values()
        )

    cluster.run_until(agree)
    (value,) = {server.fsm.data["k"] for server in cluster.servers.values()}
    assert value in values


# -- a user's state machine in the simulator --


@pytest.mark.promise
def test_sqlite_state_machine_survives_faults_and_leaves_no_files():
    faults = [Crash(0.3, 0.1), CrashAll(1.0, 0.1)]
    with SimCluster(3, 1, fsm=Ledger, config=CHECKPOINTS, faults=faults) as cluster:
        cluster.client(rate=20)
        cluster.run(3)
        cluster.check()
        paths = [server.disk.state.path for server in cluster.servers.values()]
        assert all(any(path.iterdir()) for path in paths)

    assert cluster.checker.coverage["state commits undone"] and cluster.checker.coverage["checkpoint stored"]
    assert not any(path.exists() for path in paths)


def test_run_with_sqlite_is_deterministic():
    def run():
        with SimCluster(3, 2, fsm=Ledger, config=CHECKPOINTS, faults=[Crash(0.2, 0.05)]) as cluster:
            cluster.client(rate=20)
            cluster.run(2)
            return cluster.scheduler.digest, [operation.output for operation in cluster.commands]

    first = run()

    assert first == run()
    assert len(first[1]) > 5


def test_power_loss_leaves_a_commit_since_the_last_sync_and_a_crash_leaves_the_last():
    left = {False: set(), True: set()}
    for seed, power_loss in itertools.product(range(12), left):
        with SimCluster(1, seed, fsm=OnDiskKvFsm, config=CONFIG) as cluster:
            append(cluster, "a")
            cluster.leader().raft.snapshot().result(5)
            for text in "bcd":
                append(cluster, text)
            cluster.crash("n1", power_loss)
            left[power_loss].add(value_on_disk(cluster.servers["n1"]))

    assert left[False] == {"abcd"}
    assert {"a", "abcd"} < left[True] <= {"a", "ab", "abc", "abcd"}


def test_wiped_disk_takes_the_state_with_it():
    with SimCluster(3, 1, fsm=OnDiskKvFsm, config=CONFIG) as cluster:
        append(cluster, "a")
        wait_for_agreement(cluster, "a")

        cluster.wipe("n2")

        assert value_on_disk(cluster.servers["n2"]) is None
        wait_for_agreement(cluster, "a")


def test_states_that_differ_are_found_by_their_digests():
    numbers = itertools.count()

    class Diverging(Ledger):
        __transient__ = ("numbers",)

        def execute(self, log):
            super().execute(Log(data=b"%d" % next(numbers)))

    with SimCluster(3, 1, fsm=Diverging, config=CONFIG) as cluster:
        cluster.apply(b"a")

        with pytest.raises(Violation, match="I5: the states of .* differ"):
            cluster.check()


def test_state_machine_that_forgets_its_metadata_is_found():
    class Forgetful(OnDiskKvFsm):
        def commit(self, metadata):
            super().commit({})

    with SimCluster(1, 1, fsm=Forgetful, config=CONFIG) as cluster:
        append(cluster, "a")

        with pytest.raises(Violation, match="I5: the state of n1 opened at entry 0"):
            cluster.restart("n1")


def test_session_client_finds_a_state_machine_that_forgets_the_sessions():
    class Forgetful(OnDiskKvFsm):
        def commit(self, metadata):
            super().commit({key: value for key, value in metadata.items() if key.startswith(b"raft/")})

    with SimCluster(1, 1, fsm=lambda: Sessions(Forgetful()), config=CONFIG) as cluster:
        cluster.client()
        cluster.run_until(lambda: cluster.history)
        cluster.restart("n1")

        with pytest.raises(Violation, match="I5: the session of c1 rejected entry .* SessionEndedError"):
            cluster.run(3)


@pytest.mark.parametrize("arguments", [{"point": "sync"}, {"times": 0}, {"server": "n9"}])
def test_invalid_crash_point_is_rejected(arguments):
    with SimCluster(1, 1, fsm=OnDiskKvFsm) as cluster, pytest.raises(ConfigError):
        cluster.crash_at(**{"server": "n1", **arguments})


# -- commits, checkpoints and compaction --


@either_crash
@pytest.mark.parametrize("side", ["before", "after"])
@pytest.mark.parametrize("step", ["commit", "sync", "checkpoint", "compaction"])
def test_command_counts_once_and_its_retry_gets_the_first_result(step, side, power_loss):
    """The cluster has one server, so that no peer can repair what the crash left."""
    with SimCluster(1, 3, fsm=lambda: Sessions(Ledger()), config=CHECKPOINTS) as cluster:
        server, names = cluster.servers["n1"], [b"%d" % number for number in range(1, 13)]
        session = read_answer(cluster.apply(Log(extensions=open_session(600))))
        cluster.run_until(
            lambda: server.fsm.cluster_version > 1
        )  # That entry must not be the one that crashes.
        server.raft.barrier().result(5)
        commands = [Log(data=name, extensions=do(session, int(name), 1)) for name in names]
        cluster.crash_at(server, f"{side} {step}", times=2, power_loss=power_loss)
        sent = 0
        while server.is_up:
            cluster.submit(server, commands[sent], 1.0)
            cluster.run(0.06)
            sent += 1

        cluster.restart(server)

        assert crash_point(cluster) == f"{side} {step}"
        cluster.leader().raft.barrier().result(5)
        assert rows(server.fsm.fsm) == names[:sent]
        assert [read_answer(cluster.apply(command)) for command in commands] == list(range(1, 13))
        assert rows(server.fsm.fsm) == names


# -- installing a snapshot --


@pytest.mark.nightly
@either_crash
def test_crash_at_each_step_of_an_install_leaves_the_old_state_or_the_new_one(power_loss):
    points, values = set(), set()
    for times in itertools.count(1):
        with SimCluster(3, 1, fsm=OnDiskKvFsm, config=CONFIG) as cluster:
            append(cluster, "old")
            wait_for_agreement(cluster, "old")
            follower = next(server for server in cluster.servers.values() if server is not cluster.leader())
            follower.raft.snapshot().result(5)
            cluster.crash(follower)
            append(cluster, "+new")
            cluster.leader().raft.snapshot().result(5)
            cluster.restart(cluster.leader())  # Its cache would still have the entries.
            cluster.partition([follower])
            cluster.leader().raft.barrier().result(5)
            for server in cluster.servers.values():
                if server is not follower:
                    server.raft.snapshot().result(5)
            cluster.restart(follower)
            cluster.crash_at(follower, times=times, power_loss=power_loss)
            cluster.heal()
            cluster.run(2)
            if follower.is_up:
                break
            points.add(crash_point(cluster))
            values.add(value_on_disk(follower))

            cluster.restart(follower)

            wait_for_agreement(cluster, "old+new")

    assert values == {"old", "old+new"}
    steps = ["snapshot", "restore", "install", "sync", "checkpoint", "snapshot removal"]
    assert points >= {f"{side} {step}" for step in steps for side in ("before", "after")}


def test_leader_compacts_its_whole_log_once_a_rebuilt_peer_has_caught_up():
    with SimCluster(3, 1, fsm=OnDiskKvFsm, config=replace(CHECKPOINTS, snapshot_threshold=1)) as cluster:
        append(cluster, "a")
        leader = cluster.leader()
        follower = next(server for server in cluster.servers.values() if server is not leader)
        cluster.run(1)
        cluster.wipe(follower)
        wait_for_agreement(cluster, "a")
        assert cluster.checker.seen(follower.id).got_snapshot

        append(cluster, "b")

        cluster.run_until(lambda: not leader.disk.first_index, 5)


# -- the trial of a backup --


@pytest.mark.nightly
@either_crash
@pytest.mark.parametrize("servers", [1, 3])
def test_crash_at_each_step_of_a_backup_trial_leaves_the_old_state_or_the_backup(servers, power_loss):
    points = set()
    for times in itertools.count(1):
        with SimCluster(servers, 1, fsm=OnDiskKvFsm, config=CONFIG) as cluster:
            append(cluster, "old")
            leader = cluster.leader()
            leader.raft.snapshot().result(5)
            cluster.crash_at(leader, times=times, power_loss=power_loss)
            is_acknowledged = restore(cluster, leader, BACKUP).error is None
            cluster.run(1)
            if leader.is_up:
                break
            points.add(crash_point(cluster))
            is_stored = any(stored.data == BACKUP for stored in leader.disk.snapshots)
            value = value_on_disk(leader)
            assert value in ("old", "backup")

            cluster.restart(leader)

            if is_acknowledged:
                wait_for_agreement(cluster, "backup")
            elif value == "old" and not is_stored:
                wait_for_agreement(cluster, "old")
            else:
                wait_for_agreement(cluster, "old", "backup")

    steps = ["restore", "snapshot", "install", "sync", "checkpoint"]
    assert points >= {f"{side} {step}" for step in steps for side in ("before", "after")}


def test_backup_that_the_state_machine_rejects_leaves_the_old_state():
    with SimCluster(1, 1, fsm=Ledger, config=CHECKPOINTS) as cluster:
        cluster.apply(b"a")
        leader = cluster.leader()
        backup = captured_bytes(leader.fsm.snapshot())
        cluster.apply(b"b")

        assert isinstance(restore(cluster, leader, backup[: len(backup) // 2]).error, SnapshotFailedError)

        assert cluster.apply(b"c") == 3
        cluster.crash(leader, power_loss=True)
        cluster.restart(leader)
        assert cluster.apply(b"d") == 4
        assert rows(leader.fsm) == [b"a", b"b", b"c", b"d"]


def test_leadership_lost_during_a_backup_trial_leaves_the_old_state():
    with SimCluster(3, 1, fsm=OnDiskKvFsm, config=CONFIG) as cluster:
        append(cluster, "old")
        leader = cluster.leader()
        leader.restore_delay = 2.0

        def isolate_during_the_trial():
            cluster.scheduler.wait_until(lambda: cluster.checker.seen(leader.id).restores)
            cluster.partition([leader])

        cluster.scheduler.spawn("partition", isolate_during_the_trial)
        assert isinstance(restore(cluster, leader, BACKUP).error, RaftError)
        cluster.run(3)
        cluster.heal()

        assert cluster.checker.coverage["backup taken back"] == 1
        assert append(cluster, "+new") == "old+new"
        wait_for_agreement(cluster, "old+new")
        assert leader.incarnation == 1


# -- seeds --


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [1, 9])
def test_seed_of_the_on_disk_workload(seed):
    result = run_scenario(draw_scenario(seed, seconds=5, workload="on-disk", long=1))

    if result.failure is not None:
        raise result.failure
    assert result.operations and result.coverage["checkpoint stored"]
    assert result.coverage["session command repeated"]


def test_default_run_adds_the_on_disk_workload_to_every_fourth_seed():
    workloads = [[scenario.workload for scenario in FuzzOptions(long=1).scenarios(seed)] for seed in range(4)]

    assert workloads == [["core", "service"]] * 3 + [["core", "service", "on-disk"]]


def test_checker_rejects_a_failed_sync_that_no_fault_explains(start, monkeypatch):
    cluster = start(servers=1, seed=1, fsm=OnDiskKvFsm)
    leader = cluster.leader()
    monkeypatch.setattr(leader.raft._node.context.fsm.disk, "_sync", lambda: 1 / 0)

    with pytest.raises(Violation, match=r"I11: .* unexpected error: FSMFailedError"):
        call_api(cluster, leader, ApiCallKind.SNAPSHOT, lambda raft: raft.snapshot(), 5)
