"""Tests that a child forked from a serving process keeps none of the server's sockets and can exit normally."""

import os
import subprocess
import sys

import pytest

from tests.support.ports import free_ports

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork"),
]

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


STORAGE = """
import gc, signal, threading
from contextlib import ExitStack, closing
from examples.sqlite_log_store import SqliteLogStore
from pyraft import Raft
from pyraft.store import SqliteFSM
from pyraft.transport import TcpTransport

held, forked = threading.Semaphore(0), threading.Event()

def hold():
    held.release()
    forked.wait()

class Rows(SqliteFSM):
    schema = "CREATE TABLE rows (data)"

    def execute(self, log):
        if log.data:  # This is more than SQLite caches, so the open transaction has pages in the WAL.
            self.db.execute("INSERT INTO rows VALUES (zeroblob(20000000))")
            hold()
        else:
            self.db.execute("INSERT INTO rows VALUES (0)")

    def count(self):
        assert self.reader().execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return self.reader().execute("SELECT count(*) FROM rows").fetchone()[0]

def query(fsm):
    fsm.reader().create_function("hold", 0, hold)
    fsm.reader().execute("SELECT hold()").fetchall()

def fork():
    child = os.fork()
    if not child: sys.exit(3)
    watchdog = threading.Timer(20, os.kill, (child, signal.SIGKILL))
    watchdog.start()
    print(status_of(child), flush=True)
    watchdog.cancel()

def main(is_custom, closes, is_restart):
    with ExitStack() as stack:
        store, fsm = SqliteLogStore(directory + "/log_store") if is_custom else None, Rows()
        if store and closes: stack.enter_context(closing(store))
        if is_restart: forked.set()
        else: fork()
        parts = dict(fsm=fsm, log_store=store, transport=TcpTransport("127.0.0.1:0", advertise="127.0.0.1:1"))
        raft = stack.enter_context(Raft.open(directory, id="n1", bootstrap={"n1": "127.0.0.1:1"}, **parts))
        if not is_restart:
            raft.apply(b"", forward=True).result(30)
            raft.read(Rows.count).result(30), fsm.count()
            threading.Thread(target=query, args=(fsm,), daemon=True).start()
            raft.apply(b"large")
            assert held.acquire(timeout=30) and held.acquire(timeout=30)
            fork()
            forked.set()
            raft.apply(b"").result(30)
        print(raft.read(Rows.count, timeout=30).result(), flush=True)
        os._exit(0)
"""


@pytest.mark.parametrize(("is_custom", "closes"), [(False, False), (True, False), (True, True)])
def test_child_that_exits_leaves_the_sqlite_files_of_its_parent_alone(is_custom, closes, tmp_path):
    assert run(f"{STORAGE}main({is_custom}, {closes}, False)", tmp_path).split() == ["3", "3", "3"]
    assert run(f"{STORAGE}main({is_custom}, {closes}, True)", tmp_path).split() == ["3"]


def test_example_log_store_cannot_be_used_in_a_child(tmp_path):
    program = """
store = SqliteLogStore(directory)
child = os.fork()
try: store.set(b"key", b"value")
except ForkedProcessError: sys.exit(3)
print(status_of(child))
"""
    assert run(STORAGE + program, tmp_path).split() == ["3"]
