"""The version gate in a new cluster, with a member down, and on a member that has not caught up."""

from contextlib import contextmanager, suppress
from itertools import takewhile

import pytest

from pyraft import (
    Client,
    CommandFailedError,
    ConfigError,
    NotAppliedError,
    OutcomeUnknownError,
    RaftState,
    Replicated,
    Store,
    command,
)
from pyraft.server import Server
from pyraft.store import SqliteFSM, commands, encode_call
from pyraft.store._duties.survey import PROBE_TIMEOUT, Features, find_lacking
from pyraft.store.versions import BASELINE, MAX_VERSION, raise_version
from tests.support.clusters import WAIT_TIMEOUT, config
from tests.support.deployments import Deployment
from tests.support.gateways import Scenario, followers, report_old_version, scenario
from tests.support.http_clusters import running
from tests.support.shop import TEA, CompatibleShopV2, Shop, ShopV2
from tests.support.simulated import QUICK

PUT = commands.write({"a": b"1"})
GATED = commands.delete_prefix("a")


def versions(sim):
    return {server.fsm.cluster_version for server in sim.cluster.servers.values() if server.is_up}


@contextmanager
def before_the_first_election(sim):
    with sim.cluster as cluster:
        cluster.run_until(lambda: all(server.is_serving for server in cluster.servers.values()))
        yield cluster


def test_members_are_listed_by_what_they_lack():
    full = {"max_cluster_version": 4, "max_class_version": 2, "has_store": True}
    members = {"a": full, "b": {}, "c": full | {"has_store": False}, "d": None, "e": None}

    assert find_lacking(Features(4, 2, True), members, may_be_silent={"e"}) == (
        ["b"],
        ["b"],
        ["b", "c"],
        ["d"],
        [],
    )
    assert find_lacking(Features(), members, may_be_silent=members).advice() == ""


def test_idle_new_cluster_takes_the_highest_version():
    with scenario() as sim:
        sim.cluster.run(2)

        assert versions(sim) == {MAX_VERSION}


@pytest.mark.usefixtures("patient_probes")
def test_first_command_of_a_new_cluster_is_applied_at_the_highest_version(tmp_path):
    with running(tmp_path) as servers, Client(servers[0].clients, timeout=WAIT_TIMEOUT) as client:
        client.put("a", b"1").result()

        assert max(server.fsm.cluster_version for server in servers) == MAX_VERSION


class InMemory(Replicated):
    @command
    def touch(self) -> None:
        pass


class OnDisk(SqliteFSM):
    schema = "CREATE TABLE items (name)"

    @command
    def touch(self) -> None:
        pass


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize("is_leader", [True, False])
@pytest.mark.parametrize("code", [InMemory, OnDisk])
def test_first_call_through_raft_apply_is_applied_at_the_highest_version(code, is_leader, has_store):
    sim = Deployment(has_store, code)
    with before_the_first_election(sim) as cluster:
        cluster.leader()
        cluster.run(1)
        sim.open_all()
        raft = (cluster.leader() if is_leader else followers(sim)[0]).raft
        sim.wait(raft.apply(call := encode_call(code.touch), timeout=10, forward=True))

        leader = cluster.leader().raft
        logs = map(leader._node.context.state.log.stored, range(1, leader.last_index + 1))
        earlier = takewhile(lambda log: log.data != call, logs)
        assert raise_version(MAX_VERSION) in [log.extensions for log in earlier]


@pytest.mark.usefixtures("lower_baseline")
@pytest.mark.parametrize("obstacle", ["old member", "member down", "leader declines"])
@pytest.mark.usefixtures("hidden_sessions")
def test_first_call_through_raft_apply_runs_if_the_version_does_not_rise(obstacle):
    sim = Deployment(code=InMemory)
    with before_the_first_election(sim) as cluster:
        cluster.leader()
        cluster.run(1)
        caller, other = followers(sim)
        sim.open_all()
        if obstacle == "old member":
            report_old_version(sim.gateway(other))
        elif obstacle == "member down":
            cluster.crash(other)
        else:
            cluster.leader().raft._node.context.founding.is_founder = False

        sim.wait(caller.raft.apply(encode_call(InMemory.touch), timeout=10, forward=True))
        assert max(versions(sim)) < MAX_VERSION


