"""Scenarios in which a caller on a follower waits for a commit. All times are virtual."""

from __future__ import annotations

import pytest

from pyraft import Config, ReadTimeoutError
from pyraft.testing import SimCluster
from pyraft.testing.sim_kv import encode_command

CONFIG = Config(commit_timeout=0.2)
PROMPT = CONFIG.commit_timeout / 10


@pytest.fixture(params=[1, 2, 3])
def cluster(request):
    with SimCluster(3, request.param, config=CONFIG) as cluster:
        cluster.leader()
        cluster.run(1)
        yield cluster
        cluster.check()


def followers(cluster):
    return [server for server in cluster.servers.values() if server is not cluster.leader()]


def write(cluster, value):
    """Write ``value`` at the leader, and return as soon as the write is acknowledged."""
    future = cluster.leader().raft.apply(encode_command("x", ("put", value)))
    while not future.done():
        cluster.run(0.0005)
    future.result()


def read(server, timeout=10):
    return server.raft.read(lambda: server.fsm.data.get("x"), timeout)


def test_read_at_a_follower_does_not_wait_for_commit_timeout(cluster):
    reader, other = followers(cluster)
    for value in "abc":
        write(cluster, value)
        future = read(reader)
        cluster.run(PROMPT)

        assert future.done() and future.result() == value
        assert other.fsm.data.get("x") != value


def test_read_at_a_follower_that_has_not_acknowledged_the_write_yet(cluster):
    reader, _ = followers(cluster)
    cluster.slow_disk(reader, 0.06)
    write(cluster, "a")
    future = read(reader)
    cluster.run_until(lambda: cluster.leader().raft.last_index == reader.disk.last_index)
    cluster.run(PROMPT)

    assert future.done() and future.result() == "a"


def test_read_that_a_new_leader_defers_until_its_first_commit(cluster):
    successor, reader = followers(cluster)
    write(cluster, "a")
    cluster.slow_disk(successor, 0.06)
    cluster.leader().raft.leadership_transfer(successor.id)
    cluster.run_until(lambda: reader.raft.status().leader_id == successor.id)
    future = read(reader)
    assert successor.raft.commit_index < successor.raft.last_index
    cluster.run_until(lambda: successor.raft.commit_index == successor.raft.last_index)
    cluster.run(PROMPT)

    assert future.done() and future.result() == "a"


def test_former_leader_sends_its_commit_index_but_cannot_confirm_the_read():
    with SimCluster(5, 1, config=CONFIG) as cluster:
        former, reader = cluster.leader(), followers(cluster)[0]
        cluster.run(1)
        write(cluster, "a")
        cluster.partition([former, reader])
        future = read(reader, timeout=3)
        cluster.run(PROMPT)
        assert reader.fsm.data == {"x": "a"}

        cluster.run_until(future.done)
        assert isinstance(future.exception(), ReadTimeoutError)
        cluster.check()
