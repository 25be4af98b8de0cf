"""The start and the end of the threads that serve HTTP."""

import asyncio
import logging
import socket
import subprocess
import sys

import pytest

from pyraft import Client
from pyraft.server.http import serving
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running

PATCHED_SOCKETS = """
from gevent import monkey
monkey.patch_all(thread=False, queue=False)
import http.client, sys, threading
from pyraft import Configuration
from pyraft.server import Server

def ask():
    connection = http.client.HTTPConnection(server.clients, timeout=float(sys.argv[2]))
    connection.request("GET", "/v1/status?alone")
    print(connection.getresponse().status)

with Server(sys.argv[1], id="n1", address="127.0.0.1:0", clients="127.0.0.1:0") as server:
    caller = threading.Thread(target=ask)
    caller.start()
    caller.join()  # The hub of this thread does not run meanwhile.
    server.raft.bootstrap_cluster(Configuration.of_voters({"n1": server.raft.status().address})).result()
    with server.client(timeout=float(sys.argv[2])) as client:
        client.put("key", b"1").result()
        print(client.get("key").result().value)
"""


@pytest.mark.nightly
def test_server_responds_if_gevent_has_patched_only_sockets(tmp_path):
    pytest.importorskip("gevent")
    arguments = [sys.executable, "-c", PATCHED_SOCKETS, tmp_path, str(WAIT_TIMEOUT)]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=4 * WAIT_TIMEOUT)
    assert done.stdout == "200\nb'1'\n", done.stderr


@pytest.fixture
def short_grace(monkeypatch):
    monkeypatch.setattr(serving, "_CANCEL_SECONDS", 0.01)


def test_stop_with_an_idle_tls_connection_logs_no_error(tmp_path, short_grace, caplog):
    tls = make_tls(tmp_path, "ca")
    with (
        running(tmp_path, 1, tls=tls) as (server,),
        Client(server.clients, timeout=WAIT_TIMEOUT, tls=tls) as client,
    ):
        client.get("key").result()
        server.stop()
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


def test_stop_that_interrupts_a_request_logs_an_error(short_grace, caplog):
    async def hang(scope, receive, send):
        runner.should_exit = True
        await asyncio.Event().wait()

    runner = serving.http_server(hang, None)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as caller,
    ):
        caller.sendall(b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n")
        runner.run([listener])
    assert "Cancel 1 running task" in caplog.text
