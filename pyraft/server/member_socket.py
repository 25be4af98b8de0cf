"""The Unix socket in a member's data directory, through which ``pyraft status DIR`` and the other commands work."""

import errno
import os
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

from .._util.addresses import MEMBER_SOCKET
from .._util.unix_sockets import listen_unix
from ..errors import ConfigError
from ..raft import Raft, RaftInternals
from ..runtime import ForkGuard, Task
from ..runtime.logs import GuardedLogger
from .gateway.gateway import Gateway
from .http.app import App
from .http.fork_safety import register_listener
from .http.serving import STOP_SECONDS, check_extra, http_server

_log = GuardedLogger(__name__)


@contextmanager
def serve_operators(raft: Raft) -> Iterator[None]:
    """Let ``pyraft status DIR`` and the other operators' commands reach ``raft`` during a ``with`` block.

    Only this user can open the Unix socket ``member.sock`` in the data directory. It needs no token, and accepts no
    commands or queries for the state machine. ``pyraft.run``, ``Server`` and ``embed`` serve it already. If the
    socket cannot be created, the member runs without it and logs a warning.

    Raises:
        ConfigError: If the ``server`` extra is not installed, or ``raft`` does not come from ``Raft.open``.
    """
    check_extra()
    internals = RaftInternals(raft)
    if (directory := internals.directory) is None:
        raise ConfigError("this server has no data directory for the socket: create it with Raft.open")
    gateway = Gateway(raft, internals.fsm, directory=directory, only_operators=True)
    try:
        member_socket = MemberSocket(gateway, directory)
    except BaseException:
        gateway.close()
        raise
    with closing(member_socket):
        yield


class MemberSocket:
    """A thread that serves a gateway with every right, on sockets that only this user can open."""

    def __init__(self, gateway: Gateway, directory: str, other: socket.socket | None = None) -> None:
        """Create the socket in ``directory``, which the member must have locked, and start serving.

        Args:
            other: A further socket to serve, which the caller closes.
        """
        self._app = app = App(gateway.raft, gateway.fsm, gateway=gateway, insecure=True)
        app._allows_following = False  # Name no leader: these clients lack credentials for its client port.
        app._allows_founding = True  # Serve ``pyraft init DIR --from FILE``.
        self._http = http_server(app, None)
        self._fork_guard = ForkGuard()
        self._path = os.path.join(directory, MEMBER_SOCKET)
        self._created: os.stat_result | None = None
        self._task: Task | None = None
        self._listener = self._listen()
        if listeners := [each for each in (self._listener, other) if each is not None]:
            name, serve = f"pyraft-{gateway.raft.config.local_id}-socket", partial(self._http.run, listeners)
            try:
                self._task = RaftInternals(gateway.raft).runtime.spawn(name, serve)
            except BaseException:
                self._stop_listening()
                raise

    def close(self) -> None:
        """Remove the socket, close the gateway, and wait for the requests in flight. A forked child does nothing."""
        if not self._fork_guard.is_child:
            self._app.close()
            self._stop_listening()

    def _listen(self) -> socket.socket | None:
        try:
            listener = listen_unix(self._path)
        except OSError as error:
            # If the path is in use, the member already serves it, for example as its `clients` address.
            if error.errno != errno.EADDRINUSE:
                _log.warning("the pyraft command cannot reach this member at %s: %s", self._path, error)
            return None
        register_listener(listener)
        with suppress(OSError):
            self._created = os.lstat(self._path)
        return listener

    def _stop_listening(self) -> None:
        # Remove the file before the listener closes. Afterward, the directory's next member may replace it.
        created, self._created = self._created, None
        with suppress(OSError):
            if created is not None and os.path.samestat(os.lstat(self._path), created):
                os.unlink(self._path)
        self._http.should_exit = True
        if self._task is not None:
            self._task.join(STOP_SECONDS)
        if self._listener is not None:
            self._listener.close()
