"""Tests for programs that exit without closing their client."""

import subprocess
import sys

import pytest

from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT
from tests.support.http_clusters import running
from tests.support.ports import free_ports


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("servers"), size=1) as (server,):
        yield server


def run(program, address):
    """Run ``program`` to its end, and return its stderr."""
    preamble = f"import atexit, os, sys, threading\nfrom pyraft import Client\naddress = {address!r}\n"
    ended = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", preamble + program],
        capture_output=True,
        text=True,
        timeout=2 * WAIT_TIMEOUT,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stderr


def test_exit_flushes_writes_and_releases_locks_without_disturbing_the_application(server, client):
    program = """
atexit.register(lambda: client.add("exit/count", client.get("exit/count").result().revision and 1))
client = Client(address, ttl=600)
hold = client.lock("exit").acquire().result()
threading.Thread(target=client.queue("empty").take().result, daemon=True).start()
for _ in range(200):
    client.add("exit/count")
client.update("exit/updated", lambda _: b"yes")
Client(address).put("exit/unreferenced", b"yes")
sys.exit()
"""
    assert run(program, server.clients) == ""
    assert [entry.value for entry in client.list("exit/").result()] == [b"201", b"yes", b"yes"]
    assert client.lock("exit").holders().result() == []


def test_exit_reports_writes_that_were_not_sent():
    program = f"""
client = Client(address, timeout={EXPIRING_TIMEOUT})
futures = [client.put(key, b"") for key in "abc"]
"""
    (port,) = free_ports(1)
    assert "pyraft: 3 request(s) that were pending at exit" in run(program, f"127.0.0.1:{port}")


def test_exit_reports_locks_that_were_not_released(server):
    program = """
from pyraft import TransportError
def refuse(*request):
    raise TransportError("connection reset")
client = Client(address)
hold = client.lock("stuck").acquire().result()
client._context.session._transport.request = refuse
"""
    assert "failed to release the locks or queue items ['stuck']" in run(program, server.clients)


def test_forked_child_flushes_its_own_client_and_leaves_the_parents_alone(server, client):
    program = """
import multiprocessing
client = Client(address)
hold = client.lock("parent").acquire().result()
if os.fork() == 0:
    sys.exit()
os.wait()
def work():
    Client(address).put("from the child", b"yes")
worker = multiprocessing.get_context("fork").Process(target=work)
worker.start()
worker.join()
assert client.lock("parent").holders().result()
"""
    assert run(program, server.clients) == ""
    assert client.get("from the child").result().value == b"yes"
