"""What connections need for TLS, with the certificates that are in force when they are made."""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING

from ..transport._parts.certificates import Certificates
from ..transport.tls import Tls, build_context

if TYPE_CHECKING:
    from ..runtime import Runtime


class Contexts:
    """Called for each new connection.  Any thread."""

    def __init__(self, tls: Tls, runtime: Runtime) -> None:
        """Take the first ones.

        Raises:
            ConfigError: they cannot be used.
        """
        self._certificates = Certificates(runtime, tls, for_client=True)
        self._latest = tls, build_context(tls, "connect")

    def __call__(self) -> ssl.SSLContext:
        """Of the newest files that can be used."""
        current = self._certificates.current()
        tls, context = self._latest
        if current is not tls:
            context = build_context(current, "connect")
            self._latest = current, context
        return context
