"""Tests for reloading the token file and the certificates while a server runs."""

from __future__ import annotations

import hashlib
import http.client
import logging
import socket
import ssl
from pathlib import Path

import pytest

from pyraft.errors import ConfigError
from pyraft.server import Rights, Server
from pyraft.transport import Tls
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.tokens import (
    line,
    reload_often,  # noqa: F401  (a fixture)
)


def status(server, token):
    return send_http(server, "GET", "/v1/keys", Authorization=f"Bearer {token}").status


def replace_text(file, text):
    """Replace the file in one step. The server would report a file that stays empty during a stall."""
    draft = file.with_suffix(".new")
    draft.write_text(text)
    draft.replace(file)


def test_tokens_are_reloaded_and_an_invalid_file_keeps_the_old_ones(tmp_path, caplog):
    file = tmp_path / "tokens"
    file.write_text(line("ann") + line("bob"))
    with running(tmp_path, 1, rights=Rights.load(file)) as (server,):
        assert [status(server, name) for name in ("ann", "bob", "cyd")] == [200, 200, 401]
        host, port = server.clients.rsplit(":", 1)
        with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as watch:
            watch.sendall(b"GET /v1/watch HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer bob\r\n\r\n")
            assert watch.recv(1 << 16).startswith(b"HTTP/1.1 200")

            replace_text(file, line("ann") + line("cyd", "write"))
            eventually(lambda: status(server, "cyd") == 200, "the new token is accepted")
            assert [status(server, name) for name in ("ann", "bob")] == [200, 401]
            assert send_http(server, "PUT", "/v1/keys/a", b"1", Authorization="Bearer ann").status == 403
            assert send_http(server, "PUT", "/v1/keys/a", b"secret", Authorization="Bearer cyd").status == 204
            received = b""
            while not received.endswith(b"0\r\n\r\n"):  # the end of a chunked body
                received += watch.recv(1 << 16)
            assert b"secret" not in received

        replace_text(file, "ann may read\n")
        eventually(lambda: "the previous tokens remain in effect" in caplog.text, "the error is logged")
        assert [status(server, name) for name in ("ann", "bob", "cyd")] == [200, 401, 200]
        (message,) = [one for one in caplog.records if "the previous tokens remain in effect" in one.message]
        assert message.levelno == logging.WARNING
        answer = send_http(server, "GET", "/v1/status", Authorization="Bearer ann").json
        assert "line 1: the second field (the rights) must be" in answer["wrong"][0]


def test_unreadable_token_file_is_reloaded_after_chmod(tmp_path, monkeypatch):
    file = tmp_path / "tokens"
    file.write_text(line("ann"))
    rights = Rights.load(file)
    file.write_text(line("ann") + line("cyd"))
    assert not rights.renew()
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", lambda path: path.joinpath("not ours").open())
        with pytest.raises(ConfigError, match="failed to read the token file"):
            rights.renew()

    before = file.stat().st_ctime_ns
    while file.stat().st_ctime_ns == before:  # some file systems have coarse timestamps
        file.chmod(0o640)

    assert not rights.renew()
    assert rights.renew()
    assert rights.level_of("cyd") == 0


def test_token_file_is_read_once_stable_and_an_error_is_raised_once(tmp_path):
    file = tmp_path / "tokens"
    file.write_text(line("ann"))
    rights = Rights.load(file)
    assert not rights.renew()
    file.write_text(line("ann") + line("cyd"))
    assert not rights.renew()  # the file may still be being written
    assert rights.renew()
    assert rights.level_of("cyd") == 0
    file.unlink()
    assert not rights.renew()
    with pytest.raises(ConfigError, match="failed to read the token file"):
        rights.renew()
    assert not rights.renew()
    assert rights.level_of("cyd") == 0


