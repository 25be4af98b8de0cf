"""Tests for session expiry under simulated faults."""

import io

import pytest

from pyraft import Config, RaftError
from pyraft.store import Sessions, commands, extensions
from tests.support.gateways import TTL, followers, scenario

SLOW = Config(heartbeat_timeout=2.0, election_timeout=2.0, leader_lease_timeout=2.0)


def test_idle_session_expires_and_its_ephemeral_keys_are_deleted():
    with scenario() as sim:
        session = sim.open_session()
        for _ in range(4):
            sim.cluster.run(TTL * 0.7)
            assert sim.is_alive(session)
        for number in range(1, 4):  # commands also count as keepalives
            sim.cluster.run(TTL * 0.7)
            sim.wait(sim.ask(session, what=(number, number, [commands.write({"mine": b"1"}, bound=True)])))
        sim.cluster.run(TTL * 0.7)
        assert sim.gateway().store.get("mine")
        sim.cluster.run(TTL)
        assert sim.gateway().store.get("mine") is None
        assert not sim.is_alive(session)
        _, entry = sim.ends[session]
        assert extensions.read_extension(entry) == extensions.End(session, entry.term)


def test_resumed_old_leader_does_not_confirm_an_expired_session():
    with scenario() as sim:
        session = sim.open_session()
        old = sim.cluster.leader()
        sim.cluster.run(1)
        sim.cluster.freeze(old)
        sim.cluster.run_until(lambda: session in sim.ends)
        sim.cluster.thaw(old)
        assert not sim.is_alive(session, old)


def test_reelected_leader_restarts_session_timers():
    with scenario() as sim:
        session = sim.open_session()
        first = sim.cluster.leader()
        assert sim.is_alive(session)
        sim.wait(first.raft.leadership_transfer())
        for _ in range(6):
            sim.cluster.run(TTL / 3)
            assert sim.is_alive(session)
        sim.wait(sim.cluster.leader().raft.leadership_transfer(first.id))
        sim.cluster.run(TTL * 0.7)
        assert sim.is_alive(session, first)


def test_new_leader_does_not_reject_a_session_that_it_has_not_applied_yet():
    with scenario() as sim:
        old = sim.cluster.leader()
        for server in sim.cluster.servers.values():
            server.fsm_delay = 0.0 if server is old else 1.0
        session = sim.open_session()
        sim.cluster.crash(old)
        assert sim.is_alive(session)


def test_reelected_leader_does_not_reject_a_session_that_it_has_not_applied_yet():
    with scenario() as sim:
        first = sim.cluster.leader()
        assert sim.is_alive(sim.open_session())
        sim.wait(first.raft.leadership_transfer())
        sim.cluster.run(0.5)
        first.fsm_delay = 2.0
        session = sim.open_session()
        sim.wait(sim.cluster.leader().raft.leadership_transfer(first.id))
        assert not first.fsm.is_open(session)

        assert sim.is_alive(session, first)


def test_expiry_that_a_failed_transfer_rejects_is_proposed_again():
    with scenario(config=SLOW) as sim:
        target, session = followers(sim)[0], sim.open_session(0.5)
        sim.cluster.freeze(target)
        transfer = sim.cluster.leader().raft.leadership_transfer(target.id)
        sim.cluster.run(1.5)
        assert not transfer.done() and session not in sim.ends

        sim.cluster.run(5)

        assert session in sim.ends


def test_paused_leader_does_not_expire_sessions_when_it_resumes():
    with scenario(size=1) as sim:
        session = sim.open_session()
        sim.cluster.freeze("n1")
        sim.cluster.run(TTL * 3)
        sim.cluster.thaw("n1")
        sim.cluster.run(TTL * 0.7)
        assert sim.is_alive(session)


def test_clock_jumps_do_not_expire_sessions():
    with scenario() as sim:
        session, silent = sim.open_session(), sim.open_session()
        for seconds in (3600, -7200, 86_400):
            for server in sim.cluster.servers.values():
                server.clock.wall_offset += seconds
                server.clock.leap(10.0)
            sim.cluster.run(TTL * 0.7)
            assert sim.is_alive(session)
        sim.cluster.run(TTL / 2)
        assert [*sim.ends] == [silent]


def test_sessions_do_not_expire_without_a_quorum():
    with scenario(size=2, config=SLOW) as sim:  # the leader lease outlasts the TTL
        sessions = [sim.open_session(0.5) for _ in range(3)]
        sim.cluster.partition("n1", "n2")
        sim.cluster.run(10)
        sim.cluster.heal()
        sim.cluster.leader()
        assert [sim.is_alive(session) for session in sessions] == [True] * 3


def test_session_restored_during_its_expiry_expires_again():
    with scenario() as sim:
        session, leader = sim.open_session(), sim.cluster.leader()
        backup = io.BytesIO()
        sim.wait(leader.raft.backup(backup))
        leader.fsm_delay = 1.0  # makes the restore arrive while the expiry is in flight
        sim.cluster.run_until(lambda: session in sim.gateway(leader)._sessions._expiry._expiring)
        backup.seek(0)
        sim.wait(leader.raft.restore(backup))
        leader.fsm_delay = 0.0
        sim.ends.clear()
        assert leader.fsm.is_open(session)
        sim.cluster.run(TTL * 3)
        assert not leader.fsm.is_open(session)


