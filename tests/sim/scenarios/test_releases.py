"""The workload that deploys the releases of an application."""

from dataclasses import replace

import pytest

from pyraft import ConfigError
from pyraft.core.snapshot.peer_streams import PeerStreams
from pyraft.testing.scenario import FaultSpec, Scenario, run_scenario
from pyraft.testing.sim_kv import KvFsm
from tests.fuzz.options import FuzzOptions
from tests.fuzz.releases import application
from tests.fuzz.releases.cluster import ReleaseCluster
from tests.fuzz.scenarios import draw_scenario
from tests.support.simulated import follower


def short(seed, **changes):
    return replace(draw_scenario(seed, servers=3, seconds=8, workload="releases", long=1), **changes)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [0, 1], ids=["memory", "sqlite"])
def test_rollout_passes_and_is_reproducible(seed):
    first, second = run_scenario(short(seed)), run_scenario(Scenario.from_json(short(seed).to_json()))

    assert first.failure is None
    assert first.operations > 10
    assert first.digest == second.digest


@pytest.mark.nightly
def test_sqlite_state_is_streamed_to_a_server_that_lost_its_disk(monkeypatch):
    add, streams = PeerStreams.add, []
    monkeypatch.setattr(PeerStreams, "add", lambda *args: streams.append(add(*args)) or streams[-1])
    config = {**short(1).config, "snapshot_interval": 0.1, "snapshot_threshold": 1, "trailing_logs": 0}

    assert run_scenario(short(1, config=config, faults=(FaultSpec("wiped disk", 1, 0.1),))).failure is None
    assert any(streams)


@pytest.mark.nightly
@pytest.mark.parametrize(("seed", "storage"), [(0, application._InMemory), (1, application._InSqlite)])
@pytest.mark.parametrize("times", [0, 2])
def test_migration_that_does_not_run_exactly_once_is_detected(monkeypatch, seed, storage, times):
    convert = storage.convert
    monkeypatch.setattr(storage, "convert", lambda self, factor: convert(self, factor**times))

    assert run_scenario(short(seed, faults=())).invariant in ("outcome", "linearizability")


@pytest.mark.nightly
def test_graceful_stop_leaves_the_gateway_to_its_owner():
    assert run_scenario(short(2, faults=(FaultSpec("stop", 0.5, 0.1),))).failure is None


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"fsm": "app:Shop"}, "cannot be combined with fsm"),
        ({"preempt_lines": 0.1}, "omit preempt_lines"),
        ({"faults": (FaultSpec("failing FSM"),)}, "does not support the fault"),
        ({"workload": "core", "faults": (FaultSpec("older backups"),)}, "does not support the fault"),
    ],
)
def test_unsupported_option_is_rejected(changes, message):
    with pytest.raises(ConfigError, match=message):
        short(0, **changes)


def test_state_machine_factory_is_rejected():
    with pytest.raises(ConfigError, match="runs its own application"):
        run_scenario(short(0), KvFsm)


def test_all_faults_are_the_supported_ones():
    faults = FuzzOptions(workload="releases", faults=("all",)).scenario(0).faults

    assert {"crash", "lost disk", "cut clients"} <= {fault.kind for fault in faults}


@pytest.mark.parametrize(("preempt_lines", "seeds"), [(None, [4, 9]), (0.1, [])])
def test_default_run_adds_the_workload_to_every_fifth_seed(preempt_lines, seeds):
    options = FuzzOptions(preempt_lines=preempt_lines, long=1)

    assert [seed for seed in range(10) if options.scenarios(seed)[-1].workload == "releases"] == seeds


@pytest.mark.nightly
def test_compatible_call_is_not_converted_while_another_call_migrates():
    assert run_scenario(draw_scenario(390, seconds=8, workload="releases", long=1)).failure is None


def test_leader_that_replays_a_migration_does_not_refuse_a_call_that_the_cluster_can_run():
    def deploy(release, *servers):
        for server in servers:
            cluster._installed[server.id] = application.ledger_class(cluster.variant, release)
            cluster.revive(server)

    def deposit(release, amount):
        method, calls = application.ledger_class(cluster.variant, release).deposit, []
        cluster._on_clients("no answer", 30, lambda actor: calls.append(actor.call(method, amount)))
        return calls[0].error

    with ReleaseCluster(3, 0, 1e9) as cluster:
        cluster.variant = application.Variant(False, (1, 1, 2), False)
        deploy(2, *cluster.servers.values())
        cluster.client(left_out=range(10**9))
        cluster._stop_actors(30)
        assert [deposit(release, amount) for release, amount in [(1, 1), (1, 2), (1, 3), (2, 4)]] == [
            None
        ] * 4
        slow = follower(cluster)
        slow.fsm_delay = 0.1
        deploy(3, slow)
        cluster.run_until(lambda: slow.fsm.cluster_version > 1)
        leader = cluster.leader()
        cluster.scheduler.spawn("transfer", lambda: leader.raft.leadership_transfer(slow.id), leader.group)
        cluster.run_until(lambda: cluster.current_leader() is slow)

        assert deposit(3, 5) is None