@pytest.mark.parametrize("ttl", [0, 60], ids=["direct", "proposal"])
@pytest.mark.usefixtures("hidden_sessions")
def test_commands_that_wait_for_the_version_of_a_new_cluster_keep_their_order(ttl):
    with scenario() as sim:
        gateway, cluster = sim.gateway(), sim.cluster
        futures = [gateway.apply(commands.add("n", 1), ttl=ttl) for _ in range(20)]

        def submit_while_they_are_released():
            while gateway.versions.current < MAX_VERSION:
                cluster.scheduler.switch()
            futures.extend(gateway.apply(commands.add("n", 1), ttl=ttl) for _ in range(20))

        cluster.scheduler.spawn("caller", submit_while_they_are_released, cluster.leader().group)
        cluster.run_until(lambda: len(futures) == 40)

        assert [sim.wait(future) for future in futures] == list(range(1, 41))


@pytest.mark.usefixtures("hidden_sessions")
def test_command_that_arrives_while_the_winner_takes_office_waits_for_the_version(monkeypatch):
    with scenario() as sim:
        gateway = sim.gateway()
        with monkeypatch.context() as patch:
            patch.setattr(type(gateway.raft), "state", RaftState.CANDIDATE)
            future = gateway.apply(PUT)
            assert not gateway._sessions.held._first_attempts

        sim.wait(future)
        assert gateway.versions.current == MAX_VERSION


@pytest.mark.usefixtures("hidden_sessions")
def test_waiting_command_fails_if_enabling_its_requirements_raises(monkeypatch):
    def enable(*_):
        raise ConfigError("the class cannot be loaded")

    with scenario() as sim:
        gateway = sim.gateway()
        monkeypatch.setattr(gateway._sessions._requirements, "enable", enable)
        assert gateway._sessions.held.is_holding()

        with pytest.raises(ConfigError, match="cannot be loaded"):
            sim.wait(gateway.apply(PUT))


@pytest.mark.parametrize("has_reported", [True, False])
@pytest.mark.usefixtures("hidden_sessions")
def test_new_cluster_has_every_feature_although_its_first_leader_dies_at_once(has_reported):
    sim = Scenario(3, 7, QUICK)
    with before_the_first_election(sim) as cluster:
        if has_reported:
            sim.open_all()
        first = cluster.leader()
        cluster.run_until(lambda: first.raft.commit_index >= 2)
        cluster.crash(first)
        assert versions(sim) == {1}
        sim.open_all()
        cluster.leader()
        cluster.run(3)
        # A member that never reported may be of an older release, so only a feature justifies the risk.
        assert versions(sim) == {MAX_VERSION if has_reported else 1}

        assert sim.wait(sim.gateway().apply(GATED)) == 0


@pytest.mark.usefixtures("hidden_sessions")
def test_cluster_that_was_created_with_an_older_member_waits_for_it(lower_baseline):
    sim = Scenario(3, 7, QUICK)
    with before_the_first_election(sim) as cluster:
        old = cluster.leader()
        sim.open_all()
        report_old_version(sim.gateway(old))
        sim.gateway(old).versions.tick = lambda is_leader: None
        cluster.run(0.5)
        cluster.crash(old)

        with pytest.raises(CommandFailedError, match=f"restart or remove {old.id}"):
            sim.wait(sim.gateway().apply(GATED))

        cluster.restart(old)
        cluster.run_until(lambda: old.is_serving)
        sim.open_all()
        cluster.run(3)
        assert versions(sim) == {lower_baseline}  # The rollback period applies.


