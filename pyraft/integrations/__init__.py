"""Adapters that let other programs use a pyraft cluster, and the connection settings that they share.

Each adapter is a submodule that needs the extra of the same name. The rest of pyraft never imports them.
"""

import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Any
lazy import ssl

from ..client import Client
from ..client.http.endpoints import check_plain_token, needs_tls
from ..errors import ConfigError
from ..transport.tls import Tls

__all__ = ["CONNECTION_OPTIONS", "Connection", "check_options", "parse_seconds"]

CONNECTION_OPTIONS = ("token", "ca", "certificate", "key", "follow")
"""The options that ``Connection.from_options`` reads. Every adapter accepts them under these names."""

_BOOLEANS = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}


@dataclass(frozen=True, slots=True)
class Connection:
    """The addresses of a cluster and the credentials for it. The fields have the same meaning as in ``Client``."""

    servers: str | Iterable[str]
    token: str | None = field(default=None, repr=False)
    tls: Tls | ssl.SSLContext | None = None
    follow: bool = True

    @classmethod
    def from_options(
        cls, servers: str | Iterable[str], options: Mapping[str, Any], tls: Tls | ssl.SSLContext | None = None
    ) -> Connection:
        """Read the settings from a configuration file's section or a URL's query, without contacting a server.

        Args:
            servers: The client addresses of one or more members.
            options: ``token``; the paths ``ca``, ``certificate`` and ``key``; and ``follow``, which may be
                text. Other options are ignored.
            tls: As for ``Client``; an alternative to the options that name files.

        Raises:
            ConfigError: A setting is invalid, or a file cannot be read.
        """
        files = {name: options.get(name) for name in ("certificate", "key", "ca")}
        for name, path in files.items():
            if path is not None and not (isinstance(path, str | os.PathLike) and path):
                raise ConfigError(f"{name} must be the path of a PEM file, got {type(path).__name__}")
        if (files["certificate"] is None) != (files["key"] is None):
            raise ConfigError("certificate and key must be set together")
        if files["certificate"] and not files["ca"]:
            raise ConfigError(
                "certificate and key also need ca, the CA certificate that verifies the servers"
            )
        if tls is not None and files["ca"]:
            raise ConfigError("tls cannot be combined with ca, certificate and key")
        servers = [*servers] if isinstance(servers, Iterator) else servers  # Each client reads them again.
        if options.get("token") and tls is None and not files["ca"] and not needs_tls(servers, None):
            check_plain_token(servers, "set the option ca")
        follow = options.get("follow", True)
        connection = cls(
            servers,
            options.get("token"),
            Tls.from_files(*files.values()) if files["ca"] else tls,
            _BOOLEANS.get(follow.lower(), follow) if isinstance(follow, str) else follow,  # type: ignore[arg-type]
        )
        connection.client().close()  # The client validates the remaining settings.
        return connection

    def client(self, *, ttl: float = 10.0, timeout: float = 10.0) -> Client:
        """Return a new client, which connects on first use."""
        return Client(
            self.servers, ttl=ttl, timeout=timeout, follow=self.follow, tls=self.tls, token=self.token
        )


def check_options(options: Iterable[str], known: Collection[str]) -> None:
    """Reject unknown options, so that a misspelled ``ca`` cannot silently turn TLS off.

    Raises:
        ConfigError: One of ``options`` is not in ``known``.
    """
    if unknown := sorted(repr(name) for name in options if name not in known):
        raise ConfigError(
            f"unknown pyraft option {', '.join(unknown):.200}; the options are {', '.join(sorted(known))}"
        )


def parse_seconds(name: str, value: object, minimum: float = 0.1, maximum: float = 86_400.0) -> float:
    """Return the option ``name``, which may be a number or text, in seconds.

    Raises:
        ConfigError: ``value`` is not a number between ``minimum`` and ``maximum``.
    """
    try:
        seconds = float(value) if isinstance(value, str | int | float) and type(value) is not bool else inf
    except ValueError, OverflowError:
        seconds = inf
    if not minimum <= seconds <= maximum:
        raise ConfigError(f"{name} must be between {minimum:g} and {maximum:g} seconds, got {value!r:.80}")
    return seconds
