"""Access tokens for tests."""

import hashlib

import pytest

from pyraft.server import AccessList, reload
from pyraft.transport import tls as certificates

RIGHTS = AccessList([("app", "write", hashlib.sha256(b"secret").hexdigest())])
SECRET, OTHER_SECRET = (hashlib.sha256(seed).hexdigest() for seed in (b"one cluster", b"another cluster"))


@pytest.fixture(autouse=True)
def reload_often(monkeypatch):
    monkeypatch.setattr(reload, "_POLL_SECONDS", 0.1)
    monkeypatch.setattr(certificates, "_MIN_RELOAD_INTERVAL", 0.1)


def write_secret(home):
    """Write the files ``secret`` and ``ca.pem``."""
    (home / "secret").write_text(SECRET)
    (home / "ca.pem").write_bytes(certificates.Tls.from_secret(SECRET).ca)


def line(token, right="read"):
    return f"{token} {right} {hashlib.sha256(token.encode()).hexdigest()}\n"


def replace_text(file, text):
    """Replace the file in one step. The server would report a file that stays empty during a stall."""
    draft = file.with_suffix(".new")
    draft.write_text(text)
    draft.replace(file)
