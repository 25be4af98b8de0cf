"""Tests that a child forked from a serving process keeps none of the server's sockets and can exit normally."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.ports import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")]

PRELUDE = """
import asyncio, os, socket, sys
from pyraft import ForkedProcessError
from pyraft.server import Server

port, directory = int(sys.argv[1]), sys.argv[2]
address, clients = f"127.0.0.1:{port}", ("127.0.0.1", port + 1)

def server():
    return Server(directory, id="n1", address=address, clients=f"127.0.0.1:{port + 1}", bootstrap={"n1": address})

def status_of(child):
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
"""


def run(program, directory):
    arguments = [sys.executable, "-c", PRELUDE + program, str(free_ports(2)[0]), str(directory)]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_server_keeps_running_when_a_child_exits_the_with_block(tmp_path):
    program = """
def calls_of(running):
    for call in (running.client, running.stop):
        try: call()
        except ForkedProcessError: continue
        os._exit(9)

async def in_async_with():
    async with server():
        child = os.fork()
        if not child: os._exit(5)
        return status_of(child)

with server() as running:
    child = os.fork()
    if not child:
        calls_of(running)
        sys.exit(3)
    print(status_of(child))
    with running.client() as client: print(client.add("count").result(30))
print(asyncio.run(in_async_with()))
"""
    assert run(program, tmp_path) == "3\n1\n5\n"


def test_surviving_child_keeps_neither_the_port_nor_connections(tmp_path):
    program = """
reading, writing = os.pipe()
with server() as running:
    waiting = socket.create_connection(clients, timeout=60)
    waiting.sendall(b"GET /v1/health HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n")
    waiting.recv(1 << 16)
    child = os.fork()
    if not child:
        waiting.close()
        os.close(writing)
        os.read(reading, 1)  # block until the parent closes the pipe
        os._exit(0)
while waiting.recv(1 << 16): pass
try: socket.create_connection(clients, timeout=60)
except ConnectionRefusedError: print("refused")
with server() as running: print("runs again")
os.close(writing)
print(status_of(child))
"""
    assert run(program, tmp_path) == "refused\nruns again\n0\n"
