"""Fixtures for the network transports, and support for tests that drop packets.

Dropping packets needs a privilege that some systems grant only to root. If the user lacks it, each such test
runs in a subprocess with its own user and network namespaces.
"""

import fcntl
import os
import socket
import struct
import subprocess
import sys

import pytest

from tests.integration.transport.dead_paths import swallow_what_comes_to
from tests.support.certificates import make_tls

_OWN_NETWORK = "PYRAFT_TESTS_IN_OWN_NETWORK"
_SET_FLAGS, _UP = 0x8914, 0x1  # SIOCSIFFLAGS, IFF_UP
_UNSHARE = ["unshare", "--user", "--map-root-user", "--net"]

if _OWN_NETWORK in os.environ:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as _any:
        fcntl.ioctl(_any, _SET_FLAGS, struct.pack("16sh14x", b"lo", _UP))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    if pyfuncitem.path.name != "test_dead_connections.py" or sys.platform != "linux" or may_silence():
        return None
    if not may_have_own_network():
        pytest.skip("needs the privilege to drop packets or to create a network namespace")
    command = [
        *_UNSHARE,
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-n",
        "0",
        "-p",
        "no:cacheprovider",
        pyfuncitem.nodeid,
    ]
    done = subprocess.run(
        command,
        cwd=pyfuncitem.config.rootpath,
        env={**os.environ, _OWN_NETWORK: "1"},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return True


def may_silence():
    with socket.socket() as trial:
        try:
            swallow_what_comes_to(trial)
        except PermissionError:
            return False
    return True


def may_have_own_network():
    try:
        return subprocess.run([*_UNSHARE, "true"], capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


@pytest.fixture
def make(kind):
    """A function that creates a transport of the class ``kind``, which is closed when the test ends."""
    made = []

    def make(handler=None, **options):
        transport = kind("127.0.0.1:0", **options)
        made.append(transport)
        if handler is not None:
            transport.serve(handler)
        return transport

    yield make
    for transport in made:
        transport.close()


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    """A function that creates certificates, with a new CA for each call."""
    return lambda name: make_tls(tmp_path_factory.mktemp(name), name)
