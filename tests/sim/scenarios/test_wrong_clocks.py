"""The time of commands in a cluster with a wrong clock."""

import itertools
from contextlib import contextmanager

import pytest

from pyraft import Config, Log, Replicated, command, command_context
from pyraft.server.gateway.gateway import Gateway
from pyraft.store import Sessions, SqliteFSM, encode_call
from pyraft.store._sessions.internals import reset_clock
from pyraft.store.versions import CLOCK_RESETS, raise_version
from pyraft.testing import SimCluster

CONFIG = Config(heartbeat_timeout=0.5, election_timeout=0.5, leader_lease_timeout=0.25)
HOUR = 3600
_ids = itertools.count()


class InMemory(Replicated, types=[]):
    @command
    def now(self, id: int) -> float:
        return command_context().now.timestamp()


class InSqlite(SqliteFSM):
    @command
    def now(self, id: int) -> float:
        return command_context().now.timestamp()


@contextmanager
def serve(cls=InMemory, size=3, version=CLOCK_RESETS):
    cluster = SimCluster(size, 1, lambda: Sessions(cls()), CONFIG)
    for server in cluster.servers.values():
        server.clock.wall_offset = -server.clock.read()  # Simulated clocks start minutes apart.
    try:
        cluster.apply(Log(extensions=raise_version(version)))
        yield cluster, lambda: cluster.apply(encode_call(cls.now, next(_ids)))
    finally:
        cluster.close()


def run_gateways(cluster):
    for server in cluster.servers.values():
        Gateway(server.raft, server.fsm, runtime=server.raft._node.context.runtime)
    cluster.run(4)


def reporting(cluster):
    cluster.run(2)
    return [s for s in cluster.servers.values() if "command_context" in str(s.raft.status().problems)]


def move_ahead(cluster, now, seconds):
    clock = cluster.leader().clock
    clock.wall_offset += seconds
    stuck = now()
    clock.wall_offset -= seconds
    return stuck


@pytest.mark.parametrize("cls", [InMemory, InSqlite])
@pytest.mark.parametrize(("ahead", "has_snapshot"), [(HOUR, False), (720 * HOUR, True)])
@pytest.mark.usefixtures("hidden_sessions")  # The duties would set the time back before it is reported.
def test_time_in_the_future_is_reported_and_set_back_for_good(cls, ahead, has_snapshot):
    with serve(cls) as (cluster, now):
        start = now()
        assert move_ahead(cluster, now, ahead) == now()
        assert len(reporting(cluster)) == 3

        run_gateways(cluster)
        assert not reporting(cluster)
        for server in cluster.servers.values():
            if has_snapshot:
                server.raft.snapshot().result(5)
            cluster.restart(server)

        assert start < now() < start + 60
        assert not any(server.raft.status().changed_replay for server in cluster.servers.values())


@pytest.mark.parametrize(("size", "wrong"), [(1, 1), (3, 1), (5, 2)])
def test_leader_whose_clock_is_behind_does_not_set_the_time_back(size, wrong):
    with serve(size=size) as (cluster, now):
        start, leader = now(), cluster.leader()
        for server in sorted(cluster.servers.values(), key=lambda server: server is not leader)[:wrong]:
            server.clock.wall_offset -= HOUR
        run_gateways(cluster)

        assert (now(), len(reporting(cluster))) == (start, wrong)


def test_time_is_set_to_the_latest_clock():
    with serve() as (cluster, now):
        start = now()
        move_ahead(cluster, now, HOUR)
        cluster.leader().clock.wall_offset -= HOUR
        run_gateways(cluster)

        assert start < now() < start + 60


@pytest.mark.parametrize(("version", "error"), [(CLOCK_RESETS - 1, 0), (CLOCK_RESETS, 1)])
@pytest.mark.usefixtures("hidden_sessions")
def test_entry_needs_the_cluster_version_and_the_current_time(version, error):
    with serve(version=version) as (cluster, now):
        stuck = move_ahead(cluster, now, HOUR)
        cluster.apply(Log(extensions=reset_clock(cluster.leader().fsm.fsm._replicated.clock + error, 1)))

        assert now() == stuck
