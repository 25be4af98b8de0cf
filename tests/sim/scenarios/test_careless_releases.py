"""The short seeds of the releases workload, and single deployments on their cluster."""

import logging
from dataclasses import replace
from random import Random

import pytest

from pyraft import ConfigError
from pyraft.testing.scenario import FaultSpec, Scenario, run_scenario
from tests.fuzz.releases.careless import CarelessCluster
from tests.fuzz.releases.edits import EDITS, Code, draw_call
from tests.fuzz.scenarios import draw_scenario

OLD = Code(is_sqlite=False)
SECOND = OLD._replace(previous=OLD, has_migrate=True)


def careless(seed):
    return draw_scenario(seed, workload="releases", long=0)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2 * len(EDITS)))
def test_every_edit_passes(seed):
    assert run_scenario(careless(seed)).failure is None


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [10, 11], ids=["memory", "sqlite"])
def test_saved_scenario_is_reproducible(seed):
    first, second = run_scenario(careless(seed)), run_scenario(Scenario.from_json(careless(seed).to_json()))

    assert first.operations > 5
    assert first.digest == second.digest


def test_other_faults_are_rejected():
    with pytest.raises(ConfigError, match="use a long seed"):
        run_scenario(replace(careless(0), faults=(FaultSpec("crash"),)))


@pytest.fixture
def cluster():
    cluster = CarelessCluster(3, 0)
    cluster._release = cluster._release._replace(is_held=False, crash_rate=0)
    cluster.run_until(
        lambda: all(server.fsm.fsm._replicated.manifests for server in cluster.servers.values())
    )
    yield cluster
    cluster._stop_threads()


def deploy(cluster, code, ids=("n1", "n2", "n3")):
    for id in ids:
        cluster._installed[id] = code
        cluster.restart(id)


def call_directly(server, code):
    return server.raft.apply(draw_call(Random(0), code, 1)[0], forward=True)


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_direct_call_of_an_unknown_command_is_rejected(cluster):
    future = call_directly(cluster.leader(), OLD._replace(commands=("reserve",)))

    assert future.exception(10).kind == "ClassVersionTooLow"


@pytest.mark.parametrize(
    "code",
    [OLD._replace(commands=("reserve",)), SECOND._replace(compatible_with=2)],
    ids=["command", "version"],
)
def test_direct_call_is_checked_before_the_replay_reaches_the_manifest(cluster, code):
    cluster.servers["n1"].fsm_delay = 0.5
    deploy(cluster, code, ["n1"])

    error = call_directly(cluster.servers["n1"], code).exception(30)

    assert all(server.is_serving for server in cluster.servers.values())
    assert error.kind == "ClassVersionTooLow"


def test_direct_call_that_migrates_needs_a_command_that_the_members_have(cluster):
    deploy(cluster, SECOND)

    error = call_directly(cluster.leader(), SECOND._replace(commands=("reserve",))).exception(30)

    assert error.kind == "ClassVersionTooLow"
    assert call_directly(cluster.leader(), SECOND).exception(30) is None


def test_default_of_a_field_is_accepted_by_code_without_the_field(cluster):
    deploy(cluster, OLD._replace(fields=()), ["n1"])
    cluster.servers["n1"].raft.read_index(30).result()
    calls = (draw_call(Random(seed), OLD, 1) for seed in range(100))
    data = next(data for data, uses, _ in calls if "wrapping" not in uses)

    assert cluster.servers["n1"].raft.apply(data, forward=True).exception(30) is None


@pytest.mark.parametrize("through", ["n1", "n2"])
def test_default_of_a_later_version_needs_no_migration(cluster, through):
    code = SECOND._replace(parameters=("tip", "gift"))
    deploy(cluster, code, ["n1"])
    calls = (draw_call(Random(seed), code, 1) for seed in range(100))
    by_use = {1 in uses: data for data, uses, _ in calls}
    gateway = cluster._gateway(cluster.servers[through])

    assert gateway.apply(by_use[False], 20).exception(30) is None
    assert gateway.apply(by_use[True], 20).exception(30).kind == "ClassVersionTooLow"


@pytest.mark.quick
@pytest.mark.parametrize("stored", [OLD.stored, ("purchases", "notes")], ids=["same", "renamed"])
def test_refused_snapshot_is_expected_only_after_a_rename(cluster, monkeypatch, stored):
    cluster._release = cluster._release._replace(new=OLD._replace(stored=stored))
    violations = []
    monkeypatch.setattr(cluster.checker, "violate", lambda rule, text: violations.append(rule))
    logging.getLogger("pyraft").error("cannot take a snapshot until all members have replaced the attribute")

    assert violations == ["log"] * (stored == OLD.stored)
