"""Tests of a process that forks beside the gRPC transport."""

import os
import subprocess
import sys

import pytest

from tests.support.ports import free_ports

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="needs fork and a second loopback address"),
]

PRELUDE = """
import logging, os, socket, subprocess, sys
from pyraft.transport import GrpcTransport

logging.basicConfig(stream=sys.stdout, format="%(message)s")
"""


def run(program, *arguments, fork_support="0"):
    """Run ``program`` in a new interpreter, and return the lines of its output."""
    environment = {**os.environ, "GRPC_ENABLE_FORK_SUPPORT": fork_support}
    if fork_support is None:
        del environment["GRPC_ENABLE_FORK_SUPPORT"]
    command = [sys.executable, "-u", "-c", PRELUDE + program, *map(str, arguments)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0"])
def test_a_child_that_outlives_the_server_keeps_neither_its_port_nor_its_connections(host):
    program = """
import time
host, port = sys.argv[1:]
transport = GrpcTransport(f"{host}:{port}", f"127.0.0.1:{port}", tls=False)
transport.serve(object())
caller = socket.create_connection(("127.0.0.1", port), timeout=20)
caller.recv(1)  # The server has accepted the connection.
parent = os.getpid()
if os.fork():
    os._exit(0)
while os.getppid() == parent:
    time.sleep(0.01)
socket.create_server(("0.0.0.0", int(port))).close()
while caller.recv(1000):
    pass
print("released")
os._exit(0)
"""
    assert run(program, host, *free_ports(1)) == ["released"]


def test_a_child_keeps_the_sockets_of_the_application_that_have_the_same_port_number():
    program = """
port = int(sys.argv[1])
transport = GrpcTransport(f"127.0.0.1:{port}")
tcp, udp = socket.create_server(("127.0.0.2", port)), socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("127.0.0.1", port))
socket.setdefaulttimeout(7)
if not os.fork():
    print(tcp.getsockname()[0], udp.getsockname()[0], socket.getdefaulttimeout())
    os._exit(0)
os.wait()
print(os.get_blocking(tcp.fileno()), os.get_blocking(udp.fileno()))
"""
    assert run(program, *free_ports(1)) == ["127.0.0.2 127.0.0.1 7.0", "True True"]


@pytest.mark.parametrize(("fork_support", "count"), [(None, 1), ("False", 0)])
def test_only_the_first_fork_beside_active_fork_handlers_is_logged(fork_support, count):
    program = """
def fork():
    if not (child := os.fork()):
        os._exit(0)
    os.kill(child, 9)  # gRPC's handlers may have left it in any state.
    os.wait()

closed = GrpcTransport("127.0.0.1:0")
closed.close()
fork()
transport = GrpcTransport("127.0.0.1:0")
transport.serve(object())
subprocess.run(["true"])
subprocess.run("true", shell=True, start_new_session=True)
print(os.environ.get("GRPC_ENABLE_FORK_SUPPORT"))
fork()
fork()
os._exit(0)
"""
    setting, *warnings = run(program, fork_support=fork_support)

    assert setting == str(fork_support)
    assert ["SIGABRT" in warning for warning in warnings] == [True] * count


def test_a_child_does_not_report_that_it_leads(tmp_path):
    program = """
from pyraft import Raft, Store
transport = GrpcTransport("127.0.0.1:0")
members = {"n1": transport.local_address}
with Raft.open(sys.argv[1], id="n1", fsm=Store(), transport=transport, bootstrap=members) as raft:
    raft.wait_for_leader(30)
    raft.barrier().result(30)
    if os.fork():
        os.wait()
    status = raft.status()
    print(raft.state, status.state, raft.stats()["state"], "forked child" in str(status.problems))
    os._exit(0)
"""
    assert run(program, tmp_path) == ["Shutdown Shutdown Shutdown True", "Leader Leader Leader False"]
