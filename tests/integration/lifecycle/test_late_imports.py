"""pyraft's threads import nothing.

An import may create loggers, which breaks an application that iterates over the table of loggers at that moment.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.certificates import make_tls

RECORDER = """
import sys, threading

home, late = sys.argv[1], []

class Recorder:
    def find_spec(self, name, path=None, target=None):
        if threading.current_thread() is not threading.main_thread():
            late.append(name)

sys.meta_path.insert(0, Recorder())
"""

SERVERS = """
from pyraft import Client, Configuration
from pyraft.client.http.transport import Endpoint, HttpRequest
from pyraft.server import Server

def server(id, **options):
    return Server(f"{home}/{id}", id=id, address="127.0.0.1:0", clients="127.0.0.1:0", tls=tls, **options)

with server("n1") as one, Client(one.clients, timeout=60, tls=tls) as client:
    address = one.raft.status().address
    one.raft.bootstrap_cluster(Configuration.of_voters({"n1": address})).result(60)
    client.put("key", b"\\xff").result()
    with server("n2", join=address) as two:
        two.raft.wait_for_leader(60)
        two.client(timeout=60).get("key").result()
        with client.lock("lock"), client.watch() as watch:
            next(watch)
        transport = client._context.new_transport()
        endpoint = Endpoint("127.0.0.1", int(one.clients.rpartition(":")[2]))
        for path in ("/", "/health", "/metrics", "/v1/members"):
            transport.request(endpoint, HttpRequest("GET", path), 60)
        backup = transport.request(endpoint, HttpRequest("GET", "/v1/backup"), 60)
        assert backup.status == 200, backup
        transport.close()
"""

TLS = """
from pyraft.transport import Tls
tls = Tls.from_files(f"{home}/cert.pem", f"{home}/key.pem", f"{home}/ca.pem")
"""

TRACING = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
trace.set_tracer_provider(TracerProvider())
tls = None
"""

LIBRARY = """
from pyraft import FSM, Configuration, Raft
from pyraft.transport import TcpTransport

class Empty(FSM):
    def apply(self, log): ...
    def snapshot(self): return b"state"
    def restore(self, source): source.read()

def node(id):
    return Raft.open(f"{home}/{id}", id=id, fsm=Empty(), transport=TcpTransport("127.0.0.1:0"))

with node("n1") as one, node("n2") as two:
    one.bootstrap_cluster(Configuration.of_voters({"n1": one.status().address})).result(60)
    one.wait_for_leader(60)
    one.apply(b"command").result(60)
    one.add_nonvoter("n2", two.status().address).result(60)
    one.snapshot().result(60)
    one.backup(f"{home}/backup").result(60)
    one.restore(f"{home}/backup").result(60)
"""

PICKLE = """
import pickle
from pyraft import Raft, VersionedFSM
from pyraft.transport import TcpTransport

class Pickled(VersionedFSM):
    code_version = 1
    def apply(self, log): ...
    def snapshot(self): return pickle.dumps("state")
    def restore(self, source): source.read()

transport = TcpTransport("127.0.0.1:0")
with Raft.open(home, id="n1", fsm=Pickled(), transport=transport, bootstrap={"n1": transport.local_address}) as raft:
    raft.apply(b"command", 60, forward=True).result()
"""

CLIENT = """
import socket
from pyraft import Client

with socket.socket() as reserved:
    reserved.bind(("127.0.0.1", 0))
    with Client(f"127.0.0.1:{reserved.getsockname()[1]}", timeout=0.2) as client:
        assert client.get("key").exception() is not None
"""

PROGRAMS = {
    "tls": TLS + SERVERS,
    "tracing": TRACING + SERVERS,
    "tcp": LIBRARY,
    "pickle": PICKLE,
    "client": CLIENT,
}


@pytest.mark.nightly(promises=["pickle"])
@pytest.mark.parametrize("name", PROGRAMS)
def test_no_module_is_first_imported_on_a_background_thread(name, tmp_path):
    if name == "tls":
        make_tls(tmp_path, "ca")
    if name == "tracing":
        pytest.importorskip("opentelemetry.sdk")
    program = [sys.executable, "-c", f"{RECORDER}{PROGRAMS[name]}\nprint(*late)", str(tmp_path)]
    ended = subprocess.run(program, cwd=Path(__file__).parents[3], capture_output=True, text=True)

    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.split() == []
