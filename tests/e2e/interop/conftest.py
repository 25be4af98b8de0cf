"""The Go program that the tests here run."""

import fcntl
import os

import pytest

from tests.e2e.interop.markers import built_or_skip


@pytest.fixture(scope="session")
def go_server(tmp_path_factory):
    """The Go server program (go/server), built: once for all workers of pytest, for that takes minutes at first."""
    folder = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        folder = folder.parent
    program = folder / "go-server"
    with (folder / "go-server.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        built_or_skip("server", ".", program)  # Go leaves a program alone that is up to date
    return program
