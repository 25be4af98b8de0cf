"""Verify a request body against the checksums in its headers (RFC 9530, RFC 3230 and RFC 1864)."""

import hashlib
from base64 import b64decode
from collections.abc import Mapping

DIGEST_HEADERS = (b"content-digest", b"repr-digest", b"digest", b"content-md5")
_ALGORITHMS = {b"sha-256": "sha256", b"sha-512": "sha512", b"sha": "sha1", b"md5": "md5"}


class BodyDigests:
    """The checksums that a request declares, and those of the body that has arrived so far."""

    def __init__(self, headers: Mapping[bytes, bytes]) -> None:
        """Parse the headers. Unknown algorithms are skipped if their header also lists a supported one.

        Raises:
            ValueError: If a header is malformed or has no supported algorithm.
        """
        self._expected = [
            (name.decode().title(), algorithm, digest)
            for name in DIGEST_HEADERS
            if name in headers
            for algorithm, digest in _parse(name, headers[name])
        ]
        algorithms = {algorithm for _, algorithm, _ in self._expected}
        self._hashes = {name: hashlib.new(name, usedforsecurity=False) for name in algorithms}

    def update(self, chunk: bytes, is_last: bool) -> None:
        """Add the next chunk of the body.

        Raises:
            ValueError: If this is the last chunk and a checksum does not match.
        """
        for running in self._hashes.values():
            running.update(chunk)
        for header, algorithm, digest in self._expected if is_last else ():
            if self._hashes[algorithm].digest() != digest:
                raise ValueError(
                    f"the request body does not match the {algorithm} checksum in its {header} header. "
                    "Nothing was changed; resend the request"
                )


def _parse(name: bytes, value: bytes) -> list[tuple[str, bytes]]:
    """Return the algorithm and the digest of each supported checksum in a header."""
    items = (item.partition(b"=") for item in value.split(b","))
    pairs = [(b"md5", value)] if name == b"content-md5" else [(k.strip().lower(), v) for k, _, v in items]
    try:
        digests = [
            (_ALGORITHMS[algorithm], b64decode(text.partition(b";")[0].strip(b": \t"), validate=True))
            for algorithm, text in pairs
            if algorithm in _ALGORITHMS
        ]
    except ValueError:
        digests = []
    if not digests:
        raise ValueError(
            f"the {name.decode().title()} header must have a base64 checksum (sha-256, sha-512, sha or md5), "
            f"got {value.decode('latin-1')!r:.120}"
        )
    return digests
