"""Tests for reloading a client's certificate files, and for certificates that a server rejects."""

import pytest

from pyraft import Client, NotAppliedError
from pyraft.cli import main
from pyraft.cli.cluster import tls_contexts
from pyraft.cli.exit_codes import ExitError
from pyraft.cli.main import make_parser
from pyraft.server import reload
from pyraft.transport import Tls
from pyraft.transport import tls as certificates
from tests.support.certificates import make_tls
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running

FILES = ("cert.pem", "key.pem", "ca.pem")


@pytest.fixture
def cert_dirs(tmp_path, monkeypatch):
    """Certificates from two CAs, and a function that copies either set into ``live``."""
    monkeypatch.setattr(reload, "_POLL_SECONDS", 0.1)
    monkeypatch.setattr(certificates, "_MIN_RELOAD_INTERVAL", 0.1)
    for name in ("first", "second", "live"):
        (tmp_path / name).mkdir()
    for name in ("first", "second"):
        make_tls(tmp_path / name, name)

    def put(name):
        for file in FILES:
            (tmp_path / "live" / file).write_bytes((tmp_path / name / file).read_bytes())

    put("first")
    return tmp_path, put


def test_client_reloads_rotated_certificate_files(cert_dirs):
    home, put = cert_dirs
    tls = Tls.from_files(*(home / "live" / file for file in FILES))
    with (
        running(home, 1, tls=tls) as (server,),
        Client(server.clients, tls=tls, timeout=WAIT_TIMEOUT) as client,
    ):
        assert client.add("count").result() == 1
        put("second")
        with Client(server.clients, tls=Tls.from_files(*(home / "second" / file for file in FILES))) as other:
            eventually(lambda: other.get("count").exception() is None, "the server uses the new certificates")
        client._context.session._transport.interrupt()
        client._context.session._transport._disconnect()  # force a reconnect, as a server restart would
        assert client.add("count").result() == 2
        assert client.get("count").result().value == b"2"


def test_command_with_rejected_certificate_is_not_applied(cert_dirs, capsys):
    home, _ = cert_dirs
    tls, other = (Tls.from_files(*(home / name / file for file in FILES)) for name in ("first", "second"))
    with running(home, 1, tls=tls) as (server,):
        arguments = [
            "--servers",
            server.clients,
            "--ca",
            str(home / "first" / "ca.pem"),
            "--timeout",
            str(EXPIRING_TIMEOUT),
        ]
        foreign = [
            "--certificate",
            str(home / "second" / "cert.pem"),
            "--key",
            str(home / "second" / "key.pem"),
        ]
        for command in (["put", "x", "1"], ["get", "x"]):
            for own in ([], foreign):
                assert main([*command, *arguments, *own]) == 3
                assert "may require a different client certificate" in capsys.readouterr().err
        foreign_tls = Tls(other.certificate, other.private_key, tls.ca)
        with (
            Client(server.clients, tls=foreign_tls, timeout=EXPIRING_TIMEOUT) as client,
            pytest.raises(NotAppliedError, match="may require a different client certificate"),
        ):
            client.put("x", b"1").result()


def test_member_port_is_suspected_before_the_certificate(cert_dirs, capsys):
    home, _ = cert_dirs
    certificate, key, ca = (str(home / "first" / file) for file in FILES)
    options = ["--certificate", certificate, "--key", key, "--ca", ca, "--timeout", str(EXPIRING_TIMEOUT)]
    with running(home, 1, tls=Tls.from_files(certificate, key, ca)) as (server,):
        capsys.readouterr()
        assert main(["status", "--servers", server.raft.status().address, *options]) == 1
        assert "not its member port" in capsys.readouterr().err.partition("certificate")[0]


def test_cli_reads_certificates_with_a_byte_order_mark(cert_dirs):
    home, _ = cert_dirs
    for file in FILES:
        text = (home / "first" / file).read_text().replace("\n", "\r\n")
        (home / "live" / file).write_bytes(text.encode("utf-8-sig"))
    assert len(command_context(home / "live").get_ca_certs()) == 1


def command_context(home, **other):
    """Return the CLI's TLS context for the files in ``home``; ``other`` overrides individual files."""
    files = {"ca": home / "ca.pem", "certificate": home / "cert.pem", "key": home / "key.pem"} | other
    arguments = [word for name, file in files.items() if file for word in (f"--{name}", str(file))]
    return tls_contexts(make_parser().parse_args(["status", *arguments]))()


def test_cli_error_names_the_unusable_certificate_file(cert_dirs):
    home, _ = cert_dirs
    first, second = home / "first", home / "second"
    (home / "note").write_text("not PEM")
    for other, message in (
        ({"ca": home / "none"}, "--ca: cannot read .*none: No such file"),
        ({"certificate": home / "note"}, "--certificate: .*note is not PEM"),
        ({"ca": first / "key.pem"}, "--ca '.*key.pem' contains no certificate"),
        ({"key": None}, "no private key in '.*cert.pem'; specify the key file with --key"),
        ({"key": second / "key.pem"}, "do not match"),
    ):
        with pytest.raises(ExitError, match=message):
            command_context(first, **other)


def test_long_running_cli_command_reloads_certificates(cert_dirs, monkeypatch):
    monkeypatch.setattr(certificates, "_MIN_RELOAD_INTERVAL", 0.0)
    home, put = cert_dirs
    live = home / "live"
    files = ["--ca", live / "ca.pem", "--certificate", live / "cert.pem", "--key", live / "key.pem"]
    context = tls_contexts(make_parser().parse_args(["watch", *map(str, files)]))
    first = context()
    assert context() is first
    (live / "cert.pem").write_text("half of a certifi")
    assert context() is first
    put("second")
    assert context() is not first
