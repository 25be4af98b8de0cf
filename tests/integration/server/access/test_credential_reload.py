"""Tests for reloading the token file and the certificates while a server runs."""

import hashlib
import http.client
import logging
import socket
import ssl
import threading
from functools import partial
from pathlib import Path

import pytest

from pyraft.errors import ConfigError
from pyraft.runtime import ThreadRuntime
from pyraft.server import AccessList, App, Authorizer, Gateway, Server, reload
from pyraft.transport import Tls
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.mounted_apps import running_apps
from tests.support.tokens import (
    line,
    reload_often,  # noqa: F401  (a fixture)
    replace_text,
)


def status(server, token):
    return send_http(server, "GET", "/v1/keys", Authorization=f"Bearer {token}").status


def in_server(home, rights, size=1):
    return running(home, size, rights=rights)


def in_app(home, rights, size=1):
    return running_apps(home, size, partial(App, guard=Authorizer(rights=rights)))


def in_app_with_gateway(home, rights):
    guard = Authorizer(rights=rights)
    return running_apps(home, 1, lambda *parts: App(*parts, guard=guard, gateway=Gateway(*parts)))


def token_problems(server):
    problems = send_http(server, "GET", "/v1/status?alone", Authorization="Bearer ann").json["problems"]
    return [text for text in problems if "token file" in text]


def reload_threads():
    return {thread for thread in threading.enumerate() if thread.name.endswith("-renewal")}


@pytest.fixture
def file(tmp_path):
    (tmp_path / "tokens").write_text(line("ann"))
    return tmp_path / "tokens"


@pytest.mark.parametrize("serving", [in_server, in_app, in_app_with_gateway])
def test_tokens_are_reloaded_and_an_invalid_file_keeps_the_old_ones_for_a_moment(
    tmp_path, file, caplog, serving, monkeypatch
):
    file.write_text(line("ann", "admin") + line("bob"))
    with serving(tmp_path, AccessList.load(file)) as (server,):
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

        monkeypatch.setattr("pyraft.server.http.auth.PATIENT_POLLS", 10_000)
        replace_text(file, "ann may read\n")
        eventually(lambda: "will be revoked in a few seconds" in caplog.text, "the error is logged")
        assert [status(server, name) for name in ("ann", "bob", "cyd")] == [200, 401, 200]
        (message,) = [one for one in caplog.records if "will be revoked in a few seconds" in one.message]
        assert message.levelno == logging.WARNING
        answer = send_http(server, "GET", "/v1/status", Authorization="Bearer ann").json
        assert "line 1: the second field (the rights) must be" in answer["wrong"][0]


@pytest.mark.parametrize("serving", [in_server, in_app])
def test_members_that_share_a_list_each_report_a_missing_file_until_it_returns(
    tmp_path, file, serving, monkeypatch
):
    monkeypatch.setattr("pyraft.server.http.auth.PATIENT_POLLS", 10_000)  # The status needs a token.
    before = reload_threads()
    with serving(tmp_path, AccessList.load(file), 2) as servers:
        assert len(reload_threads() - before) == 2
        file.unlink()
        eventually(lambda: [len(token_problems(server)) for server in servers] == [1, 1])
        replace_text(file, line("ann"))
        eventually(lambda: not any(map(token_problems, servers)))
    eventually(lambda: reload_threads() <= before)


def test_apps_on_one_gateway_have_one_thread_for_each_list_with_a_file(tmp_path, file):
    before, rights = reload_threads(), AccessList.load(file)
    with in_app(tmp_path, AccessList([line("ann").split()])) as (member,):
        for each in (rights, rights, None):
            App(
                member.raft,
                member.fsm,
                guard=Authorizer(rights=each),
                gateway=member.app.gateway,
                insecure=True,
            )
        assert len(reload_threads() - before) == 1
        replace_text(file, line("ann") + "a slip\n")
        assert len(eventually(lambda: token_problems(member))) == 1


@pytest.mark.parametrize("ended", ["app", "gateway", "raft"])
def test_the_thread_ends_with_the_member_but_tokens_can_still_be_revoked(tmp_path, file, ended):
    before = reload_threads()
    with in_app(tmp_path, AccessList.load(file)) as (member,):
        (thread,) = reload_threads() - before
        {"app": member.app.close, "gateway": member.app.gateway.close, "raft": member.raft.shutdown}[ended]()
        eventually(lambda: not thread.is_alive())
        replace_text(file, line("bob"))
        assert status(member, "ann") == 401


def test_a_second_reloader_does_not_hasten_a_reload_but_learns_of_it(file, monkeypatch):
    monkeypatch.setattr(reload, "_POLL_SECONDS", 3600)
    rights, changes = AccessList.load(file), []
    reloaders = [reload.CredentialReloader(ThreadRuntime(), rights, None, changes.append) for _ in range(2)]
    replace_text(file, line("bob"))
    for expected in (0, 2, 2):
        for reloader in reloaders:
            reloader._reload_tokens()
        assert len(changes) == expected
        rights._polled_at -= 3600


def test_a_relative_token_file_is_followed_after_a_change_of_directory(file, monkeypatch):
    monkeypatch.chdir(file.parent)
    rights = AccessList.load(file.name)
    monkeypatch.chdir("..")
    replace_text(file, line("bob"))
    assert [rights.renew(), rights.renew(), rights.level_of("bob")] == [False, True, 0]


def test_a_failed_read_is_retried_although_the_file_is_unchanged(file, monkeypatch):
    rights = AccessList.load(file)
    replace_text(file, line("bob"))
    assert not rights.renew()
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", lambda path: path.joinpath("not ours").open())
        with pytest.raises(ConfigError):
            rights.renew()
    assert [rights.renew(), rights.renew(), rights.level_of("ann")] == [True, False, None]


def test_unreadable_token_file_is_reloaded_after_chmod(tmp_path, monkeypatch):
    file = tmp_path / "tokens"
    file.write_text(line("ann"))
    rights = AccessList.load(file)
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
    rights = AccessList.load(file)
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
    rights = AccessList.load(file)
    assert (rights.level_of("secret"), rights.level_of("secre")) == (1, None)


def test_csv_token_file_is_rejected_with_the_expected_format(tmp_path):
    (tmp_path / "tokens").write_text("ann;write;" + 64 * "0")
    with pytest.raises(ConfigError, match="line 1: expected three space-separated fields"):
        AccessList.load(tmp_path / "tokens")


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
        except ssl.SSLError, ConnectionError:
            return False

    put(first)
    tls = Tls.from_files(live / "cert.pem", live / "key.pem", live / "ca.pem")
    rights = AccessList([("ann", "read", "0" * 64)]) if has_tokens else None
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

    with running(tmp_path / "store", 1, tls=tls, rights=AccessList.load(file)) as (server,):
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
            rights=AccessList([("ann", "admin", "certificate")]),
        )