def test_restarted_directory_keeps_the_rollback_period(tmp_path, monkeypatch, lower_baseline):
    with monkeypatch.context() as patch:
        patch.setattr("pyraft.store._duties.enabling.MAX_VERSION", lower_baseline)
        with running(tmp_path, 1) as (server,):
            server.client().put("a", b"1").result()
            address = server.raft.status().address

    with Server(tmp_path / "n1", id="n1", address=address, clients="127.0.0.1:0", config=config()) as server:
        server.client().put("a", b"2").result()

        assert server.fsm.cluster_version == lower_baseline


@pytest.mark.parametrize("code", [ShopV2, CompatibleShopV2])
def test_calls_do_not_each_wait_for_a_machine_that_is_off(code):
    sim = Deployment()
    with before_the_first_election(sim) as cluster:
        sim.open_all()
        sim.session = sim.open_session(600)
        sim.call(Shop.place, TEA)
        off, *others = cluster.servers.values()
        for server in others:
            sim.upgrade(server, code)
        cluster.partition([off], others)
        cluster.run(2)
        started = cluster.now

        for _ in range(10):
            with suppress(CommandFailedError):
                sim.call(code.place, TEA)

        assert cluster.now - started < 2 * PROBE_TIMEOUT  # In virtual time.
        cluster.heal()
        sim.upgrade(off, code)
        sim.call(code.place, TEA)
        assert sim.gateway().describe()["class_version"] == 2
        assert len(cluster.leader().fsm.fsm.orders) == (2 if code is ShopV2 else 12)


@contextmanager
def lagging(choose):
    """Yield a cluster with a member down, whose chosen members have restarted and apply nothing until released."""
    held = set()

    class HeldStore(Store):
        def apply_batch(self, logs):
            while server := next((server for server in held if server.fsm and server.fsm.fsm is self), None):
                server.raft._runtime.sleep(0.1)
            return super().apply_batch(logs)

    with scenario(size=5, store=HeldStore) as sim:
        sim.wait(sim.gateway().apply(PUT))
        sim.wait(sim.gateway().apply(GATED))
        sim.cluster.crash(followers(sim)[-1])
        chosen = choose(sim)
        for server in chosen:
            sim.cluster.crash(server)
            held.add(server)
            sim.cluster.restart(server)
        sim.cluster.run_until(lambda: all(server.is_serving and server.raft.leader_id for server in chosen))
        sim.open_all()
        assert {server.fsm.cluster_version for server in chosen} == {1}
        yield sim, held.clear
        held.clear()


@pytest.mark.usefixtures("oldest_rules")
def test_follower_that_has_not_caught_up_forwards_a_command_and_admits_no_older_server():
    with lagging(lambda sim: followers(sim)[:1]) as (sim, release):
        behind, old, *_ = followers(sim)
        gateway = sim.gateway(behind)
        assert sim.wait(gateway.apply(GATED)) == 0

        report_old_version(sim.gateway(old))
        added = gateway._sessions.vetting.add_if_supported(
            {old.id: old.raft.status().address}, gateway.refresh
        )
        sim.cluster.run(0.3)
        release()
        with pytest.raises(ConfigError, match=f"the cluster version is {BASELINE}"):
            sim.wait(added)


@pytest.mark.usefixtures("oldest_rules")
def test_cluster_that_has_not_caught_up_rejects_no_command_for_its_version():
    with lagging(lambda sim: [server for server in sim.cluster.servers.values() if server.is_up]) as (
        sim,
        release,
    ):
        for gateway in sim.gateway(), sim.gateway(next(server for server in followers(sim) if server.is_up)):
            with pytest.raises((NotAppliedError, OutcomeUnknownError)):
                sim.wait(gateway.apply(GATED, timeout=2))

        release()
        assert sim.wait(sim.gateway().apply(GATED)) == 0


def test_new_cluster_migrates_its_class_with_a_member_down():
    sim = Deployment(code=ShopV2)
    with before_the_first_election(sim) as cluster:
        sim.open_all()
        cluster.run(2)
        cluster.crash(cluster.leader())

        sim.wait(sim.gateway().apply(encode_call(ShopV2.place, TEA)))

        assert sim.gateway().describe()["class_version"] == 2
