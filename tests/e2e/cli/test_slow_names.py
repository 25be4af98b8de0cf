"""Tests for ``pyraft restore`` with a name in ``--servers`` that resolves slowly or not at all."""

import socket
import time

import pytest

from pyraft.cli import main
from pyraft.client.http.transport import _LOOKUP_SECONDS
from tests.support.http_clusters import running, send_http


@pytest.mark.parametrize(
    ("exists", "code", "message"),
    [(True, 2, "is not in the same cluster"), (False, 0, "cannot check that localhost:")],
)
def test_restore_checks_a_slow_name_and_warns_of_a_missing_one(
    tmp_path, monkeypatch, capsys, exists, code, message
):
    look_up, file = socket.getaddrinfo, str(tmp_path / "backup")

    def getaddrinfo(host, *arguments, **options):
        if host == "localhost":
            if not exists:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            time.sleep(3 * _LOOKUP_SECONDS)
        return look_up("127.0.0.1", *arguments, **options)

    with running(tmp_path / "a", 1) as (first,), running(tmp_path / "b", 1) as (other,):
        assert send_http(first, "PUT", "/v1/keys/a", b"1").status == 204
        assert main(["backup", file, "--servers", first.clients]) == 0
        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        servers = f"{first.clients},{other.clients.replace('127.0.0.1', 'localhost')}"
        assert main(["restore", file, "--yes", "--servers", servers]) == code
    assert message in capsys.readouterr().err
