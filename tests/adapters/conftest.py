"""Servers for the tests of the adapters."""

import hashlib
from types import SimpleNamespace

import pytest

from pyraft import Client
from pyraft.server import AccessList
from tests.support.authorities import Authority
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running
from tests.support.serve_processes import servers  # noqa: F401  (a fixture)


@pytest.fixture
def address(tmp_path):
    """The client address of a single-member cluster in this process."""
    with running(tmp_path, 1) as (server,):
        yield server.clients


@pytest.fixture
def addresses(servers):  # noqa: F811
    """The client addresses of ``servers``, which are three processes, once they have elected a leader."""
    text = ",".join(server.clients for server in servers)
    with Client(text, timeout=WAIT_TIMEOUT) as client:
        client.put("ready", b"").result()
    return text


@pytest.fixture
def secured(tmp_path):
    """A server that requires TLS, and either the token or a client certificate."""
    members, clients = Authority(tmp_path, "members"), Authority(tmp_path, "clients")
    token = "se/cr@et"
    rights = AccessList(
        [("app", "write", hashlib.sha256(token.encode()).hexdigest()), ("worker", "write", "certificate")]
    )
    with running(tmp_path / "secured", 1, tls=members.tls("n1", client_ca=clients.file), rights=rights) as (
        server,
    ):
        certificate, key = clients.issue("worker")
        yield SimpleNamespace(
            address=server.clients,
            token=token,
            ca=str(members.file),
            wrong_ca=str(clients.file),
            certificate=str(certificate),
            key=str(key),
        )
