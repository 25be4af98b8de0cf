"""A wait that can never end raises an error, or is reported with its cause."""

import asyncio
import importlib
import subprocess
import sys
import threading

import pytest

from pyraft import WouldDeadlockError
from pyraft.core.monitors import progress
from tests.support.clusters import WAIT_TIMEOUT, GatedRecorder, Recorder, eventually, start_single_server
from tests.support.ports import free_addresses
from tests.support.project import environment

pytestmark = pytest.mark.quick

# A class of the main module would keep that module's variables alive through the server's threads.
CRASH = """
import os, sys

from pyraft import Raft, Store
from pyraft.server import Server

address, clients = sys.argv[1:]
settings = dict(id="n1", address=address, bootstrap={{"n1": address}})

class Service:
    def __del__(self, write=os.write, error=RuntimeError):
        try:
            {wait}
        except error:
            write(1, b"refused")
        else:
            write(1, b"returned")

def block(server):
    with server:
        yield

service = Service()
service.server = {server}
next(open_block := block(service.server))
service.raft = getattr(service.server, "raft", service.server)
service.raft.wait_for_leader(30)
sys.exit(7)
"""
RAFT, SERVER = 'Raft.open("data", fsm=Store(), **settings)', 'Server("data", clients=clients, **settings)'


@pytest.mark.parametrize(
    ("server", "wait", "output"),
    [
        (RAFT, "self.raft.shutdown().result()", "refused"),
        (RAFT, "self.raft.wait_stopped()", "refused"),
        (RAFT, "self.raft.__exit__(None, None, None)", "returned"),
        pytest.param(SERVER, "self.server.stop()", "refused", marks=pytest.mark.nightly),
    ],
)
def test_a_program_exits_although_a_finalizer_and_an_open_block_wait_for_its_server(
    tmp_path, server, wait, output
):
    command = [sys.executable, "-c", CRASH.format(server=server, wait=wait), *free_addresses(2)]
    done = subprocess.run(
        command, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=WAIT_TIMEOUT
    )

    assert (done.returncode, done.stdout) == (7, output), done.stderr


def test_a_wait_on_an_event_loop_says_that_the_command_must_not_be_repeated():
    async def cell():
        future = raft.apply(b"a")
        with pytest.raises(WouldDeadlockError, match="continues, so do not submit it again"):
            future.result()
        fsm.gate.set()
        return await future

    with start_single_server(fsm := GatedRecorder()) as raft:
        assert asyncio.run(cell()) == 1


@pytest.mark.parametrize("is_on_another_thread", [True, False])
def test_a_stall_is_blamed_on_an_import_only_if_another_thread_runs_it(
    tmp_path, monkeypatch, is_on_another_thread
):
    class Importing(Recorder):
        def apply(self, log):
            importlib.import_module("slow_module")

    (tmp_path / "slow_module.py").write_text(
        "import sys\nsys.slow_import[0].set()\nsys.slow_import[1].wait()"
    )
    inside, done = threading.Event(), threading.Event()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "slow_import", (inside, done), raising=False)
    monkeypatch.setattr(progress, "_INTERVAL", 0.01)
    advice = "after the import" if is_on_another_thread else "restart this server"

    with start_single_server(Importing()) as raft:
        try:
            if is_on_another_thread:
                threading.Thread(target=importlib.import_module, args=["slow_module"]).start()
                assert inside.wait(WAIT_TIMEOUT)
            future = raft.apply(b"a")
            eventually(lambda: any(each.endswith(advice) for each in raft.status().problems), advice)
        finally:
            done.set()
        future.result(WAIT_TIMEOUT)
    del sys.modules["slow_module"]
