"""The fixture that builds the Go server for the interoperability tests."""

import os

import pytest

from tests.e2e.interop.markers import built_or_skip


@pytest.fixture(scope="session")
def go_server(tmp_path_factory):
    """Build go/server once for all pytest workers, because the first build takes minutes."""
    folder = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        folder = folder.parent
    program = folder / "go-server"
    built_or_skip("server", ".", program)  # Go skips the build if the binary is up to date.
    return program
