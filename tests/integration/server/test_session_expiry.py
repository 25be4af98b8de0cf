"""Who decides that a client is silent, under the simulator's faults."""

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
"""The part of its ttl for which a client that was answered relies on its session."""


class Story:
    """A cluster whose members have gateways, and clients that remember what they were told.

    Attributes:
        ends: by session, when the first server applied its end, and the entry that said so.
        believed: by session, until when its client was told that it lives.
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
        """Let every server take questions of others, and judge if it leads."""
        for server in self.cluster.servers.values():
            if server.is_serving:
                self.gateway(server)

    def wait(self, future):
        self.cluster.run_until(future.done)
        return future.result()

    def open_session(self, ttl=TTL):
        return self.wait(self.gateway().open_session(ttl)).id

    def ask(self, session, server=None, ttl=TTL, what=(), timeout=5.0):
        """Send a sign of life, or commands; what is answered is believed."""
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
        """Nobody relied on a session that was over."""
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


def test_a_silent_client_loses_its_session_and_what_is_bound_to_it():
    with story() as told:
        session = told.open_session()
        for _ in range(4):
            told.cluster.run(TTL * 0.7)
            assert told.lives(session)
        for number in range(1, 4):  # commands are signs of life, too
            told.cluster.run(TTL * 0.7)
            told.wait(told.ask(session, what=(number, number, [commands.write({"mine": b"1"}, bound=True)])))
        told.cluster.run(TTL * 0.7)
        assert told.gateway().store.get("mine")
        told.cluster.run(TTL)
        assert told.gateway().store.get("mine") is None
        assert not told.lives(session)
        _, entry = told.ends[session]
        assert extensions.read_extension(entry) == extensions.End(session, entry.term)


def test_an_old_leader_that_wakes_does_not_say_that_a_session_lives():
    with story() as told:
        session = told.open_session()
        old = told.cluster.leader()
        told.cluster.run(1)
        told.cluster.freeze(old)
        told.cluster.run_until(lambda: session in told.ends)
        told.cluster.thaw(old)
        assert not told.lives(session, old)


def test_who_leads_again_begins_anew():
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


def test_a_new_leader_denies_no_session_that_it_has_not_applied_yet():
    with story() as told:
        old = told.cluster.leader()
        for server in told.cluster.servers.values():
            server.fsm_delay = 0.0 if server is old else 1.0
        session = told.open_session()
        told.cluster.crash(old)
        assert told.lives(session)


def test_a_leader_that_stood_still_accuses_nobody():
    with story(size=1) as told:
        session = told.open_session()
        told.cluster.freeze("n1")
        told.cluster.run(TTL * 3)
        told.cluster.thaw("n1")
        told.cluster.run(TTL * 0.7)
        assert told.lives(session)


def test_clocks_that_leap_end_no_session():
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


def test_no_session_ends_while_there_is_no_majority():
    with story(size=2, config=PATIENT) as told:  # it leads on for longer than the ttl
        sessions = [told.open_session(0.5) for _ in range(3)]
        told.cluster.partition("n1", "n2")
        told.cluster.run(10)
        told.cluster.heal()
        told.cluster.leader()
        assert [told.lives(session) for session in sessions] == [True] * 3


def test_a_session_that_a_backup_brings_back_while_it_is_ended_is_judged_anew():
    with story() as told:
        session, leader = told.open_session(), told.cluster.leader()
        backup = io.BytesIO()
        told.wait(leader.raft.backup(backup))
        leader.fsm_delay = 1.0  # so that the backup comes while the end is under way
        told.cluster.run_until(lambda: session in told.gateway(leader)._sessions._keeper._ending)
        backup.seek(0)
        told.wait(leader.raft.restore(backup))
        leader.fsm_delay = 0.0
        told.ends.clear()
        assert leader.fsm.is_open(session)
        told.cluster.run(TTL * 3)
        assert not leader.fsm.is_open(session)


def test_a_sign_crosses_the_end_of_its_session():
    with story() as told:
        told.cluster.leader().fsm_delay = 0.03  # so that some come while the end is under way
        opening = [told.gateway().open_session(TTL) for _ in range(150)]
        sessions = [told.wait(future).id for future in opening]
        told.cluster.run(TTL - 0.05)  # all of them will be over at the same look
        signs = []
        for session in sessions:
            told.cluster.run(0.002)
            signs.append(told.ask(session))
        told.cluster.run(TTL / 2)
        lives = [sign.done() and sign.exception() is None for sign in signs]
        assert 10 < sum(lives) < 140
        for session, alive in zip(sessions, lives, strict=True):
            assert alive == (session not in told.ends)


def test_whoever_is_told_that_a_session_lives_can_rely_on_it():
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
                pass  # it stopped meanwhile
        assert len(told.ends) > 20
        assert len(told.believed) > 20
