"""Tests for ``pyraft.testing.local_cluster``."""

import asyncio
import subprocess
import sys
import tempfile
from functools import partial

import pytest

import pyraft.testing
from pyraft import (
    Config,
    ConfigError,
    ConfigurationStore,
    Raft,
    RaftShutdownError,
    RaftState,
    ShutdownTimeoutError,
)
from pyraft.store import SqliteFSM
from pyraft.testing import local, local_cluster
from tests.support.clusters import (
    WAIT_TIMEOUT,
    GatedRecorder,
    assert_no_thread_leak,
    eventually,
    pyraft_threads,
)
from tests.support.project import environment
from tests.support.state_machines import Counter


class Rows(SqliteFSM):
    schema = "CREATE TABLE rows (data BLOB)"
    is_closed = False

    def execute(self, log):
        self.db.execute("INSERT INTO rows VALUES (?)", (log.data,))

    def rows(self):
        return self.reader().execute("SELECT data FROM rows").fetchall()

    def close(self):
        super().close()
        self.is_closed = True


@pytest.fixture(autouse=True)
def nothing_left_behind(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with assert_no_thread_leak():
        yield
    assert not list(tmp_path.iterdir())


@pytest.fixture
def no_election_timer(monkeypatch):
    monkeypatch.setattr(local, "Config", partial(Config, heartbeat_timeout=100, election_timeout=100))


@pytest.mark.parametrize("size", [1, 2, 7])
def test_all_servers_follow_the_first_without_an_election_timeout(size, no_election_timer):
    with local_cluster(Counter, size) as servers:
        assert [raft.leader_id for raft in servers] == ["n1"] * size
        assert servers[0].apply(b"5").result(WAIT_TIMEOUT) == 5
        assert [raft.read(lambda fsm: fsm.value).result(WAIT_TIMEOUT) for raft in servers] == [5] * size


def test_leader_is_first_even_if_another_server_wins(monkeypatch):
    started, start, campaign = [], Raft.start, Raft.campaign
    monkeypatch.setattr(Raft, "start", lambda raft: (started.append(raft), start(raft)))
    monkeypatch.setattr(Raft, "campaign", lambda raft: campaign(started[-1]))
    with local_cluster(Counter) as [leader, _, _]:
        assert leader.state is RaftState.LEADER


def test_on_disk_state_machines_have_separate_directories(no_election_timer):
    with local_cluster(Rows) as servers:
        servers[0].apply(b"x").result(WAIT_TIMEOUT)
        servers[0].snapshot().result(WAIT_TIMEOUT)
        assert [raft.read(Rows.rows).result(WAIT_TIMEOUT) for raft in servers] == [[(b"x",)]] * 3


def test_independent_clusters_run_in_a_coroutine(no_election_timer):
    async def main():
        with local_cluster(Counter) as one, local_cluster(Counter) as other, local_cluster(Rows) as on_disk:
            await on_disk[0].apply(b"x")
            return await one[0].apply(b"1"), await other[0].apply(b"2")

    assert asyncio.run(main()) == (1, 2)


def test_cluster_survives_its_leader_and_stops_when_the_block_raises():
    def fail_over():
        with local_cluster(Counter) as servers:
            servers.pop(0).shutdown().result(WAIT_TIMEOUT)
            servers.pop().read_index(WAIT_TIMEOUT).result()
            raise KeyError("from the block")

    with pytest.raises(KeyError, match="from the block"):
        fail_over()


def test_earlier_state_machines_are_closed_if_the_factory_raises():
    first = Rows()
    with pytest.raises(IndexError), local_cluster([first].pop):
        pass
    assert first.is_closed


def test_failure_of_a_server_at_startup_is_raised():
    class Failing(Counter, ConfigurationStore):
        def store_configuration(self, index, configuration):
            raise OSError("broken")

    with pytest.raises(RaftShutdownError, match="broken"), local_cluster(Failing):
        pass


def test_stuck_state_machine_is_reported(monkeypatch):
    monkeypatch.setattr(local, "Config", partial(Config, shutdown_grace=0.05))
    fsm, before = GatedRecorder(), pyraft_threads()

    def block():
        with local_cluster(lambda: fsm, 1) as [raft]:
            raft.apply(b"x")
            assert fsm.inside.wait(WAIT_TIMEOUT)

    with pytest.raises(ShutdownTimeoutError):
        block()
    fsm.gate.set()
    eventually(lambda: pyraft_threads() <= before)


@pytest.mark.parametrize(
    ("factory", "size", "message"),
    [
        (Counter(), 3, "got an instance of Counter"),
        (([Counter()] * 2).pop, 2, "the same Counter twice"),
        (lambda: None, 3, "FSM"),
        *[(Counter, size, "size must be an integer") for size in (0, 101, True, 3.0, "3")],
    ],
)
def test_invalid_arguments_are_rejected(factory, size, message):
    with pytest.raises(ConfigError, match=message), local_cluster(factory, size):
        pass


def test_simulator_is_imported_only_on_first_access():
    probe = """
import sys, pyraft, pyraft.testing as testing
with testing.local_cluster(pyraft.Store):
    assert not {"pyraft.testing.sim", "pyraft.server", "grpc", "lmdb"} & set(sys.modules)
assert testing.faults.recovering.recover and testing.scenario.Scenario is testing.Scenario
"""
    subprocess.run([sys.executable, "-c", probe], env=environment(), check=True)
    assert set(pyraft.testing.__all__) <= set(dir(pyraft.testing))
    assert all(callable(getattr(pyraft.testing, name)) for name in pyraft.testing.__all__)
    assert not hasattr(pyraft.testing, "missing")