@pytest.mark.parametrize(
    ("sum_of", "rest"), [(b"secret\n", "  -"), (b"secret\r\n", ""), (b"secret", "  -\r")], ids=repr
)
def test_token_file_accepts_sha256sum_output(tmp_path, sum_of, rest):
    """This supports ``echo "ann write $(echo secret | sha256sum)" >> tokens``."""
    file = tmp_path / "tokens"
    file.write_text(f"ann write {hashlib.sha256(sum_of).hexdigest()}{rest}\n", newline="")
    rights = Rights.load(file)
    assert (rights.level_of("secret"), rights.level_of("secre")) == (1, None)


def test_csv_token_file_is_rejected_with_the_expected_format(tmp_path):
    (tmp_path / "tokens").write_text("ann;write;" + 64 * "0")
    with pytest.raises(ConfigError, match="line 1: expected three space-separated fields"):
        Rights.load(tmp_path / "tokens")


@pytest.mark.parametrize("has_tokens", [False, True])
def test_new_connections_get_the_new_certificate(tmp_path, has_tokens):
    first, second = tmp_path / "first", tmp_path / "second"
    for home in (first, second):
        home.mkdir()
        make_tls(home, home.name)
    live = tmp_path / "live"
    live.mkdir()

    def put(home):
        for name in ("cert.pem", "key.pem", "ca.pem"):
            (live / name).write_bytes((home / name).read_bytes())

    def can_connect(home):
        """Return whether a client with the certificates in ``home`` can connect and get a response."""
        context = ssl.create_default_context(cafile=str(home / "ca.pem"))
        if not has_tokens:
            context.load_cert_chain(home / "cert.pem", home / "key.pem")
        host, port = server.clients.rsplit(":", 1)
        try:
            with (
                socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as plain,
                context.wrap_socket(plain, server_hostname="localhost") as connection,
            ):
                connection.sendall(b"GET /v1/health HTTP/1.1\r\nHost: store.example\r\n\r\n")
                return connection.recv(1 << 16).startswith(b"HTTP/1.1 200")
        except (ssl.SSLError, ConnectionError):
            return False

    put(first)
    tls = Tls.from_files(live / "cert.pem", live / "key.pem", live / "ca.pem")
    rights = Rights([("ann", "read", "0" * 64)]) if has_tokens else None
    with running(tmp_path, 1, tls=tls, rights=rights) as (server,):
        assert (can_connect(first), can_connect(second)) == (True, False)
        put(second)
        eventually(lambda: can_connect(second), "the server uses the new certificate")
        assert not can_connect(first)


def test_client_certificate_grants_the_rights_listed_for_its_name(tmp_path):
    tls = make_tls(tmp_path, "cluster")  # issued to the name "server"
    file = tmp_path / "tokens"
    file.write_text("server write certificate\nelsewhere admin certificate\n" + line("ann"))

    def answer(method, path, with_certificate=True, **headers):
        context = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
        if with_certificate:
            context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
        connection = http.client.HTTPSConnection(server.clients, context=context, timeout=WAIT_TIMEOUT)
        connection.request(method, path, b"1" if method == "PUT" else None, headers)
        status = connection.getresponse().status
        connection.close()
        return status

    with running(tmp_path / "store", 1, tls=tls, rights=Rights.load(file)) as (server,):
        assert answer("PUT", "/v1/keys/a") == 204
        assert answer("PUT", "/v1/members/n2") == 403
        assert (
            answer("PUT", "/v1/keys/a", Authorization="Bearer ann") == 403
        )  # a token takes precedence over the certificate
        assert answer("GET", "/v1/keys/a", with_certificate=False) == 401
        assert answer("GET", "/v1/keys/a", with_certificate=False, Authorization="Bearer ann") == 200
        file.write_text("elsewhere admin certificate\n")
        eventually(lambda: answer("GET", "/v1/keys/a") == 401, "the name loses access")


def test_certificate_only_access_list_requires_tls(tmp_path):
    with pytest.raises(ConfigError, match="clients cannot present without TLS"):
        Server(
            tmp_path,
            id="n1",
            address="127.0.0.1:0",
            clients="127.0.0.1:0",
            rights=Rights([("ann", "admin", "certificate")]),
        )
