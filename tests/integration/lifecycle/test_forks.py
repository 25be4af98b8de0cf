"""Tests that a child forked from a process with a server cannot affect the parent."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")]

PRELUDE = """
import asyncio, multiprocessing, os, sys
from pyraft import FSM, Log, Raft
from pyraft.logstore import LMDBStore
from pyraft.transport import GrpcTransport, InmemNetwork, InmemTransport, TcpTransport

class Counter(FSM):
    def __init__(self): self.value = 0
    def apply(self, log): self.value += 1; return self.value
    def snapshot(self): return str(self.value).encode()
    def restore(self, source): self.value = int(source.read())

def open_server(transport=None):
    transport = transport or InmemTransport(InmemNetwork(), "n1")
    members = {"n1": transport.local_address}
    return Raft.open(sys.argv[1], id="n1", fsm=Counter(), transport=transport, bootstrap=members)

def status_of(child):
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
"""


def run(program, directory):
    """Run ``program`` in a new interpreter and return its output."""
    done = subprocess.run(
        [sys.executable, "-c", PRELUDE + program, str(directory)], capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.nightly
@pytest.mark.parametrize(
    "transport",
    ["InmemTransport(InmemNetwork(), 'n1')", "GrpcTransport('127.0.0.1:0')", "TcpTransport('127.0.0.1:0')"],
    ids=["in memory", "gRPC", "TCP"],
)
def test_child_exit_before_or_after_start_does_not_affect_parent(tmp_path, transport):
    program = f"""
transport = {transport}
def fork():
    child = os.fork()
    if not child: sys.exit(7)  # runs the normal interpreter cleanup
    assert status_of(child) == 7
with open_server() as raft:
    raft.wait_for_leader(30)
    for _ in range(3): raft.apply(bytes(70_000)).result(30)
raft = open_server(transport)
fork()
raft.start()
fork()
raft.wait_for_leader(30)
raft.apply(b"x").result(30)
fork()
print(raft.apply(b"x").result(30))
raft.shutdown().result(30)
fork()
with open_server() as raft:
    raft.wait_for_leader(30)
    print(raft.apply(b"x").result(30))
"""
    assert run(program, tmp_path) == "5\n6\n"


@pytest.mark.nightly
def test_child_exits_with_block_as_it_would_without_server(tmp_path):
    """The child leaves the block through ``sys.exit``, through its own exception, or by reaching the end."""
    program = """
def leave(how):
    if how == "status": sys.exit(3)
    if how == "exception": raise KeyError("mine")

from contextlib import contextmanager

@contextmanager
def child_exits():  # It must not return to the event loop, which hangs after a fork on Python 3.14.
    parent = os.getpid()
    try: yield
    except SystemExit as error: os._exit(error.code)
    except KeyError as error: os._exit(4)
    except BaseException: os._exit(9)
    if os.getpid() != parent: os._exit(5)

def in_with(how):
    with child_exits(), raft:
        child = os.fork()
        if not child: leave(how)
        else: return status_of(child)

async def in_async_with(how):
    with child_exits():
        async with raft:
            child = os.fork()
            if not child: leave(how)
            else: return status_of(child)

for how in ("status", "exception", "end"):
    raft = open_server()
    print(how, in_with(how))
    raft = open_server()
    print(how, asyncio.run(in_async_with(how)))
"""
    expected = "status 3\nstatus 3\nexception 4\nexception 4\nend 5\nend 5\n"
    assert run(program, tmp_path) == expected


def test_child_can_reopen_directory_after_parent_exits(tmp_path):
    """This is a daemon that forks into the background after opening its server."""
    program = """
raft = open_server()
reading, writing = os.pipe()
if os.fork(): os._exit(0)
os.close(writing)
while os.getppid() == int(os.environ["PARENT"]): pass
with open_server() as raft:
    raft.wait_for_leader(30)
    print("applied", raft.apply(b"x").result(30))
"""
    program = "import os; os.environ['PARENT'] = str(os.getpid())\n" + program
    assert run(program, tmp_path) == "applied 1\n"


def test_child_exit_does_not_release_lmdb_reader_slot_of_parent(tmp_path):
    program = """
store = LMDBStore(sys.argv[1])
store.store_logs([Log(n, 1, data=bytes(70_000)) for n in range(1, 4)])
for end in (sys.exit, lambda: None):
    store.get_log(1)
    child = os.fork()
    if not child:
        end()
        sys.exit()
    assert status_of(child) == 0
    store.get_log(1)
process = multiprocessing.get_context("fork").Process(target=print, args=("in a child",))
process.start()
process.join()
print(len(store.get_logs(1, 3, 1 << 20)), process.exitcode)
store.close()
"""
    assert run(program, tmp_path) == "in a child\n3 0\n"
