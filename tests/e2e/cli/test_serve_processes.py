"""Tests that run ``pyraft serve`` in real processes and kill them while clients are writing."""

import json
import shutil
import subprocess
import sys

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.ports import free_ports
from tests.support.project import environment
from tests.support.serve_processes import Writer, is_ready
from tests.support.serve_processes import pyraft_process as pyraft


@pytest.mark.promise
def test_no_acknowledged_write_is_lost_when_the_leader_and_then_all_are_killed(servers):
    writers = [Writer(servers, name) for name in "ab"]
    for writer in writers:
        writer.start()

    def wait_for_writes(count=3):
        wanted = [len(writer.acknowledged) + count for writer in writers]
        eventually(
            lambda: all(len(w.acknowledged) >= want for w, want in zip(writers, wanted, strict=True)),
            "writes continue",
        )

    wait_for_writes()
    status = json.loads(pyraft("status", "--json", servers=servers))
    leader = next(
        one
        for one in servers
        if one.clients
        == next(member["clients"] for member in status["members"] if member["id"] == status["leader"])
    )
    leader.kill()
    wait_for_writes()
    for server in servers:
        server.kill()
    for server in servers:
        server.start()
    wait_for_writes()
    servers[0].kill()
    shutil.rmtree(servers[0].command[1])
    servers[0].start()  # Same command line, empty disk.
    wait_for_writes()
    for writer in writers:
        writer.keep_running = False
        writer.join(WAIT_TIMEOUT)
    for server in servers:
        eventually(lambda server=server: is_ready(server), "the server is ready")
        for writer in writers:
            page = send_http(server, "GET", f"/v1/keys?prefix={writer.prefix}/&limit=10000").json
            assert "after" not in page
            held = {int(entry["value"]) for entry in page["keys"]}
            assert set(writer.acknowledged) <= held


@pytest.mark.nightly
def test_cli_output_and_exit_codes_against_a_real_cluster(servers):
    eventually(lambda: json.loads(pyraft_status(servers))["healthy"], "the cluster is healthy")
    assert pyraft("put", "a b/é", "-", servers=servers, text="red\n") == ""
    assert pyraft("get", "a b/é", servers=servers) == "red\n"
    assert json.loads(pyraft("get", "a b/é", "--json", "--max-age", "9", servers=servers))["value"] == "red\n"
    assert [json.loads(line)["key"] for line in pyraft("list", "--json", servers=servers).splitlines()] == [
        "a b/é"
    ]
    pyraft("get", "nothing", servers=servers, code=1)
    pyraft("put", "a b/é", "x", "--expect", "0", servers=servers, code=1)
    pyraft("members", "remove", "n9", servers=servers, code=1)
    pyraft("put", "", "x", servers=servers, code=2)
    pyraft("get", servers=servers, code=2)
    pyraft("status", "--timeout", "0.5", code=1)  # No server is listening.
    pyraft("put", "a", "x", "--timeout", "0.5", code=3)
    follower = next(m for m in json.loads(pyraft_status(servers))["members"] if m["role"] == "follower")["id"]
    pyraft("members", "lead", follower, servers=servers)
    eventually(lambda: json.loads(pyraft_status(servers))["leader"] == follower, "the new leader is reported")


def pyraft_status(servers):
    return subprocess.run(
        [sys.executable, "-m", "pyraft", "status", "--json", "--servers", servers[0].clients],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        env=environment(),
    ).stdout


_SIGNAL_AT_A_BAD_TIME = """
import signal, sys, threading
from types import SimpleNamespace
from pyraft.cli import serve
from pyraft.cli.main import main

class Event(threading.Event):
    def wait(self, timeout=None):
        with self._cond:  # the real wait() also holds this lock briefly
            signal.raise_signal(signal.SIGTERM)
        return super().wait(timeout)

serve.threading = SimpleNamespace(Event=Event, Thread=threading.Thread)
sys.exit(main(["serve", *sys.argv[1:]]))
"""


@pytest.mark.nightly
def test_server_exits_on_a_signal_delivered_inside_event_wait(tmp_path):
    (port,) = free_ports(1)
    options = ["--id", "n1", "--address", f"127.0.0.1:{port}", "--clients", "127.0.0.1:0"]
    command = [sys.executable, "-c", _SIGNAL_AT_A_BAD_TIME, str(tmp_path), *options]
    assert subprocess.run(command, timeout=WAIT_TIMEOUT, stdout=subprocess.DEVNULL).returncode == 0
