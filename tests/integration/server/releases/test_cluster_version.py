"""How the leader raises the cluster version, and the features that depend on it."""

import threading

import pytest

from pyraft import Client, CommandFailedError, ConfigError, Log, Store, UnsupportedProtocolError
from pyraft.cli.main import main
from pyraft.store import commands, extensions, read_answer
from pyraft.store._duties.survey import Features
from pyraft.store.versions import BASELINE, MAX_VERSION
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.gateways import followers, report_old_version, scenario
from tests.support.http_clusters import running, send_http

pytestmark = pytest.mark.usefixtures("oldest_rules")


def versions(sim):
    sim.cluster.run(1)
    return {server.fsm.cluster_version for server in sim.cluster.servers.values() if server.is_up}


def put_with_ttl(sim, key="a"):
    return sim.wait(sim.gateway().apply(commands.write({key: b"1"}, bound=True), ttl=86_400))


def test_version_stays_until_a_command_needs_it_and_survives_a_restart():
    with scenario() as sim:
        revision = put_with_ttl(sim)
        assert versions(sim) == {1}

        sim.wait(sim.gateway(followers(sim)[0]).apply(commands.replace("a", b"2", revision)))

        assert versions(sim) == {BASELINE}
        server = followers(sim)[0]
        sim.wait(server.raft.snapshot())
        sim.cluster.crash(server)
        sim.cluster.restart(server)
        assert versions(sim) == {BASELINE}


def test_version_rises_by_itself_after_the_rollback_period(monkeypatch):
    monkeypatch.setattr("pyraft.store._duties.enabling._POLL_SECONDS", 1.0)
    monkeypatch.setattr("pyraft.store._duties.enabling._ROLLBACK_SECONDS", 6.0)
    with scenario() as sim:
        sim.cluster.run(2)
        upgrade = report_old_version(sim.gateway(followers(sim)[0]))
        sim.cluster.run(8)
        assert versions(sim) == {1}

        upgrade()
        sim.cluster.run(3)
        assert versions(sim) == {1}  # The period started again with the last upgrade.

        sim.cluster.run(5)
        assert versions(sim) == {MAX_VERSION}


def test_a_former_leader_waits_for_the_whole_period_after_a_rollback_that_it_missed(monkeypatch):
    monkeypatch.setattr("pyraft.store._duties.enabling._ROLLBACK_SECONDS", 6.0)
    monkeypatch.setattr("pyraft.store._duties.enabling._POLL_SECONDS", 1.0)

    def lead(server):
        sim.wait(sim.cluster.leader().raft.leadership_transfer(server.id))
        sim.cluster.run_until(lambda: sim.cluster.leader() is server)

    with scenario() as sim:
        first, (second, third) = sim.cluster.leader(), followers(sim)
        sim.cluster.run(2)
        lead(second)
        upgrade = report_old_version(sim.gateway(third))
        sim.cluster.run(8)
        upgrade()
        lead(first)
        sim.cluster.run(4)
        assert versions(sim) == {1}

        sim.cluster.run(4)
        assert versions(sim) == {MAX_VERSION}


def test_error_names_old_non_voters_and_members_that_are_down():
    with scenario(size=5) as sim:
        old, down, *_ = followers(sim)
        sim.wait(sim.gateway().change("demote", old.id))
        report_old_version(sim.gateway(old))
        sim.cluster.crash(down)
        advice = f"upgrade pyraft on {old.id}; restart or remove {down.id} "

        with pytest.raises(UnsupportedProtocolError, match=advice):
            sim.wait(sim.gateway().versions.require(Features(2)))
        with pytest.raises(CommandFailedError, match=advice):
            sim.wait(sim.gateway().apply(commands.delete_prefix("a")))

        assert versions(sim) == {1}


