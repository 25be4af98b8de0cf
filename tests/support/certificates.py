"""Certificates for tests, made with the openssl command."""

import subprocess
from pathlib import Path

import pytest

from pyraft.transport import Tls


def make_tls(home: Path, name: str, days: int = 2) -> Tls:
    """Create a CA and a certificate for 127.0.0.1 and localhost. Skip the test if openssl is missing."""
    if _openssl("version").startswith(b"LibreSSL"):
        pytest.skip("needs OpenSSL's default certificate extensions, but openssl is LibreSSL, as on macOS")
    ec = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    ca = ["-keyout", f"{home}/ca.key", "-out", f"{home}/ca.pem", "-subj", f"/CN={name}"]
    _openssl("req", "-x509", *ec, *ca, "-days", str(days), "-addext", "keyUsage=critical,keyCertSign")
    _openssl("req", *ec, "-keyout", f"{home}/key.pem", "-out", f"{home}/csr", "-subj", "/CN=server")
    (home / "ext").write_text("subjectAltName=IP:127.0.0.1,DNS:localhost\n")
    sign(home, "cert.pem", days)
    return Tls(*((home / file).read_bytes() for file in ("cert.pem", "key.pem", "ca.pem")))


def sign(home: Path, file: str, days: int) -> None:
    """Issue another certificate for the key in ``home``. Pass ``days=-1`` for an expired one."""
    signing = ["-CA", f"{home}/ca.pem", "-CAkey", f"{home}/ca.key", "-CAcreateserial"]
    _openssl(
        *["x509", "-req", "-in", f"{home}/csr", *signing, "-days", str(days)],
        *["-extfile", f"{home}/ext", "-out", f"{home}/{file}"],
    )


def _openssl(*arguments: str) -> bytes:
    try:
        return subprocess.run(["openssl", *arguments], check=True, capture_output=True, timeout=60).stdout
    except FileNotFoundError:
        pytest.skip("needs the openssl command")
