"""Fixtures for the tests of the HTTP server."""

import re

import pytest

from pyraft.cli.main import main
from pyraft.server.http import protocol
from tests.support.browser import running_browser
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT
from tests.support.http_clusters import running


@pytest.fixture(scope="module", params=["direct", "task"])
def http_path(request):
    """Run a module's tests twice: with direct requests enabled, and with an ASGI task for every request."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "task":
            patch.setattr(protocol, "DIRECT_TARGET", re.compile(rb"(?!)"))
        yield request.param


@pytest.fixture
def specific_timeouts(monkeypatch):
    """Let an operation report its own timeout. After a stall, the route's general 504 could come first."""
    monkeypatch.setattr("pyraft.server.http.messages._GRACE_SECONDS", WAIT_TIMEOUT)


@pytest.fixture
def patient_probes(monkeypatch):
    """Let the probes for the members' features outlast a stall, because a late response counts as silence."""
    for module in ("survey", "migrations", "vetting"):
        monkeypatch.setattr(f"pyraft.store._duties.{module}.PROBE_TIMEOUT", STABLE_TIMEOUT)
    monkeypatch.setattr("pyraft.server.gateway.first_session.PROBE_TIMEOUT", STABLE_TIMEOUT)


@pytest.fixture
def cli(server, capsys):
    """Run the CLI against the module's ``server``, and return its output, or its errors if ``code`` is not 0."""

    def run(*arguments, code=0):
        assert main([*arguments, "--servers", server.clients]) == code
        output = capsys.readouterr()
        return output.err if code else output.out

    return run


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), 1) as (server,):
        yield server


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with running_browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser
