"""Keeps strangers out: by the name under which they ask, by the page that sent them, by their token.

Who may do what, by token or by the name in a certificate.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from ...errors import ConfigError
from ...transport.tls import Stamp, as_utf8, stamp_of
from .messages import Gone, Refusal, Request, Send

READ, WRITE, ADMIN = LEVELS = ("read", "write", "admin")
"""Each includes those before it."""
_LINE_ENDS = (b"\r\n", b"\n", b"")
"""What may stand behind a token where its checksum was made, as by `echo`; the exact one counts most."""
CERTIFICATE = "certificate"
"""Instead of a checksum: the client shows a certificate of that name."""


class Guard:
    """Decides whom a server listens to."""

    def __init__(self, hosts: Iterable[str] | None = None, rights: Rights | None = None) -> None:
        """Make one.

        Args:
            hosts: names of this server, without a port, beside those of this machine for itself.  Web pages reach
                local ports under names of their own (DNS rebinding).  None = whoever is in front looks at that.
            rights: what tokens allow; None = everybody who gets here may do everything.
        """
        self._hosts = None if hosts is None else {"localhost", *map(_name_in, checked_hosts(hosts))}
        self._rights = rights

    def _is_ours(self, name: str) -> bool:
        """Whether ``name`` is a known one, or an address, which no page can point elsewhere."""
        if name in (self._hosts or ()):
            return True
        try:
            ip_address(name.removeprefix("[").removesuffix("]"))
        except ValueError:
            return False
        return True

    def check(self, request: Request, right: str | None) -> None:
        """Raise Refusal unless whoever sent ``request`` has ``right``; None = everybody may."""
        host = request.header("host") or ""
        if self._hosts is not None and not self._is_ours(_name_in(host)):
            raise Refusal(
                421, f"this is not {host!r:.200}: ask for it by one of its own names, or see --host"
            )
        origin = request.header("origin")
        if (
            origin is not None
            and request.method not in ("GET", "HEAD")
            and _authority(origin) != host.lower()
        ):
            raise Refusal(403, f"pages of {origin!r:.200} may change nothing here")
        if self._rights is None or right is None:
            return
        kind, _, token = (request.header("authorization") or "").partition(" ")
        token = _as_sent(token.strip(" \t"))
        if kind:
            level = self._rights.level_of(token) if kind.lower() == "bearer" else None
        else:
            level = self._rights.level_of_names(request.names)
        if level is None:
            known = f", and nobody knows a certificate of {request.names[0]!r:.200}" if request.names else ""
            text = f"this needs a token: Authorization: Bearer TOKEN, or PYRAFT_TOKEN for `pyraft`{known}"
            if kind.lower() == "bearer" and not token:
                text = "the token is empty: is a variable not set?"
            elif kind.lower() == "bearer":
                text = (
                    "this member does not know that token: was it replaced, or is its token file another one?"
                )
            raise Refusal(
                401,
                text,
                {"www-authenticate": 'Bearer realm="pyraft"'},
            )
        if level < LEVELS.index(right):
            raise Refusal(
                403, f"that {'token' if kind else 'certificate'} does not give the right to {right}"
            )

    def while_allowed(self, request: Request, right: str | None, send: Send) -> Send:
        """``send`` for a stream of events, which ends once the client has lost its right to it.

        Raises, when that is called:
            Gone: it has ended.
        """
        rights = self._rights
        if rights is None or right is None:
            return send
        version = rights.version

        async def send_if_allowed(message: dict[str, Any]) -> None:
            nonlocal version
            if version != rights.version and message["type"] == "http.response.body":
                version = rights.version
                try:
                    self.check(request, right)
                except Refusal as refusal:
                    await send({"type": "http.response.body", "body": b"", "more_body": False})
                    raise Gone from refusal
            await send(message)

        return send_if_allowed


def checked_hosts(hosts: object) -> list[str]:
    """Names of a server; a single text is one.

    Raises:
        ConfigError: they are no texts.
    """
    names = [*hosts] if isinstance(hosts, Iterable) and not isinstance(hosts, str) else [hosts]
    texts = [name for name in names if isinstance(name, str)]
    if len(texts) < len(names):
        raise ConfigError("hosts are names of this server, as texts: use ['db1.example']")
    return texts


def _name_in(host: str) -> str:
    """What ``host`` is called without its port, and without the dot that may end a whole name."""
    name, _, port = host.lower().rpartition(":")
    is_ipv6 = ":" in name and not name.endswith("]")
    has_port = name and port.isdecimal() and not is_ipv6
    return (name if has_port else host.lower()).removesuffix(".")


def _as_sent(token: str) -> str:
    """The text whose UTF-8 came in a header, which is read as Latin-1."""
    return token.encode("latin-1").decode("utf-8", "surrogateescape")


def _authority(origin: str) -> str:
    return origin.lower().partition("://")[2]


class Rights:
    """Tokens of clients, of which only checksums are kept, and names of certificates.

    Attributes:
        file: where they come from, if ``load`` has read one.
        version: it is another one once the tokens are.
    """

    def __init__(self, tokens: Iterable[tuple[str, str, str]]) -> None:
        """Take ``(name, rights, sha256 of the token as hex)`` of each client; rights are read, write, admin.

        With the word "certificate" in the place of the checksum they are those of whoever shows a certificate for
        ``name``.

        Raises:
            ConfigError: one of them makes no sense.
        """
        tokens = [*tokens]
        if not all(map(_is_triple, tokens)):  # not shown: somebody may have given the token itself
            raise ConfigError("rights have texts (name, rights, sha256 of the token) for each client")
        self.file: Path | None = None
        self.version = 0
        self._stamp: Stamp = None
        self._seen: Stamp = None
        self._tokens = [_client(f"client {number}", *one) for number, one in enumerate(tokens, 1)]

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Rights:
        """Read a file with a line ``name rights sha256`` or ``name rights certificate`` for each client.

        ``#`` begins a comment.

        Raises:
            ConfigError: it cannot be read, or a line makes no sense.
        """
        file = Path(path)
        stamp = stamp_of(file)  # first: what changes from here on is read again
        rights = cls(cls._read(file))
        rights.file, rights._stamp, rights._seen = file, stamp, stamp
        return rights

    def renew(self) -> bool:
        """Read the file again if it has changed, and not since the call before: it may be half written.

        Returns:
            True if it was read.

        Raises:
            ConfigError: as ``load``, once for each change.  The tokens are the old ones.
        """
        if self.file is None:
            return False
        seen, self._seen = self._seen, stamp_of(self.file)
        if self._seen == self._stamp or self._seen != seen:
            return False
        self._stamp = self._seen
        tokens = Rights(self._read(self.file))._tokens
        if tokens != self._tokens:
            self._tokens = tokens
            self.version += 1
        return True

    @staticmethod
    def _read(path: Path) -> list[tuple[str, str, str]]:
        try:
            text = as_utf8(path.read_bytes()).decode()
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"the token file {str(path)!r} cannot be read: {error}") from error
        tokens = []
        for number, line in enumerate(text.splitlines(), 1):
            words = line.partition("#")[0].split()
            if words[3:] == ["-"]:  # sha256sum ends with it
                words.pop()
            if words and len(words) != 3:
                raise ConfigError(
                    f"{str(path)!r}, line {number}, is not 'name rights sha256': three words, with blanks between them"
                )
            if words:
                _client(f"{str(path)!r}, line {number}", *words)
                tokens.append((words[0], words[1], words[2]))
        if not tokens:
            raise ConfigError(
                f"the token file {str(path)!r} has no line 'name rights sha256': nobody could come in"
            )
        return tokens

    @property
    def mark(self) -> str:
        """Members with the same one let the same clients in.  For their eyes only: one could try tokens with it."""
        return hashlib.sha256(repr(sorted(self._tokens)).encode()).hexdigest()[:16]

    @property
    def needs_certificates(self) -> bool:
        """Whether nobody could come in without one."""
        return all(known == CERTIFICATE for _, _, known in self._tokens)

    @property
    def limits_certificates(self) -> bool:
        """Whether any certificate is listed with less than the admin right."""
        return any(known == CERTIFICATE and LEVELS[level] != ADMIN for _, level, known in self._tokens)

    def level_of_names(self, names: Sequence[str]) -> int | None:
        """As ``level_of``, of a client whose certificate has these names."""
        levels = [level for name, level, known in self._tokens if known == CERTIFICATE and name in names]
        return max(levels, default=None)

    def level_of(self, token: str) -> int | None:
        """The place in ``LEVELS`` of what ``token`` allows; None if it is nobody's.  Takes as long for every token."""
        found = None
        if not token:  # its checksum may be in the file all the same: of a variable that was not set
            return None
        for end in _LINE_ENDS:
            digest = hashlib.sha256(token.encode("utf-8", "surrogateescape") + end).hexdigest()
            for _, level, known in self._tokens:
                if hmac.compare_digest(digest, known):
                    found = level
        return found


def _is_triple(token: object) -> bool:
    return isinstance(token, list | tuple) and len(token) == 3 and all(isinstance(one, str) for one in token)


def _client(where: str, name: str, rights: str, sha256: str) -> tuple[str, int, str]:
    """What is kept of a client.

    Raises:
        ConfigError: it makes no sense.  The text has ``where`` and no word of it: any may be the token itself.
    """
    words = rights.split(",")
    if not set(words).issubset(LEVELS):
        raise ConfigError(f"{where}: the second word, for the rights, is none of read, write and admin")
    level = max(map(LEVELS.index, words))
    if sha256 == CERTIFICATE:
        return name, level, sha256
    digest = sha256.lower()
    if len(digest) != 64 or set(digest) - set("0123456789abcdef"):
        raise ConfigError(
            f"{where}: the third word, for the token, is not 64 hex digits: printf %s TOKEN | sha256sum"
        )
    return name, level, digest
