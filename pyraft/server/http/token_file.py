"""Parse the token file of an ``AccessList``, whose lines have the form ``name rights sha256``.

An invalid line is skipped. If it made the whole reload fail, a token that the same edit revoked would stay valid.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from ..._util.text_files import decode_text
from ...errors import ConfigError

LEVELS = ("read", "write", "admin")
"""The rights in ascending order. Each includes the previous ones."""
CERTIFICATE = "certificate"
"""The word that replaces the token hash for a client that authenticates with a certificate."""
LINE_ENDS = (b"", b"\n", b"\r\n")
"""Line endings that ``echo TOKEN | sha256sum`` may have hashed with a token. An exact match comes first."""
_NO_TOKENS = {CERTIFICATE, *(hashlib.sha256(end).hexdigest() for end in LINE_ENDS)}
"""The credentials that no token matches. The hashes are those of an unset variable."""


def read_token_file(path: Path) -> tuple[list[tuple[str, str, str]], str | None]:
    """Return the valid entries of a token file, and its first problem. A file without entries has a problem."""
    name = repr(str(path))
    try:
        content = path.read_bytes()
    except OSError as error:
        return [], f"failed to read the token file {name}: {error}"
    lines, problem = {}, None
    try:
        text = decode_text(content, f"the token file {name}")
    except ConfigError as error:  # A comment in another encoding leaves the other lines valid.
        text, problem = content.decode("utf-8-sig", "replace"), str(error)
    for number, line in enumerate(re.split(r"\r\n?|\n", text), 1):
        # Files that were joined have a byte order mark at the start of a later line.
        if fields := line.removeprefix("\ufeff").partition("#")[0].split():
            try:
                lines[number] = _checked_fields(f"{name}, line {number}", fields)
            except ConfigError as error:
                problem = problem or str(error)
    parsed = {number: parse_entry(name, *fields) for number, fields in lines.items()}
    for invalid, text in find_conflicts(parsed.items(), "lines"):
        problem = problem or f"{name}, {text}"
        for number in invalid:
            del lines[number]
    entries = [*lines.values()]
    if not entries and not problem:
        problem = f"the token file {name} has no 'name rights sha256' line, so no client could authenticate"
    return entries, problem


def find_conflicts(
    entries: Iterable[tuple[int, tuple[str, int, str]]], noun: str
) -> Iterator[tuple[list[int], str]]:
    """Find the tokens that numbered results of ``parse_entry`` give several names or rights.

    Yields:
        For each such token, the numbers of the entries that must grant nothing, and a message without any
        field. One client keeps its lowest right. A token with two names keeps none, because an application
        would take one caller for the other.
    """
    by_hash: dict[str, dict[int, tuple[str, int]]] = {}
    for number, (name, level, credential) in entries:
        if credential not in _NO_TOKENS:
            by_hash.setdefault(credential, {})[number] = name, level
    for grants in by_hash.values():
        first, lowest = next(iter(grants)), min(grants.values())
        if others := [number for number in grants if grants[number] != grants[first]]:
            has_one_name = all(name == lowest[0] for name, _ in grants.values())
            yield (
                [number for number in grants if not has_one_name or grants[number] != lowest],
                f"{noun} {first} and {others[0]} have the same token with different names or rights. Remove "
                "one of them, or give each client its own token",
            )


def _checked_fields(location: str, fields: list[str]) -> tuple[str, str, str]:
    # Otherwise a line that somebody has disabled with ";", "//" or "--" would still grant its right.
    if not re.match(r"[\w*@]", fields[0]):
        raise ConfigError(
            f"{location}: a name must start with a letter, a digit, _, * or @, not with {fields[0][0]!a}. Only # "
            "starts a comment"
        )
    if len(fields) < 3 or fields[3:] not in ([], ["-"]):  # sha256sum prints "-" after the hash.
        raise ConfigError(f"{location}: expected three space-separated fields, 'name rights sha256'")
    name, rights, sha256 = fields[:3]
    parse_entry(location, name, rights, sha256)
    return name, rights, sha256


def parse_entry(location: str, name: str, rights: str, sha256: str) -> tuple[str, int, str]:
    """Validate an entry, and return its name, level and hash.

    Raises:
        ConfigError: If the entry is invalid. The message contains ``location`` but no field, because any field
            might be a plaintext token.
    """
    granted = rights.split(",")
    if not set(granted).issubset(LEVELS):
        raise ConfigError(f"{location}: the second field (the rights) must be read, write or admin")
    level = max(map(LEVELS.index, granted))
    if sha256 == CERTIFICATE:
        return name, level, sha256
    digest = sha256.lower()
    if len(digest) != 64 or set(digest) - set("0123456789abcdef"):
        raise ConfigError(
            f"{location}: the third field (the token's hash) must be 64 hex digits: "
            "printf %s TOKEN | sha256sum"
        )
    return name, level, digest
