"""Tests for the port allocator, which keeps parallel test processes from sharing ports."""

import itertools
import json
import socket
import subprocess
import sys

import pytest

from tests.support import ports
from tests.support.ports import PORTS, free_ports
from tests.support.project import PROJECT

OTHER = """
import itertools, sys
from tests.support import ports

ports._numbers = itertools.count(int(sys.argv[1]) - ports.PORTS.start)
print(ports.free_ports(3))
"""


def printed(program, *arguments, folder=PROJECT):
    command = [sys.executable, "-c", program, *map(str, arguments)]
    return json.loads(subprocess.check_output(command, cwd=folder, timeout=60))


def test_reserved_ports_are_not_given_to_another_process():
    own = free_ports(3)

    assert not set(own) & set(printed(OTHER, own[0]))


def test_every_user_can_open_the_lock_file(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))

    printed(f"import os; os.umask(0o077){OTHER}", free_ports(3)[0])

    assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o666]


def test_consecutive_range_restarts_after_a_port_in_use(monkeypatch):
    own = free_ports(5)
    monkeypatch.setattr(ports, "_numbers", itertools.count(own[0] - PORTS.start))

    with socket.create_server(("127.0.0.1", own[1])):
        assert free_ports(3) == own[2:]


def test_allocation_fails_if_no_range_is_long_enough(monkeypatch):
    first, _, last = free_ports(3)
    monkeypatch.setattr(ports, "PORTS", range(first, last + 1))

    with pytest.raises(AssertionError, match="no 4 free ports in a row"):
        free_ports(4)


def test_demo_ports_are_outside_the_test_range():
    program = "import cluster; print(cluster.PORTS.start)"

    assert printed(program, folder=PROJECT / "examples" / "failover_demo") >= PORTS.stop
