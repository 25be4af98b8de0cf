"""Fixtures for tests with servers and clients."""

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running(tmp_path_factory.mktemp("servers")) as servers:
        yield servers


@pytest.fixture
def client(server):
    with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
        yield client
