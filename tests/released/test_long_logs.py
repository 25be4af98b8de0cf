"""A member of a release gets the leader's snapshot, although the leader still has the entries that it lacks."""

import os
from contextlib import ExitStack

import pytest

from pyraft import Client
from pyraft.runtime.limits import Limits
from pyraft.runtime.threads import Runtime
from pyraft.server import Server
from tests.released.make_versioned_data import Budget
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.releases import code_of, live_releases_since
from tests.support.serve_processes import STABLE_OPTIONS, Process, is_ready


@pytest.mark.slow
@pytest.mark.usefixtures("upgraded_cluster")  # A new cluster takes a version that the releases lack.
@pytest.mark.parametrize("member_is", ["empty", "behind the loaded snapshot"])
@pytest.mark.parametrize("release", live_releases_since("480fa057"))
def test_a_released_member_catches_up_from_the_snapshot_despite_a_long_log(
    tmp_path, monkeypatch, release, member_is
):
    monkeypatch.setattr(Runtime, "limits", Limits(catch_up_entries=10))
    clients, *ports = free_ports(3)
    first, second = (f"127.0.0.1:{port}" for port in ports)
    code = f"{code_of(release)}{os.pathsep}{PROJECT}"  # The project supplies only the application.
    old = Process(tmp_path, "n2", clients, {}, code)
    at = old.command.index("--members")
    old.command[at : at + 2] = ["--address", second, "--standby"]
    old.command += ["--fsm", f"{Budget.__module__}:Budget", *STABLE_OPTIONS]
    options = {"address": first, "clients": "127.0.0.1:0", "bootstrap": {"n1": first}}

    def start_leader():
        server = Server(tmp_path / "n1", id="n1", fsm=Budget(), config=config(trailing_logs=1000), **options)
        raft = leading.enter_context(server).raft
        raft.read_index(WAIT_TIMEOUT).result()
        return raft

    def start_member():
        old.start()
        following.callback(old.kill)
        eventually(lambda: is_ready(old), "the released member has caught up")

    def spend(count):
        for _ in range(count):
            leader.apply(b"1").result(WAIT_TIMEOUT)

    with ExitStack() as leading, ExitStack() as following:
        leader = start_leader()
        leader.add_nonvoter("n2", second).result(WAIT_TIMEOUT)
        if member_is != "empty":
            start_member()
            following.close()
        spend(20)
        leader.snapshot().result(WAIT_TIMEOUT)
        if member_is != "empty":  # A restarted leader would send an empty member the snapshot with any log.
            leading.close()
            leader = start_leader()
        spend(5)
        assert leader.status().first_index == 1

        start_member()
        leader.add_voter("n2", second).result(WAIT_TIMEOUT)  # From now on, nothing commits without it.
        spend(5)

        leader.leadership_transfer("n2", second).result(WAIT_TIMEOUT)  # Its own state gives the next result.
        with Client(old.clients, timeout=WAIT_TIMEOUT) as client:
            assert client.apply(b"1").result()[1]["spent"] == 31
        assert "installed snapshot=" in old.log.read_text()
