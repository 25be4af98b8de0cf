"""Markers and skip conditions for the tests that use Go servers."""

import fcntl
import os
import sys

import pytest

from tests.e2e.interop.clusters import build_go
from tests.support.releases import shared_folder

TRANSPORTS = pytest.mark.parametrize("transport", ["tcp", "grpc"])

MARKS = [
    pytest.mark.interop,
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.platform != "linux", reason="the relays need Linux's /proc"),
]

EXTENDED = bool(os.environ.get("INTEROP_EXTENDED"))

extended = pytest.mark.skipif(not EXTENDED, reason="long test; run it with `make interop`")


def built_or_skip(module, package, program, *command):
    """Build a Go program. If the build fails, skip the test, or fail it under ``make interop``."""
    with (shared_folder() / "go.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Concurrent builds would each compile the packages that they share.
        why = build_go(module, package, program, *command)
    if why:
        (pytest.fail if EXTENDED else pytest.skip)(why)
