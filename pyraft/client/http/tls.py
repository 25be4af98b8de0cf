"""TLS contexts for client connections. Imported only when TLS is used, because it is slow to load."""

import ssl

from ...runtime import Runtime
from ...transport.tls import Certificates, Tls, build_context


class TlsContexts:
    """A source of TLS contexts that follows certificate rotation. Call it for each new connection. Thread-safe."""

    def __init__(self, tls: Tls, runtime: Runtime) -> None:
        """Build the initial context, or raise ``ConfigError`` if the certificates or the key are invalid."""
        self._certificates = Certificates(runtime, tls, for_client=True)
        self._latest = tls, build_context(tls, "connect")

    def __call__(self) -> ssl.SSLContext:
        """Return the context for the most recent valid certificate files."""
        current = self._certificates.current()
        tls, context = self._latest
        if current is not tls:
            context = build_context(current, "connect")
            self._latest = current, context
        return context