def test_keepalive_that_races_with_expiry_reports_the_true_outcome():
    with scenario() as sim:
        sim.cluster.leader().fsm_delay = 0.03  # makes some keepalives arrive while the expiry is in flight
        opening = [sim.gateway().open_session(TTL) for _ in range(150)]
        sessions = [sim.wait(future).id for future in opening]
        sim.cluster.run(TTL - 0.05)  # all sessions will be due at the same expiry check
        keepalives = [sim.ask(session) for session in sessions[:50]]
        sim.cluster.run_until(lambda: sim.gateway()._sessions._expiry._expiring)
        for session in sessions[50:]:
            sim.cluster.run(0.002)
            keepalives.append(sim.ask(session))
        sim.cluster.run(TTL / 2)
        is_alive = [keepalive.done() and keepalive.exception() is None for keepalive in keepalives]
        assert 10 < sum(is_alive) < 140
        for session, alive in zip(sessions, is_alive, strict=True):
            assert alive == (session not in sim.ends)


@pytest.mark.nightly
def test_confirmed_session_does_not_expire_early_under_faults():
    with scenario(seed=1) as sim:
        cluster, rng, ttl = sim.cluster, sim.cluster.scheduler.random("clients"), 0.8
        for step in range(200):
            if step % 50 == 0:
                cluster.heal()
                cluster.revive_all()
                for server in cluster.servers.values():
                    cluster.thaw(server)
                cluster.run(1)
                sim.open_all()
                sessions = [sim.open_session(ttl) for _ in range(12)]
            if step % 50 == 10:
                victim = cluster.current_leader() or cluster.servers["n1"]
                rng.choice([cluster.freeze, cluster.crash, lambda one: cluster.partition([one])])(victim)
            if step % 50 == 30:
                for server in cluster.servers.values():
                    cluster.thaw(server)
            cluster.run(0.05)
            sim.open_all()
            server = rng.choice([one for one in cluster.servers.values() if one.is_serving])
            try:
                sim.ask(rng.choice(sessions), server, ttl, timeout=1.0)
            except RaftError:
                pass  # the server has stopped
        assert len(sim.ends) > 20
        assert len(sim.believed) > 20


def test_resends_of_a_batch_that_is_still_in_flight_keep_the_session_alive(monkeypatch):
    monkeypatch.setattr("pyraft.server.gateway.sessions.MAX_BATCH_COMMANDS", 1)
    with scenario() as sim:
        session, batch = sim.open_session(), (1, 1, [commands.add("count")])
        sim.cluster.leader().fsm_delay = 3 * TTL
        first = sim.ask(session, what=batch, timeout=10 * TTL)
        while not first.done():
            sim.ask(session, what=batch, timeout=TTL / 4)
            sim.cluster.run(TTL / 4)
        assert session not in sim.ends


def test_new_keys_with_a_ttl_expire_without_a_scan_of_the_others_or_a_log_line(monkeypatch, caplog):
    def put(key, ttl):
        sim.wait(sim.gateway().apply(commands.write({key: b"1"}, bound=True), ttl=ttl))

    caplog.set_level("INFO")
    with scenario() as sim:
        for number in range(20):
            put(f"old/{number}", 3600)
        sim.cluster.run(1)
        scans, scan = [], Sessions.open.fget
        monkeypatch.setattr(Sessions, "open", property(lambda self: scans.append(1) or scan(self)))
        session = sim.open_session()
        for number in range(5):
            put(f"new/{number}", 1)
            sim.cluster.run(0.15)
        assert not scans
        sim.cluster.run(2 * TTL + 2)

        assert not any(sim.gateway().store.get(f"new/{number}") for number in range(5))
        assert sim.gateway().store.get("old/0")
        assert [record.args for record in caplog.records if "expired" in record.msg] == [(session,)]


def start_mass_expiry(sim, monkeypatch):
    """Let 30 writes of two keys expire together, with room for four keys in flight."""
    monkeypatch.setattr("pyraft.server.gateway.session_expiry._MAX_EXPIRING_KEYS", 4)
    writes = [commands.write({f"a/{n}": b"", f"b/{n}": b""}, bound=True) for n in range(30)]
    for future in [sim.gateway().apply(write, ttl=1) for write in writes]:
        sim.wait(future)
    sim.cluster.leader().fsm_delay = 0.2
    sim.cluster.run_until(lambda: sim.ends)


def test_mass_expiry_of_keys_delays_neither_commands_nor_the_expiry_of_a_client(monkeypatch):
    with scenario() as sim:
        session = sim.open_session()
        start_mass_expiry(sim, monkeypatch)
        before = len(sim.ends)

        sim.wait(sim.gateway().apply(commands.write({"other": b""})))
        assert len(sim.ends) <= before + 6
        sim.cluster.run_until(lambda: session in sim.ends)
        assert len(sim.ends) < 30
        sim.cluster.run_until(lambda: len(sim.ends) == 31)


@pytest.mark.parametrize(
    "obstacle",
    [{"_is_paused": lambda: True}, {"_epoch": -1, "_confirm_state": lambda: None}],
    ids=["migration", "unconfirmed restore"],
)
def test_interrupted_mass_expiry_of_keys_continues_in_a_later_term(monkeypatch, obstacle):
    with scenario() as sim:
        first = sim.cluster.leader()
        start_mass_expiry(sim, monkeypatch)
        with monkeypatch.context() as patch:
            for name, value in obstacle.items():
                patch.setattr(sim.gateway()._sessions._expiry, name, value)
            sim.cluster.run(10)
            assert len(sim.ends) <= 2
        sim.wait(first.raft.leadership_transfer())
        sim.cluster.run_until(lambda: len(sim.ends) == 30)
