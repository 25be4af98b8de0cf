"""Run three instances of examples/fastapi_app.py that share a store."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from http.client import HTTPConnection

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_base
from tests.support.project import PROJECT, without_pauses

NAMES = ("n1", "n2", "n3")


def send(port, method, path, body=None, **headers):
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT)
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def is_ready(port):
    try:
        return send(port, "GET", "/store/v1/ready")[0] == 200
    except OSError:
        return False


@pytest.mark.slow
def test_visit_counts_are_shared_by_all_instances(tmp_path):
    base = free_base()
    processes = [
        subprocess.Popen(
            [sys.executable, "examples/fastapi_app.py", name, "--port", str(base), "--data", str(tmp_path)],
            cwd=PROJECT,
            env={**os.environ, "PYTHONPATH": str(PROJECT)},
            stderr=subprocess.PIPE,
            text=True,
        )
        for name in NAMES
    ]
    try:
        one, two, three = (base + number for number in range(3))
        for port in (one, two, three):
            eventually(lambda port=port: is_ready(port), "the instance is ready")
        assert [send(port, "POST", "/visits/home") for port in (one, two, three)] == [
            (200, b"1"),
            (200, b"2"),
            (200, b"3"),
        ]
        assert send(two, "GET", "/visits/home") == (200, b"3")
        assert send(one, "PUT", "/store/v1/keys/color", b"red")[0] == 204
        assert send(three, "GET", "/store/v1/keys/color") == (200, b"red")
        assert send(three, "GET", "/store/v1/keys/visits/home") == (200, b"3")

        assert send(one, "POST", "/visits/" + "long" * 300)[0] == 400
        assert send(one, "PUT", "/store/v1/keys/color", b"blue", Origin="http://elsewhere.example")[0] == 403

        watching = HTTPConnection("127.0.0.1", one, timeout=WAIT_TIMEOUT)
        watching.request("GET", "/store/v1/watch")
        assert watching.getresponse().status == 200  # the watch stays open during shutdown
    finally:
        for process in processes:
            process.terminate()
        exits = [(process.communicate(timeout=WAIT_TIMEOUT)[1], process.returncode) for process in processes]
    assert [code in (0, -signal.SIGTERM) for _, code in exits] == [True] * 3, exits
    assert [without_pauses(stderr) for stderr, _ in exits[1:]] == [
        "",
        "",
    ]  # on n1, uvicorn logs that it canceled the watch
