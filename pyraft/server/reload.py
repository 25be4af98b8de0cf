"""Reload tokens and certificates from their files while the server is running."""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ..errors import ConfigError

if TYPE_CHECKING:
    from ..runtime import Runtime, Signal, Task
    from ..transport.tls import Tls
    from .http.auth import AccessList

_log = logging.getLogger(__name__)
_POLL_SECONDS = 1.0


class CredentialReloader:
    """A thread that polls the token and certificate files once per second.

    Attributes:
        problems: The reason why the latest token file was not loaded, if any. The member transport reports
            certificate problems.
    """

    def __init__(
        self,
        runtime: Runtime,
        rights: AccessList | None,
        tls: Tls | None,
        on_change: Callable[[Tls | None], None] = lambda tls: None,
    ) -> None:
        """Create the reloader. ``on_change`` is called after new tokens or certificates are loaded."""
        from ..transport.tls import Certificates

        self.problems: Sequence[str] = ()
        self._runtime = runtime
        self._rights = rights
        self._on_change = on_change
        self._certificates = None if tls is None else Certificates(runtime, tls)
        self._context = None if tls is None else self._new_context(tls)
        self._tls = tls
        self._stopping: Signal = runtime.signal()
        self._task: Task | None = None

    def start(self, name: str) -> None:
        """Start the thread, unless there is no file to poll."""
        has_tokens = self._rights is not None and self._rights.file is not None
        if has_tokens or (self._tls is not None and self._tls.files is not None):
            self._task = self._runtime.spawn(name, self._run)

    def stop(self) -> None:
        """Stop the thread. Calling this method again has no effect."""
        self._stopping.set()
        if self._task is not None:
            self._task.join(_POLL_SECONDS)

    def context(self) -> ssl.SSLContext | None:
        """Return the client port's TLS context, which gives each new connection the current certificates."""
        if self._tls is None:
            return None
        context = self._new_context(self._tls)
        context.sni_callback = self._select_context  # Called for every connection, even without SNI.
        return context

    def _select_context(self, connection: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> None:
        assert self._context is not None
        connection.context = self._context

    def _new_context(self, tls: Tls) -> ssl.SSLContext:
        from ..transport.tls import build_context

        context = build_context(tls, "client port")
        if self._rights is not None:  # A client without a certificate authenticates with a token.
            context.verify_mode = ssl.CERT_OPTIONAL
        return context

    def _run(self) -> None:
        while not self._stopping.wait(_POLL_SECONDS):
            try:
                self._reload_tokens()
                if self._certificates is not None:
                    self._reload_certificates(self._certificates.current())
            except Exception:  # Keep polling after any error, because the files may be fixed later.
                _log.exception("failed to reload the tokens and certificates; keeping the current ones")

    def _reload_tokens(self) -> None:
        if self._rights is None:
            return
        try:
            if self._rights.renew():
                self.problems = ()
                self._on_change(self._tls)
                _log.info("reloaded the token file file=%s", self._rights.file)
        except ConfigError as error:  # Raised once per change of the file.
            self.problems = (
                f"failed to reload the token file, so the previous tokens remain in effect: {error}",
            )
            _log.warning("%s", self.problems[0])

    def _reload_certificates(self, current: Tls) -> None:
        if current is not self._tls:
            self._context, self._tls = self._new_context(current), current
            self._on_change(current)
