"""Operators reach every kind of member through its data directory, and the socket changes nothing else."""

import json
import logging
import os
import stat
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection

import pytest

from pyraft import Client, ConfigError, NotAppliedError, Raft, run
from pyraft._program import run as steps
from pyraft._util.unix_sockets import connect_unix, listen_unix
from pyraft.cli import cluster as cli_cluster
from pyraft.logstore._lmdb import directory as store_directory
from pyraft.raft import RaftInternals
from pyraft.server import AccessList, App, Gateway, Server, serve_operators
from pyraft.store import Sessions, Store
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config, elect, eventually
from tests.support.http_clusters import send_http
from tests.support.ports import free_addresses
from tests.support.serve_processes import pyraft, run_cli
from tests.support.sums import Sums
from tests.support.tokens import line

pytestmark = pytest.mark.quick

IDS = "n1", "n2", "n3"


class Hashed(Sums):
    def digest(self):
        return self.snapshot()


def with_sessions():
    return Sessions(Store())


@pytest.fixture
def settings(tmp_path):
    network = InmemNetwork()

    def settings(id="n1", members=("n1",)):
        return {
            "path": tmp_path / id,
            "id": id,
            "bootstrap": {name: name for name in members},
            "transport": InmemTransport(network, id),
            "config": config(SINGLE_SERVER_TIMEOUT) if len(members) == 1 else config(),
        }

    return settings


@pytest.fixture
def cluster(settings):
    """Return a function that runs bare members for a block, and gives them with the leader first."""

    @contextmanager
    def cluster(fsm=Hashed, members=IDS):
        with ExitStack() as stack:
            rafts = [stack.enter_context(Raft.open(fsm=fsm(), **settings(id, members))) for id in members]
            leader = elect(rafts)
            yield [leader, *(raft for raft in rafts if raft is not leader)]

    return cluster


def home(raft):
    return RaftInternals(raft).directory


def status_of(directory, method, path):
    with closing(HTTPConnection("localhost")) as connection:
        connection.sock = connect_unix(f"{directory}/member.sock", WAIT_TIMEOUT)
        connection.request(method, path)
        return connection.getresponse().status


def write(raft):
    return raft.apply(b"1 key", WAIT_TIMEOUT, forward=True).result()


def refusal(capsys, *arguments, code=1):
    pyraft(*arguments, code=code)
    return capsys.readouterr().err


# -- The commands --


def test_every_command_works_at_a_follower_of_a_plain_state_machine(cluster, tmp_path):
    with cluster() as rafts, ExitStack() as stack:
        for raft in rafts:
            stack.enter_context(serve_operators(raft))
        (_, follower, last), file = rafts, tmp_path / "file"
        directory, id = home(follower), follower.config.local_id
        write(follower)

        status = json.loads(pyraft("status", directory, "--json"))
        assert (status["asked"], [each["answers"] for each in status["members"]]) == (id, [True] * 3)
        assert "3 of 3" in pyraft("verify", directory)
        pyraft("backup", directory, file)
        assert write(follower) == 2
        pyraft("restore", directory, file, "--yes")
        assert write(follower) == 2
        pyraft("members", directory, "lead", id)
        eventually(lambda: follower.leader_id == id, "the follower leads")
        pyraft("members", directory, "remove", last.config.local_id)
        assert len(follower.status().configuration.servers) == 2
    assert not list(tmp_path.glob("*/member.sock"))


