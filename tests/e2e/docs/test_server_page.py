"""The program in docs/how-to/run-a-server.md."""

import signal
import subprocess
import sys

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.doc_pages import FRAGMENTS
from tests.support.ports import free_addresses
from tests.support.project import environment

[PROGRAM] = [each.code for each in FRAGMENTS if "run-a-server.md" in each.place and "run(" in each.code]


@pytest.mark.promise
def test_the_store_serves_clients_stops_and_restarts(tmp_path):
    member, clients = free_addresses(2)
    code = PROGRAM.replace("127.0.0.1:7551", member).replace("127.0.0.1:7552", clients)
    options = {"cwd": tmp_path, "env": environment(), "stdout": subprocess.PIPE}

    for starts in b"1", b"2":
        with subprocess.Popen([sys.executable, "-c", code], **options) as process:
            try:
                assert process.stdout.readline() == b"starts: %b\n" % starts
                with Client(clients, timeout=WAIT_TIMEOUT) as client:
                    assert client.get("starts").result().value == starts
                process.send_signal(signal.SIGTERM)
                assert process.wait(WAIT_TIMEOUT) == 0
            finally:
                process.kill()