def test_rejected_session_command_uses_its_number_and_is_not_applied_by_a_later_retry():
    with scenario() as sim:
        old = followers(sim)[0]
        upgrade = report_old_version(sim.gateway(old))
        session, command = sim.open_session(60), commands.replace("a", b"2", put_with_ttl(sim))

        def send(number):
            return read_answer(sim.wait(sim.gateway().do(session, number, 1, [command])).answers[0])

        with pytest.raises(CommandFailedError, match=f"upgrade pyraft on {old.id}"):
            send(1)
        upgrade()
        with pytest.raises(CommandFailedError, match="ClusterVersionTooLow.*send it again"):
            send(1)
        assert sim.gateway().store.get("a").value == b"1"
        assert send(2) == sim.gateway().store.get("a").revision


def test_leader_forgets_the_deadlines_of_overwritten_ttls():
    with scenario(store=Store) as sim:
        leader = sim.cluster.leader()
        sim.wait(sim.gateway().versions.require(Features(2)))
        for _ in range(30):
            put_with_ttl(sim)
            sim.cluster.run(0.25)

        assert len(leader.fsm.open) == 1
        assert len(sim.gateway()._sessions._expiry._queue) <= 3  # Ended ones are dropped in bulk.


@pytest.mark.parametrize("verb", ["add", "add-nonvoter", "join"])
def test_old_server_cannot_be_added_after_the_version_was_raised(verb):
    with scenario() as sim:
        server = followers(sim)[0]
        address = server.raft.status().address
        sim.wait(sim.gateway().versions.require(Features(2)))
        report_old_version(sim.gateway(server))
        before = sim.gateway().members_index()

        with pytest.raises(
            ConfigError, match=f"cluster version is {BASELINE}.*only version 1. Upgrade pyraft"
        ):
            sim.wait(sim.gateway().change(verb, server.id, address))

        assert sim.gateway().members_index() == before


@pytest.mark.parametrize("lifetime", [{"bound": True}, {"ttl": 3600}])
def test_update_keeps_the_lifetime_of_a_key_and_status_shows_the_version(tmp_path, capsys, lifetime):
    with running(tmp_path, 1) as (server,), Client(server.clients) as owner, Client(server.clients) as other:
        other.put("plain", b"1").result()
        other.update("plain", lambda old: old + b"2").result()
        assert send_http(server, "GET", "/v1/status").json["cluster_version"] == 1
        assert main(["status", "--servers", server.clients]) == 0
        assert capsys.readouterr().out.splitlines()[1].split()[-5] == f"1/{MAX_VERSION}"
        before = set(server.fsm.open)
        owner.put("service", b"1", **lifetime).result()
        session = max(set(server.fsm.open) - before)

        for client in (owner, other):
            client.update("service", lambda old: old + b"+").result()

        assert other.get("service").result().value == b"1++"
        assert send_http(server, "GET", "/v1/status").json["cluster_version"] == BASELINE
        server.raft.apply_log(Log(extensions=extensions.end_session(session))).result(WAIT_TIMEOUT)
        assert other.get("service").result() is None


@pytest.mark.parametrize("is_recreated", [False, True])
def test_update_starts_over_if_the_key_expires_after_it_was_read(tmp_path, is_recreated):
    with running(tmp_path, 1) as (server,), Client(server.clients) as client:
        seen, may_write = [], threading.Event()

        def expire():
            (session,) = (id for id, ttl in server.fsm.open.items() if ttl == 3600)
            server.raft.apply_log(Log(extensions=extensions.end_session(session))).result(WAIT_TIMEOUT)

        def change(value):
            seen.append(value)
            may_write.wait(WAIT_TIMEOUT)
            return value and value + b"+"

        client.put("service", b"old", ttl=3600).result()
        updated = client.update("service", change)
        eventually(lambda: seen, "the client has read the key")
        expire()
        if is_recreated:
            client.put("service", b"new", ttl=3600).result()
        may_write.set()
        updated.result()

        assert seen == [b"old", b"new" if is_recreated else None]
        if is_recreated:
            assert client.get("service").result().value == b"new+"
            expire()
        assert client.get("service").result() is None
