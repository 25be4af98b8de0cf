"""An encrypted private key is rejected with a clear error. OpenSSL must never prompt for the passphrase."""

import subprocess
import sys

import pytest

from pyraft import ConfigError
from pyraft.runtime.threads import ThreadRuntime
from pyraft.transport import Tls
from pyraft.transport import tls as certificates
from tests.support.authorities import Authority
from tests.support.certificates import _openssl
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.ports import free_ports


@pytest.fixture(params=["pkey", "ec"], ids=["PKCS8", "traditional"])
def files(request, tmp_path):
    """The certificate, its key, the CA, and an encrypted copy of the key."""
    ca = Authority(tmp_path, "members")
    certificate, key = ca.issue("n1")
    locked = tmp_path / "locked.key"
    _openssl(request.param, "-in", str(key), "-aes256", "-passout", "pass:example", "-out", str(locked))
    return certificate, key, ca.file, locked


def test_an_encrypted_key_is_rejected(files):
    certificate, _, ca, locked = files
    with pytest.raises(ConfigError, match=r"locked\.key is encrypted.*openssl pkey"):
        Tls.from_files(certificate, locked, ca)
    with pytest.raises(ConfigError, match="is encrypted"):
        Tls(certificate.read_bytes(), locked.read_bytes(), ca.read_bytes())


def test_the_old_key_stays_in_use_when_an_encrypted_one_replaces_it(files, monkeypatch):
    monkeypatch.setattr(certificates, "_MIN_RELOAD_INTERVAL", 0)
    certificate, key, ca, locked = files
    tls = Tls.from_files(certificate, key, ca)
    in_use = certificates.Certificates(ThreadRuntime(), tls)
    locked.replace(key)
    assert in_use.current() is tls
    assert "n1.key is encrypted" in in_use.problems()[0]


@pytest.mark.parametrize("files", ["pkey"], indirect=True)
@pytest.mark.parametrize("command", ["serve", "get"])
def test_the_cli_exits_instead_of_reading_a_passphrase_from_its_open_input(files, command, tmp_path):
    certificate, _, ca, locked = files
    address, clients = (f"127.0.0.1:{port}" for port in free_ports(2))
    arguments = {
        "serve": [tmp_path / "data", "--id", "n1", "--address", address, "--clients", clients],
        "get": ["colour", "--servers", clients],
    }[command]
    tls = ["--ca", ca, "--certificate", certificate, "--key", locked]
    with subprocess.Popen(
        [sys.executable, "-m", "pyraft", command, *arguments, *tls],
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,  # Without a terminal, OpenSSL prompts on standard input.
    ) as process:
        try:
            assert process.wait(WAIT_TIMEOUT) == 2
        finally:
            process.kill()
        assert "locked.key is encrypted" in process.stderr.read()
