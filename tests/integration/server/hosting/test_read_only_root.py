"""Tests for a container in which only the data directory is writable."""

import tempfile

import pytest

from pyraft import Client, ConfigError
from pyraft.server import Server
from pyraft.transport.tls import Tls, build_context
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.ports import free_addresses


def test_server_and_client_use_tls_without_a_temporary_directory(tmp_path, monkeypatch):
    tls, (address,) = make_tls(tmp_path, "cluster"), free_addresses(1)
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", list)
    options = {"address": address, "clients": "127.0.0.1:0", "bootstrap": {"n1": address}}
    with (
        Server(tmp_path / "n1", id="n1", tls=tls, **options) as server,
        Client(server.clients, tls=tls, timeout=WAIT_TIMEOUT) as client,
    ):
        assert client.add("n").result() == 1
    with pytest.raises(ConfigError, match="do not match"):
        build_context(Tls(tls.ca, tls.private_key, tls.ca), "connect")
