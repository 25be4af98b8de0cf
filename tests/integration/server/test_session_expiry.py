"""Tests for session expiry under simulated faults."""

from __future__ import annotations

import io
from contextlib import contextmanager

from pyraft import Config, RaftError, SessionEndedError
from pyraft.server import Gateway
from pyraft.store import Sessions, Store, commands, extensions
from pyraft.testing import SimCluster

QUICK = Config(heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.1)
PATIENT = Config(heartbeat_timeout=2.0, election_timeout=2.0, leader_lease_timeout=2.0)
TTL = 2.0
BELIEF = 0.95
"""The fraction of the TTL for which a client relies on its session after a successful request."""


class Story:
    """A simulated cluster with a gateway per member, which records how long clients rely on their sessions.

    Attributes:
        ends: For each ended session, the time when a server first applied the end, and the log entry.
        believed: For each session, the time until which its client relies on it.
    """

    def __init__(self, size, seed, config):
        story = self

        class Witness(Store):
            def session_ended(self, session, log):
                story.ends.setdefault(session, (story.cluster.now, log))
                super().session_ended(session, log)

        self.ends, self.believed, self.gateways = {}, {}, {}
        self.cluster = SimCluster(size, seed, fsm=lambda: Sessions(Witness()), config=config)

    def gateway(self, server=None):
        server = server or self.cluster.leader()
        incarnation, gateway = self.gateways.get(server.id, (None, None))
        if incarnation != server.incarnation:
            gateway = Gateway(server.raft, server.fsm, runtime=server.raft._runtime)
            self.gateways[server.id] = server.incarnation, gateway
        return gateway

    def open_all(self):
        """Create a gateway on every running server, so that it handles forwarded requests and expires
        sessions.
        """
        for server in self.cluster.servers.values():
            if server.is_serving:
                self.gateway(server)

    def wait(self, future):
        self.cluster.run_until(future.done)
        return future.result()

    def open_session(self, ttl=TTL):
        return self.wait(self.gateway().open_session(ttl)).id

    def ask(self, session, server=None, ttl=TTL, what=(), timeout=5.0):
        """Send a keepalive or commands. On success, extend the time for which the client relies on the
        session.
        """
        sent = self.cluster.now
        future = self.gateway(server).do(session, *what, timeout=timeout)

        def believe(done):
            if done.exception() is None:
                self.believed[session] = max(self.believed.get(session, 0), sent + ttl * BELIEF)

        future.add_done_callback(believe)
        return future

    def lives(self, session, server=None):
        try:
            self.wait(self.ask(session, server))
        except SessionEndedError:
            return False
        return True

    def check(self):
        """Assert that no session ended while its client still relied on it."""
        early = {id: (at, self.believed.get(id, 0)) for id, (at, _) in self.ends.items()}
        assert {id: times for id, times in early.items() if times[0] < times[1]} == {}


@contextmanager
def story(size=3, seed=7, config=QUICK):
    story = Story(size, seed, config)
    with story.cluster as cluster:
        cluster.leader()
        cluster.run(1)
        story.open_all()
        yield story
        story.check()


def test_idle_session_expires_and_its_ephemeral_keys_are_deleted():
    with story() as told:
        session = told.open_session()
        for _ in range(4):
            told.cluster.run(TTL * 0.7)
            assert told.lives(session)
        for number in range(1, 4):  # commands also count as keepalives
            told.cluster.run(TTL * 0.7)
            told.wait(told.ask(session, what=(number, number, [commands.write({"mine": b"1"}, bound=True)])))
        told.cluster.run(TTL * 0.7)
        assert told.gateway().store.get("mine")
        told.cluster.run(TTL)
        assert told.gateway().store.get("mine") is None
        assert not told.lives(session)
        _, entry = told.ends[session]
        assert extensions.read_extension(entry) == extensions.End(session, entry.term)


def test_resumed_old_leader_does_not_confirm_an_expired_session():
    with story() as told:
        session = told.open_session()
        old = told.cluster.leader()
        told.cluster.run(1)
        told.cluster.freeze(old)
        told.cluster.run_until(lambda: session in told.ends)
        told.cluster.thaw(old)
        assert not told.lives(session, old)


