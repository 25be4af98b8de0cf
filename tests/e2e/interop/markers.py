"""Markers and skip conditions for the tests that use Go servers."""

import os
import sys

import pytest

from tests.e2e.interop.clusters import build_go

TRANSPORTS = pytest.mark.parametrize("transport", ["tcp", "grpc"])

MARKS = [
    pytest.mark.interop,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.platform != "linux", reason="the relays need Linux's /proc"),
]

EXTENDED = bool(os.environ.get("INTEROP_EXTENDED"))

extended = pytest.mark.skipif(not EXTENDED, reason="long test; run it with `make interop`")


def built_or_skip(module, package, program, *command):
    """Build a Go program. If the build fails, skip the test, or fail it under ``make interop``."""
    if why := build_go(module, package, program, *command):
        (pytest.fail if EXTENDED else pytest.skip)(why)