def test_directory_may_be_relative_or_in_the_variable(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with cluster(members=["n1"]) as [raft], serve_operators(raft):
        assert "n1" in pyraft("members", "n1")
        for servers in "n1", home(raft):
            assert run_cli(["status"], {"PYRAFT_SERVERS": servers})[0] == 0
        with pytest.raises(SystemExit, match="2"):
            pyraft("status", "n1", "--servers", "127.0.0.1:2")


def test_run_serves_the_socket_to_its_user_alone(settings, tmp_path):
    def serve(raft, stopping):
        write(raft)
        assert stat.S_IMODE(os.stat(tmp_path / "n1/member.sock").st_mode) == 0o600
        assert status_of(home(raft), "GET", "/v1/status") == status_of(home(raft), "GET", "/metrics") == 200
        stopping.set()

    run(lambda: Raft.open(fsm=Sums(), **settings()), serve)
    assert not (tmp_path / "n1/member.sock").exists()


def test_server_needs_no_token_on_its_socket_but_still_on_its_port(settings, tmp_path):
    (tmp_path / "tokens").write_text(line("secret", "admin"))
    rights = AccessList.load(tmp_path / "tokens")
    with Server(clients="127.0.0.1:0", rights=rights, tls=False, **settings()) as server:
        with Client(home(server.raft), timeout=WAIT_TIMEOUT) as client:
            client.put("colour", b"red").result()
        assert pyraft("get", "colour", "--servers", home(server.raft)) == "red"
        assert send_http(server, "GET", "/v1/status").status == 401
    assert not (tmp_path / "n1/member.sock").exists()


# -- The socket never stops a member --


def test_list_hints_at_servers_if_its_prefix_is_a_data_directory(settings, tmp_path, capsys):
    with Server(clients="127.0.0.1:0", **settings()) as server:
        elect([server.raft])
        for prefix, has_hint in [(tmp_path / "n1", True), (tmp_path, False)]:
            pyraft("list", prefix, servers=[server])
            assert ("use --servers" in capsys.readouterr().err) == has_hint


@pytest.mark.parametrize("obstacle", ["no extra", "broken extra", "file in the way"])
def test_member_runs_without_the_socket(settings, tmp_path, monkeypatch, caplog, obstacle):
    def open_member():
        raft = Raft.open(fsm=Sums(), **settings())
        if obstacle == "file in the way":
            (tmp_path / "n1/member.sock").write_text("mine")
        return raft

    def serve(raft, stopping):
        assert write(raft) == 1 and not (tmp_path / "n1/member.sock").is_socket()
        stopping.set()

    if obstacle == "no extra":
        monkeypatch.setattr(steps, "find_spec", lambda name: None)
    elif obstacle == "broken extra":
        monkeypatch.setattr("uvicorn.Config.load", lambda self: 1 / 0)
    caplog.set_level(logging.INFO)

    run(open_member, serve)

    assert ("pip install" if obstacle == "no extra" else "cannot reach this member") in caplog.text
    assert (tmp_path / "n1/member.sock").exists() == (obstacle == "file in the way")


def test_stop_leaves_a_socket_that_has_replaced_its_own(cluster):
    with cluster(members=["n1"]) as [raft], ExitStack() as stack:
        path = f"{home(raft)}/member.sock"
        with serve_operators(raft):
            os.rename(path, f"{path}.old")
            stack.enter_context(listen_unix(path))
        assert os.path.exists(path)


def test_second_block_leaves_the_socket_to_the_first(cluster, caplog):
    with cluster(members=["n1"]) as [raft], serve_operators(raft):
        with serve_operators(raft):
            pass
        assert status_of(home(raft), "GET", "/v1/status") == 200 and "cannot reach" not in caplog.text


def test_explicit_call_needs_a_data_directory(cluster):
    with cluster(members=["n1"]) as [raft]:
        raft._directory = None
        with pytest.raises(ConfigError, match="no data directory"), serve_operators(raft):
            pass


# -- The effects of a gateway for clients, which the socket must not have --


def test_duties_see_no_gateway_and_the_cluster_version_stays(cluster, oldest_rules):
    """Without ``oldest_rules``, the duties would soon raise the version whether or not the socket exists."""
    with cluster(with_sessions, ["n1"]) as [raft], serve_operators(raft):
        last_index = raft.barrier(WAIT_TIMEOUT).result() or raft.last_index
        duties = RaftInternals(raft).duties
        pyraft("status", home(raft))
        duties.versions.raise_if_due().result(WAIT_TIMEOUT)
        assert (duties.gateway, duties.sessions.cluster_version, raft.last_index) == (None, 1, last_index)


def test_application_keeps_its_own_requests(cluster):
    request, received = b"\x92\x01\xa7restore", []  # A gateway's request, in msgpack.
    with cluster(members=IDS[:2]) as [leader, follower], serve_operators(leader):
        follower.answer_with(received.append)
        leader.answer_with(lambda question: b"mine: " + question)
        pyraft("status", home(leader))
        assert follower.ask(leader.config.local_id, request, WAIT_TIMEOUT).result() == b"mine: " + request
        assert not received


def test_one_thread_starts_and_no_command_is_accepted(cluster):
    with cluster(with_sessions, IDS[:2]) as [leader, follower]:
        before = set(threading.enumerate())
        with serve_operators(leader):
            new = {each.name.rpartition("-")[2] for each in set(threading.enumerate()) - before}
            assert "socket" in new and not new & {"keeper", "forward", "tracing", "renewal"}
            for method, path in ("POST", "apply"), ("POST", "sessions"), ("PUT", "keys/a"), ("GET", "keys/a"):
                assert status_of(home(leader), method, f"/v1/{path}") == 501
            gateway = Gateway(follower, RaftInternals(follower).fsm)
            with closing(gateway), pytest.raises(NotAppliedError):
                gateway.apply(b"forwarded", timeout=0.3).result()


def test_application_keeps_its_hook_for_entries(cluster, monkeypatch):
    monkeypatch.setattr("pyraft.server.gateway.gateway.find_tracer", object)
    with cluster(members=["n1"]) as [raft]:
        raft.follow_entries(lambda *event: None)
        hook = raft._node.context.metrics.on_entries
        with serve_operators(raft):
            assert raft._node.context.metrics.on_entries is hook
        assert raft._node.context.metrics.on_entries is hook


@pytest.mark.parametrize("app_is_first", [True, False])
def test_app_serves_the_other_members_while_it_is_open(cluster, app_is_first):
    with cluster(members=IDS[:2]) as [leader, follower], ExitStack() as stack:
        fsm, id = RaftInternals(leader).fsm, leader.config.local_id
        asking = stack.enter_context(closing(Gateway(follower, RaftInternals(follower).fsm)))
        if not app_is_first:
            stack.enter_context(serve_operators(leader))
        app = App(leader, fsm, insecure=True)
        if app_is_first:
            stack.enter_context(serve_operators(leader))

        assert asking.apply(b"1 key", WAIT_TIMEOUT).result() == 1
        app.close()
        assert asking.who(id, WAIT_TIMEOUT).result()["id"] == id


@pytest.mark.slow
def test_bare_member_has_no_socket_and_imports_no_server(tmp_path):
    program = """
import os, sys, pyraft
from pyraft.transport import InmemNetwork, InmemTransport
with pyraft.Raft.open("n1", id="a", fsm=pyraft.Store(), transport=InmemTransport(InmemNetwork(), "a")):
    pyraft.run
    assert "member.sock" not in os.listdir("n1") and not {"pyraft.server", "uvicorn"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


# -- A command that cannot connect --


def test_each_cause_is_named_without_a_wait(cluster, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("pyraft.cli.member_directory.time.sleep", lambda _: pytest.fail("it waits"))
    directory = tmp_path / "n1"
    assert "no such directory" in refusal(capsys, "status", directory)
    directory.mkdir()
    assert "no member has opened" in refusal(capsys, "verify", directory, code=3)
    with Raft.open(directory, id="a", fsm=Sums(), transport=InmemTransport(InmemNetwork(), "a")):
        os.utime(directory / "pyraft.lock", (0, 0))
        assert "serve_operators(raft)" in refusal(capsys, "status", directory)
    assert "it is not running" in refusal(capsys, "members", directory, code=3)
    listen_unix(f"{directory}/member.sock").close()  # A killed member leaves its socket.
    assert f"`pyraft check {directory}`" in refusal(capsys, "backup", directory, tmp_path / "file", code=3)
    assert "not a directory" in refusal(capsys, "status", directory / "data.mdb", code=2)


@pytest.mark.parametrize("cause", ["serve_operators", "pip install", "Another file", "disk is full"])
def test_missing_socket_is_blamed_on_its_cause(cluster, capsys, monkeypatch, cause):
    with cluster(members=["n1"]) as [raft]:
        os.utime(f"{home(raft)}/pyraft.lock", (0, 0))
        if cause == "pip install":
            monkeypatch.setitem(sys.modules, "uvicorn", None)
        elif cause == "Another file":
            os.mkdir(f"{home(raft)}/member.sock")
        elif cause == "disk is full":
            monkeypatch.setattr("pyraft.cli.member_directory._FULL_BYTES", 1 << 62)
        error = refusal(capsys, "status", home(raft))
        assert cause in error and ("pip install" in error) == (cause == "pip install")


@pytest.mark.skipif(os.getuid() == 0, reason="root can open any socket")
def test_another_user_is_told_which_one_to_be(cluster, capsys):
    with cluster(members=["n1"]) as [raft], serve_operators(raft):
        os.chmod(f"{home(raft)}/member.sock", 0)
        assert "sudo -u " in refusal(capsys, "status", home(raft), code=2)


def test_member_that_has_just_opened_its_directory_is_waited_for(cluster, monkeypatch):
    with cluster(members=["n1"]) as [raft], ExitStack() as stack:
        clock = type(time)("time")
        vars(clock).update(vars(time), sleep=lambda _: stack.enter_context(serve_operators(raft)))
        monkeypatch.setattr("pyraft.cli.member_directory.time", clock)
        monkeypatch.setattr("pyraft.cli.member_directory.START_SECONDS", WAIT_TIMEOUT)
        pyraft("members", home(raft))


def test_probe_of_the_directory_does_not_fail_a_start(settings, tmp_path, monkeypatch):
    with Raft.open(fsm=Sums(), **settings()):
        pass
    probes, flock = [BlockingIOError()], store_directory.fcntl.flock

    def held_once(*arguments):
        if probes:
            raise probes.pop()
        flock(*arguments)

    monkeypatch.setattr(store_directory.fcntl, "flock", held_once)
    with Raft.open(fsm=Sums(), **settings()):
        assert not probes


def test_command_without_an_address_first_suggests_the_directory(monkeypatch, capsys):
    (unused,) = free_addresses(1)
    monkeypatch.setattr(cli_cluster, "DEFAULT_SERVERS", unused)
    assert run_cli(["status", "--timeout", "0.3"], {"PYRAFT_SERVERS": unused})[0] == 1
    assert "give its data directory" in capsys.readouterr().err.splitlines()[0]


def test_leader_without_a_socket_is_named(cluster, capsys):
    with cluster(members=IDS[:2]) as [leader, follower], serve_operators(follower):
        error = refusal(capsys, "members", home(follower), "lead", "n1", "--timeout", "1", code=3)
        assert f"the leader {leader.config.local_id} " in error and "serve_operators" in error
