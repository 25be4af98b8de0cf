"""The certificates of a server, for every transport."""

from __future__ import annotations

import json
import os
import re
import ssl
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from ..errors import ConfigError

_CERTIFICATE = re.compile(rb"-----BEGIN ((?:X509 |TRUSTED )?CERTIFICATE)-----.*?-----END \1-----", re.DOTALL)
_ENCRYPTED = re.compile(rb"-----BEGIN ENCRYPTED PRIVATE KEY-----|Proc-Type: *4, *ENCRYPTED")

Stamp = tuple[int, int, int, int] | None


@dataclass(frozen=True, slots=True)
class Tls:
    """Mutual TLS: both sides show a certificate, and both must be signed by ``ca``.

    Any certificate that ``ca`` signed can act as a member, so give the cluster a CA of its own and
    issue client certificates from ``client_ca``. A member's certificate must name the host under
    which other servers and clients reach it.

    A client that authenticates with a bearer token needs only ``ca``.
    """

    certificate: bytes = b""
    """PEM; intermediate certificates may follow. Empty for a client without a certificate."""
    private_key: bytes = field(default=b"", repr=False)
    """PEM, not encrypted. Empty for a client without a certificate."""
    ca: bytes = b""
    """PEM. Required: the CA that signs the members' certificates."""
    client_ca: bytes | None = field(default=None, kw_only=True)
    """PEM. The CA that signs client certificates. A ``Server`` trusts it on its client port only."""
    files: tuple[Path | None, Path | None, Path | None] | None = field(default=None, kw_only=True)
    """The files of ``certificate``, ``private_key`` and ``ca``; set by ``from_files``."""
    client_ca_file: Path | None = field(default=None, kw_only=True)
    """The file of ``client_ca``; set by ``from_files``."""

    @classmethod
    def from_files(
        cls,
        certificate: str | os.PathLike[str] | None = None,
        private_key: str | os.PathLike[str] | None = None,
        ca: str | os.PathLike[str] | None = None,
        *,
        client_ca: str | os.PathLike[str] | None = None,
    ) -> Tls:
        """Read the settings from PEM files. When a file changes, new connections use its new content.

        Raises:
            ConfigError: A file is missing, unreadable or not PEM, or the private key is encrypted.
        """
        own, key, trusted, clients = (
            None if file is None else Path(file) for file in (certificate, private_key, ca, client_ca)
        )
        own_pem, key_pem = _read(own), _read(key)
        _reject_encrypted(key_pem, key)
        return cls(
            own_pem,
            key_pem,
            _read(trusted),
            client_ca=_read(clients) or None,
            files=(own, key, trusted),
            client_ca_file=clients,
        )

    def reloaded(self) -> Tls:
        """Return the settings that the files hold now, or this object if it was not read from files.

        Raises:
            ConfigError: As for ``from_files``.
        """
        return self if self.files is None else Tls.from_files(*self.files, client_ca=self.client_ca_file)

    def stamp(self) -> tuple[Stamp, ...]:
        """It is another one once one of the files is, also where a link leads to another file."""
        return tuple(stamp_of(file) for file in (*(self.files or ()), self.client_ca_file) if file)

    def __post_init__(self) -> None:
        names = ["ca"]
        if (self.certificate, self.private_key) != (b"", b""):
            names = ["certificate", "private_key", "ca"]
        if self.client_ca is not None:
            names.append("client_ca")
        for name in names:
            value = getattr(self, name)
            if isinstance(value, bytes):
                value = as_utf8(value)
                object.__setattr__(self, name, value)
            if not isinstance(value, bytes) or b"-----BEGIN" not in value:
                raise ConfigError(
                    f"tls: {name} is not PEM: pass the bytes of a file that contains a line '-----BEGIN ...'"
                )
        _reject_encrypted(self.private_key)


def _read(file: Path | None) -> bytes:
    if file is None:
        return b""
    try:
        content = as_utf8(file.read_bytes())
    except OSError as error:
        raise ConfigError(f"tls: {file} cannot be read: {error.strerror or error}") from error
    if not content:  # A file that is being rewritten must not pass for "no certificate".
        raise ConfigError(f"tls: {file} is not PEM: the file is empty")
    return content


def _reject_encrypted(key: bytes, file: Path | None = None) -> None:
    # OpenSSL would prompt for the passphrase on standard input and could block forever.
    if _ENCRYPTED.search(key):
        where = f" in {file}" if file else ""
        raise ConfigError(
            f"tls: the private key{where} is encrypted, and pyraft does not ask for a passphrase. Decrypt it "
            f"with `openssl pkey -in ENCRYPTED -out PLAIN` and restrict access to the new file"
        )


def as_utf8(text: bytes) -> bytes:
    """``text`` without what Windows adds: a byte-order mark, or two bytes for each character."""
    encoding = json.detect_encoding(text)
    return text if encoding == "utf-8" else text.decode(encoding, "replace").encode()


def stamp_of(file: Path) -> Stamp:
    """It is another one once the file is, or its owner or rights are, also where a link leads to another.

    None: there is none.
    """
    try:
        status = file.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ctime_ns, status.st_size, status.st_ino


def certificates_in(pem: bytes) -> list[str]:
    """The certificates in ``pem``: a file may say in any language, between its blocks, whose they are."""
    return [block[0].decode("ascii", "replace") for block in _CERTIFICATE.finditer(pem)]


def contexts(tls: Tls) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """What the standard library needs to accept connections, and to make them.

    Raises:
        ConfigError: the certificate, the key or the authority cannot be used.
    """
    return build_context(tls, "member port"), build_context(tls, "connect")


def build_context(tls: Tls, purpose: Literal["connect", "member port", "client port"]) -> ssl.SSLContext:
    """Build a context for outgoing connections or for one of a server's ports.

    Every ``SSLContext`` in pyraft comes from here, so servers, clients and the CLI accept the same
    certificates. ``ssl.create_default_context`` is avoided because its checks depend on the Python
    version: 3.13 rejects a CA without a keyUsage extension, which gRPC accepts.

    Only the client port trusts ``client_ca``. It trusts ``ca`` as well, because members join through it.

    Raises:
        ConfigError: The certificate, the key or a CA cannot be used.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if purpose == "connect" else ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # An intermediate CA can be the trust anchor.
    if purpose != "connect":
        context.num_tickets = 0  # they would be bytes that nobody asked for on an idle connection
    if purpose == "client port" and tls.client_ca is not None:
        _trust(context, "client_ca", tls.client_ca)
    if not tls.certificate:
        _trust(context, "ca", tls.ca)
        return context
    try:
        with tempfile.TemporaryDirectory(prefix="pyraft-tls-") as home:  # only files are taken
            pem = Path(home) / "pem"
            pem.touch(mode=0o600)
            pem.write_bytes(tls.private_key + b"\n" + tls.certificate)
            context.load_cert_chain(pem, password="")  # With a password given, OpenSSL never prompts.
        context.load_verify_locations(cadata="\n".join(certificates_in(tls.ca)))
    except (ssl.SSLError, ValueError) as error:
        raise ConfigError(
            f"cannot use this tls: certificate and private_key do not belong together, or one of them or "
            f"ca cannot be read ({error})"
        ) from error
    return context


def _trust(context: ssl.SSLContext, name: str, pem: bytes) -> None:
    try:
        context.load_verify_locations(cadata="\n".join(certificates_in(pem)))
    except (ssl.SSLError, ValueError, TypeError) as error:  # TypeError: the text is not ASCII.
        raise ConfigError(f"tls: {name} holds no certificate that can be used ({error})") from error
