"""Tests that run side by side keep off each other's ports."""

import itertools
import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ports
from tests.support.ports import PORTS, free_ports

PROJECT = Path(__file__).parents[2]

OTHER = """
import itertools, sys
from tests.support import ports

ports._numbers = itertools.count(int(sys.argv[1]) - ports.PORTS.start)
print(ports.free_ports(3))
"""


def printed(program, *arguments, folder=PROJECT):
    command = [sys.executable, "-c", program, *map(str, arguments)]
    return json.loads(subprocess.check_output(command, cwd=folder, timeout=60))


def test_another_process_gets_no_port_of_a_server_that_does_not_listen_yet():
    own = free_ports(3)

    assert not set(own) & set(printed(OTHER, own[0]))


def test_a_row_begins_again_behind_a_port_that_is_listened_on(monkeypatch):
    own = free_ports(5)
    monkeypatch.setattr(ports, "_numbers", itertools.count(own[0] - PORTS.start))

    with socket.create_server(("127.0.0.1", own[1])):
        assert free_ports(3) == own[2:]


def test_the_search_ends_when_no_row_is_long_enough(monkeypatch):
    first, _, last = free_ports(3)
    monkeypatch.setattr(ports, "PORTS", range(first, last + 1))

    with pytest.raises(AssertionError, match="no 4 free ports in a row"):
        free_ports(4)


def test_the_demo_takes_other_ports():
    program = "import cluster; print(cluster.PORTS.start)"

    assert printed(program, folder=PROJECT / "examples" / "failover_demo") >= PORTS.stop