def test_reelected_leader_restarts_session_timers():
    with story() as told:
        session = told.open_session()
        first = told.cluster.leader()
        assert told.lives(session)
        told.wait(first.raft.leadership_transfer())
        for _ in range(6):
            told.cluster.run(TTL / 3)
            assert told.lives(session)
        told.wait(told.cluster.leader().raft.leadership_transfer(first.id))
        told.cluster.run(TTL * 0.7)
        assert told.lives(session, first)


def test_new_leader_does_not_reject_a_session_that_it_has_not_applied_yet():
    with story() as told:
        old = told.cluster.leader()
        for server in told.cluster.servers.values():
            server.fsm_delay = 0.0 if server is old else 1.0
        session = told.open_session()
        told.cluster.crash(old)
        assert told.lives(session)


def test_paused_leader_does_not_expire_sessions_when_it_resumes():
    with story(size=1) as told:
        session = told.open_session()
        told.cluster.freeze("n1")
        told.cluster.run(TTL * 3)
        told.cluster.thaw("n1")
        told.cluster.run(TTL * 0.7)
        assert told.lives(session)


def test_clock_jumps_do_not_expire_sessions():
    with story() as told:
        session, silent = told.open_session(), told.open_session()
        for seconds in (3600, -7200, 86_400):
            for server in told.cluster.servers.values():
                server.clock.wall_offset += seconds
                server.clock.leap(10.0)
            told.cluster.run(TTL * 0.7)
            assert told.lives(session)
        told.cluster.run(TTL / 2)
        assert [*told.ends] == [silent]


def test_sessions_do_not_expire_without_a_quorum():
    with story(size=2, config=PATIENT) as told:  # the leader lease outlasts the TTL
        sessions = [told.open_session(0.5) for _ in range(3)]
        told.cluster.partition("n1", "n2")
        told.cluster.run(10)
        told.cluster.heal()
        told.cluster.leader()
        assert [told.lives(session) for session in sessions] == [True] * 3


def test_session_restored_during_its_expiry_expires_again():
    with story() as told:
        session, leader = told.open_session(), told.cluster.leader()
        backup = io.BytesIO()
        told.wait(leader.raft.backup(backup))
        leader.fsm_delay = 1.0  # makes the restore arrive while the expiry is in flight
        told.cluster.run_until(lambda: session in told.gateway(leader)._sessions._keeper._ending)
        backup.seek(0)
        told.wait(leader.raft.restore(backup))
        leader.fsm_delay = 0.0
        told.ends.clear()
        assert leader.fsm.is_open(session)
        told.cluster.run(TTL * 3)
        assert not leader.fsm.is_open(session)


def test_keepalive_that_races_with_expiry_reports_the_true_outcome():
    with story() as told:
        told.cluster.leader().fsm_delay = 0.03  # makes some keepalives arrive while the expiry is in flight
        opening = [told.gateway().open_session(TTL) for _ in range(150)]
        sessions = [told.wait(future).id for future in opening]
        told.cluster.run(TTL - 0.05)  # all sessions will be due at the same expiry check
        signs = []
        for session in sessions:
            told.cluster.run(0.002)
            signs.append(told.ask(session))
        told.cluster.run(TTL / 2)
        lives = [sign.done() and sign.exception() is None for sign in signs]
        assert 10 < sum(lives) < 140
        for session, alive in zip(sessions, lives, strict=True):
            assert alive == (session not in told.ends)


def test_confirmed_session_does_not_expire_early_under_faults():
    with story(seed=1) as told:
        cluster, rng, ttl = told.cluster, told.cluster.scheduler.random("clients"), 0.8
        for step in range(200):
            if step % 50 == 0:
                cluster.heal()
                cluster.revive_all()
                for server in cluster.servers.values():
                    cluster.thaw(server)
                cluster.run(1)
                told.open_all()
                sessions = [told.open_session(ttl) for _ in range(12)]
            if step % 50 == 10:
                victim = cluster.current_leader() or cluster.servers["n1"]
                rng.choice([cluster.freeze, cluster.crash, lambda one: cluster.partition([one])])(victim)
            if step % 50 == 30:
                for server in cluster.servers.values():
                    cluster.thaw(server)
            cluster.run(0.05)
            told.open_all()
            server = rng.choice([one for one in cluster.servers.values() if one.is_serving])
            try:
                told.ask(rng.choice(sessions), server, ttl, timeout=1.0)
            except RaftError:
                pass  # the server has stopped
        assert len(told.ends) > 20
        assert len(told.believed) > 20
