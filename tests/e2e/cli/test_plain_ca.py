"""The CLI accepts the same certificates as servers and ``Client``, whatever Python's default checks are."""

import ssl

import pytest

from pyraft.cli import main
from pyraft.transport import Tls
from tests.support.authorities import Authority
from tests.support.http_clusters import running

NO_KEY_IDENTIFIERS = "subjectAltName=IP:127.0.0.1\nsubjectKeyIdentifier=none\nauthorityKeyIdentifier=none"


@pytest.fixture
def strict_default(monkeypatch):
    """Give every Python version the default context of 3.13."""
    create = ssl.create_default_context

    def create_strict(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)


@pytest.mark.usefixtures("strict_default")
def test_commands_accept_a_ca_without_key_usage_and_a_certificate_without_key_identifiers(tmp_path):
    ca = Authority(tmp_path, "members")
    certificate, key = ca.issue("n1", NO_KEY_IDENTIFIERS)
    backup = str(tmp_path / "a.backup")
    commands = [
        ["put", "colour", "red"],
        ["get", "colour"],
        ["list"],
        ["add", "hits"],
        ["members"],
        ["members", "lead", "n1"],
        ["backup", backup],
        ["restore", backup, "--yes"],
    ]
    tls = ["--ca", str(ca.file), "--certificate", str(certificate), "--key", str(key)]
    with running(tmp_path, 1, tls=Tls.from_files(certificate, key, ca.file)) as (server,):
        for command in commands:
            assert main([*command, "--servers", server.clients, "--timeout", "30", *tls]) == 0, command
