"""Derive certificates from the secret that the members share. Only a program that uses a secret imports this.

Every member derives the same certificate authority (CA) from the secret, and issues itself a certificate. The CA's key
and name are a wire format, because members of different releases must trust each other. See docs/design/wire.md.
"""

import hmac
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ..errors import ConfigError

_CURVE = ec.SECP256R1()  # The TLS library of gRPC rejects Ed25519.
_CURVE_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_VALID_FROM = datetime(1970, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # This means "never" (RFC 5280, 4.1.2.5).
_MIN_DISTINCT_BYTES = 17
"""A secret with fewer distinct bytes is rejected. For 32 random bytes, that has a probability below 1e-13."""
_MAX_SECRETS = 8
_KEY_USAGES = (
    *("digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement"),
    *("key_cert_sign", "crl_sign", "encipher_only", "decipher_only"),
)


def parse_secrets(text: object) -> tuple[str, ...]:
    """Return the secrets in ``text``, in lowercase. ``#`` starts a comment.

    Anyone who can connect to a member can test guesses offline, so only text that looks random is accepted.

    Raises:
        ConfigError: ``text`` contains anything else. The message never quotes it.
    """
    if not isinstance(text, str):
        raise _invalid(f"got {type(text).__name__} instead of str")
    # `docker run --env-file` keeps the quotes that a shell removes.
    words = re.sub("#[^\r\n]*|[\"'\ufeff]", " ", text).lower().split(maxsplit=_MAX_SECRETS)
    if not words:
        raise _invalid("it is empty")
    for word in words[:_MAX_SECRETS]:
        if not re.fullmatch("[0-9a-f]+", word):
            raise _invalid("it has other characters, like a path, a password or a placeholder")
        if len(word) != 64:
            raise _invalid(f"it has {len(word)} digits")
        if len(set(bytes.fromhex(word))) < _MIN_DISTINCT_BYTES:
            raise _invalid("its digits repeat, like those of a placeholder")
    if len(words) > _MAX_SECRETS:
        raise ConfigError(
            f"tls: at most {_MAX_SECRETS} secrets are allowed. Remove those that no member uses"
        )
    return tuple(words)


def _invalid(reason: str) -> ConfigError:
    return ConfigError(
        f"tls: a secret must be 64 random hexadecimal digits, but {reason}. Create one with "
        "`openssl rand -hex 32`, and give every member that text"
    )


def issue(secrets: Sequence[str], name: str, hosts: Iterable[str] = ()) -> tuple[bytes, bytes, bytes]:
    """Return a new certificate from the CA of the first secret, its key, and the CAs of all secrets, as PEM.

    The certificate is valid for ``name``, which is also its subject, and for ``hosts``.
    """
    ca_keys = [_authority_key(secret) for secret in secrets]
    key = ec.generate_private_key(_CURVE)
    names = dict.fromkeys(filter(None, map(_alternative_name, (name, *hosts))))
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = _sign(
        ca_keys[0],
        name,
        key.public_key(),
        critical=[x509.BasicConstraints(ca=False, path_length=None), _key_usage("digital_signature")],
        others=[x509.ExtendedKeyUsage(purposes), x509.SubjectAlternativeName(names)],
    )
    private_key = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate, private_key, b"".join(map(_authority_certificate, ca_keys))


def _authority_key(secret: str) -> ec.EllipticCurvePrivateKey:
    # The hash has 128 bits more than the order of the curve, so the remainder has no usable bias.
    seed = hmac.digest(bytes.fromhex(secret), b"pyraft ca 1", "sha384")
    return ec.derive_private_key(int.from_bytes(seed, "big") % (_CURVE_ORDER - 1) + 1, _CURVE)


def _authority_certificate(key: ec.EllipticCurvePrivateKey) -> bytes:
    critical = [x509.BasicConstraints(ca=True, path_length=0), _key_usage("key_cert_sign", "crl_sign")]
    return _sign(key, _name_of(key), key.public_key(), critical=critical)


def _name_of(ca_key: ec.EllipticCurvePrivateKey) -> str:
    """Return the common name of a CA. It depends on the key, because a rotation has two CAs side by side."""
    public_key = ca_key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return f"pyraft secret {sha256(public_key).hexdigest()[:16]}"


def _sign(
    ca_key: ec.EllipticCurvePrivateKey,
    subject: str,
    key: ec.EllipticCurvePublicKey,
    critical: Sequence[x509.ExtensionType],
    others: Sequence[x509.ExtensionType] = (),
) -> bytes:
    builder = x509.CertificateBuilder()
    builder = builder.issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _name_of(ca_key))]))
    builder = builder.subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject)]))
    builder = builder.public_key(key).serial_number(x509.random_serial_number())
    builder = builder.not_valid_before(_VALID_FROM).not_valid_after(_VALID_UNTIL)
    identifiers = (  # Strict verifiers, such as Python's default one, require them.
        x509.SubjectKeyIdentifier.from_public_key(key),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()),
    )
    for extension in (*critical, *others, *identifiers):
        builder = builder.add_extension(extension, critical=extension in critical)
    return builder.sign(ca_key, SHA256()).public_bytes(Encoding.PEM)


def _key_usage(*allowed: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{usage: usage in allowed for usage in _KEY_USAGES})


def _alternative_name(host: str) -> x509.GeneralName | None:
    """Return the certificate's entry for ``host``, or None if no client could dial that host."""
    host = host.strip("[]").partition("%")[0].removesuffix(".")
    with suppress(ValueError):
        address = ip_address(host)
        return None if address.is_unspecified else x509.IPAddress(address)
    with suppress(UnicodeError):
        name = host.encode("idna").decode().lower()
        if re.fullmatch(r"(\*\.)?[\w-]+(\.[\w-]+)*", name):
            return x509.DNSName(name)
    return None
