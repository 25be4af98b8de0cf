"""The comparison of the results of a ``VersionedFSM``, and ``Raft.common_version``."""

from math import nan

import pytest

from pyraft import (
    BatchingFSM,
    Config,
    ConfigurationStore,
    Log,
    RaftShutdownError,
    ReadTimeoutError,
    Sessions,
    UnsupportedProtocolError,
    VersionedFSM,
)
from pyraft.messages import AskRequest
from pyraft.store import extensions
from pyraft.testing import SimCluster
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm, encode_command
from tests.support.write_scripts import Journal, WriteScript


class Single(KvFsm):
    def apply(self, log):
        return self.result


class Batching(Single, BatchingFSM, ConfigurationStore):
    def apply_batch(self, logs):
        return [self.result] * len(logs)

    def store_configuration(self, index, configuration):
        pass


class OnDisk(Single, OnDiskKvFsm):
    pass


class Releases(SimCluster):
    _has_builtin_fsm = _has_mixed_code = True

    def __init__(self, base, way, **settings):
        self.base, self.way = base, way
        super().__init__(3, 1, self.release({"a": (1, nan), "b": 2}), Config(**settings))
        self.checker.expects_divergence = True
        self._error_log.emit = lambda *_: None
        self.write()

    def release(self, result, bases=(VersionedFSM,)):
        kind = type("Release", (self.base, *bases), {"result": result})
        return kind if self.way == "bare" else lambda: Sessions(kind())

    def deploy(self, id, *release):
        self.make_fsm = self.release(*release)
        self.restart(id)

    def write(self):
        mark = extensions.do() if self.way == "client" else b""
        self.leader().raft.apply_log(Log(data=encode_command("k", ("get",)), extensions=mark)).result(5)
        self.run(2)

    def reports(self):
        statuses = [server.raft.status() for server in self.servers.values()]
        return {each.members for status in statuses for each in status.divergences} | {
            status.id for status in statuses if status.changed_replay
        }


WAYS = pytest.mark.parametrize("way", ["bare", "sessions", "client"])
EQUAL, CHANGED = {"b": 2, "a": [1, -nan]}, {"a": (1.0, nan), "b": 2}


@WAYS
@pytest.mark.parametrize("base", [Single, Batching, OnDisk])
def test_members_report_only_a_result_that_differs(base, way):
    with Releases(base, way) as cluster:
        for release in (
            [EQUAL],
            [EQUAL, ()],
            [EQUAL],
        ):  # The second drops the base class, and the third adopts it.
            for id in "n1", "n2":
                cluster.deploy(id, *release)
                cluster.write()
                assert not cluster.reports()
        cluster.servers["n2"].raft.snapshot().result(5)
        cluster.deploy("n2", CHANGED)
        cluster.write()
        assert cluster.reports() == {("n2",)}


@WAYS
@pytest.mark.parametrize("base", [Single, Batching])
@pytest.mark.usefixtures("hidden_sessions")  # The entry that raises the version would shift the indexes.
def test_a_changed_replay_is_reported_and_the_previous_code_repairs_it(base, way):
    with Releases(base, way) as cluster:
        cluster.deploy("n1", CHANGED)
        cluster.run(2)
        assert cluster.servers["n1"].raft.status().changed_replay == (3, 3)
        cluster.deploy("n1", EQUAL)
        cluster.write()
        assert not cluster.reports()


class Versions(WriteScript):
    """The servers n1, n2 and so on run these versions. None is a plain state machine."""

    def __init__(self, *versions, size=3, wrap=lambda fsm: fsm):
        self.versions, self.wrap = list(versions), wrap
        super().__init__(size, timeout=1.0, pre_vote=True)

    def _new_fsm(self, server):
        version = self.versions[int(server.id[1:]) - 1]
        return self.wrap(
            type("Release", (Journal, *[VersionedFSM] * bool(version)), {"code_version": version or 9})()
        )


def asks(request):
    return isinstance(request, AskRequest) and request.to.startswith("\0version")


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions])
@pytest.mark.parametrize(("versions", "lowest"), [((4,), 4), ((3, 2, 4), 2), ((3, 3, None), 1)])
def test_every_member_finds_the_lowest_version_without_an_entry(versions, lowest, wrap):
    with Versions(*versions, size=len(versions), wrap=wrap) as (_, *servers):
        assert {server.raft.common_version().result(0.09) for server in servers} == {lowest}
        assert servers[0].raft.last_index == 2


def test_a_member_without_the_channel_counts_as_1():
    with Versions(2, 2, 2) as (_, n1, n2, _):
        n1.raft._node._channels = ()
        assert n2.raft.common_version().result(1) == 1


@pytest.mark.parametrize("down", [["n3"], ["n2", "n3"]])
@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_exactly_the_silent_members_are_named_even_without_a_quorum(fault, down):
    with Versions(2, 2, 2) as (script, n1, _, _):
        for id in down:
            getattr(script, fault)(id)
        error = n1.raft.common_version(5).exception(5.1)
        assert isinstance(error, ReadTimeoutError)
        assert [id for id in script.servers if f"{id} (" in str(error)] == down


def test_a_restarting_member_and_a_dead_connection_are_asked_again():
    with Versions(3, 3, 3) as (script, n1, n2, n3):
        script.intercept("hold request", asks, dst=n2, times=1)
        script.crash(n3)
        future = n1.raft.common_version()
        script.run(5)
        script.versions[2] = 2
        script.restart(n3)
        assert future.result(10) == 2


def test_a_slow_link_gets_more_time():
    with Versions(3, 3, 2) as (script, _, n2, n3):
        script.network.slow(n3.address, n2.address, 5)
        assert n2.raft.common_version().result(30) == 2


def test_a_non_voter_that_the_asking_member_has_not_heard_of_counts():
    with Versions(3, 3, 3, 2) as (script, n1, n2, _):
        rule = script.intercept("lose request", lambda request: getattr(request, "entries", ()), dst=n2)
        n1.raft.add_nonvoter("n4", script.add_server().address).result(5)
        assert "did not confirm" in str(n2.raft.common_version(0.5).exception(1))
        future = n2.raft.common_version()
        script.run(0.5)
        script.release(rule)
        assert future.result(10) == 2


def test_a_dead_member_stops_counting_once_it_is_removed():
    with Versions(3, 3, 1) as (script, n1, n2, n3):
        script.crash(n3)
        future = n2.raft.common_version()
        script.run(1)
        n1.raft.remove_server("n3").result(5)
        assert future.result(10) == 3


def test_many_concurrent_calls_all_finish():
    with Versions(3, 3, 2) as (_, n1, _, _):
        assert {future.result(10) for future in [n1.raft.common_version() for _ in range(50)]} == {2}


def test_a_shutdown_or_an_unsuitable_transport_fails_the_future():
    with Versions(2, 2, 2) as (script, n1, n2, n3):
        n2.raft._transport.carries_questions = False
        assert isinstance(n2.raft.common_version().exception(0), UnsupportedProtocolError)
        script.crash(n3)
        pending = (raft := n1.raft).common_version(None)
        script.run(0.5)
        raft.shutdown().result(10)
        for future in pending, raft.common_version():
            assert isinstance(future.exception(0), RaftShutdownError)
