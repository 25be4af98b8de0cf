"""Tests that a server fails immediately, instead of hanging, in an unsupported process environment."""

import importlib.util
import subprocess
import sys
import threading

import pytest

from pyraft import ConfigError, Raft
from pyraft.runtime import process
from pyraft.transport import GrpcTransport, InmemNetwork, InmemTransport, TcpTransport
from tests.support.state_machines import Stateless

PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}

OPENED = """
import sys
from pyraft import ConfigError, FSM, Raft
from pyraft.transport import GrpcTransport, InmemNetwork, InmemTransport, TcpTransport

class Stateless(FSM):
    def apply(self, log): pass
    def snapshot(self): return b""
    def restore(self, source): source.read()

for attempt in (
    lambda: Raft.open(sys.argv[1], id="n1", fsm=Stateless(), address="127.0.0.1:0"),
    lambda: Raft.open(sys.argv[1], id="n1", fsm=Stateless(), transport=InmemTransport(InmemNetwork(), "n1")),
    lambda: GrpcTransport("127.0.0.1:0"),
    lambda: TcpTransport("127.0.0.1:0"),
):
    try:
        attempt()
    except ConfigError as error:
        print(error)
"""


@pytest.mark.parametrize("library", PATCHES)
@pytest.mark.parametrize("first", ["the patch", "pyraft"])
def test_monkey_patched_threads_are_rejected_with_library_name(tmp_path, library, first):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed here")
    program = PATCHES[library] + "\n" + OPENED
    if first == "pyraft":
        program = "import pyraft, pyraft.transport; pyraft.Raft; pyraft.transport.TcpTransport\n" + program

    ran = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", program, str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=60,
    )

    lines = ran.stdout.splitlines()
    assert len(lines) == 4, ran.stderr
    assert all(library in line and "-k gthread" in line for line in lines)


def of_gevent(*args):
    """Stand in for a function that gevent has monkey-patched."""


of_gevent.__module__ = "gevent.thread"


def test_patching_library_is_identified_by_module_name():
    assert process.patching_library(threading.Lock, of_gevent) == "gevent"
    assert process.patching_library(threading.Lock, threading.Thread, object()) is None


def test_patched_threads_are_rejected_without_gevent_installed(monkeypatch, tmp_path):
    monkeypatch.setattr(process._thread, "start_new_thread", of_gevent)

    for attempt in (
        lambda: Raft.open(tmp_path / "n1", id="n1", fsm=None, address="127.0.0.1:0"),
        lambda: GrpcTransport("127.0.0.1:0"),
        lambda: TcpTransport("127.0.0.1:0"),
    ):
        with pytest.raises(ConfigError, match="gevent has replaced Python's threads"):
            attempt()
    assert not (tmp_path / "n1").exists()


def test_patched_sockets_are_rejected_only_by_tcp_transport(monkeypatch):
    monkeypatch.setattr(process.select, "select", of_gevent)

    with pytest.raises(ConfigError, match="gevent has replaced Python's sockets"):
        TcpTransport("127.0.0.1:0")
    GrpcTransport("127.0.0.1:0").close()


def test_disabled_gil_is_rejected_with_advice(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: False, raising=False)
    transport = InmemTransport(InmemNetwork(), "n1")

    with pytest.raises(ConfigError, match="PYTHON_GIL=1"):
        Raft.open(tmp_path, id="n1", fsm=Stateless(), transport=transport)

    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: True)
    Raft.open(tmp_path, id="n1", fsm=Stateless(), transport=transport).shutdown().result()


FORK_WITHOUT_HOOKS = """
import ctypes, os, sys
from pyraft.runtime import process

if sys.argv[1] == "uncached":
    process.process_identity = process._UncachedIdentity()
guard = process.ForkGuard()
if not ctypes.PyDLL(None).fork():
    print(guard.is_child, process.ForkGuard().is_child, guard.is_child, flush=True)
    os._exit(0)
os.wait()
print(guard.is_child)
"""


@pytest.mark.parametrize("pid", ["cached", "uncached"])
def test_fork_that_runs_no_hooks_is_detected(pid):
    output = subprocess.check_output([sys.executable, "-c", FORK_WITHOUT_HOOKS, pid], text=True, timeout=60)

    assert output.split() == ["True", "False", "True", "False"]
