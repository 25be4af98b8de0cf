"""Becomes a member of a running cluster: asks one of its members until the log says that it worked."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from ssl import SSLError
from typing import TYPE_CHECKING
from urllib.parse import quote

from .._addresses import split_address
from ..errors import ConfigError, RaftError
from ..raft import Raft
from ..runtime import Signal
from ..store.codec import pack, unpack
from .gateway.proposals import VERSION, Outcome

if TYPE_CHECKING:
    from ..transport.tls import Tls

_log = logging.getLogger(__name__)

_AGAIN_SECONDS = 1.0
_PATIENCE_SECONDS = 60.0
_LOOKS = 10
_STRANGE_LOOKS = 3
"""So often another cluster must be seen: a member that was away hears of new ones only after it has a leader."""


def join_cluster(
    raft: Raft, where: str, is_over: Signal, tell: Callable[[str | None], None], tls: Tls | None = None
) -> None:
    """Have the cluster of the member at ``where`` take this server in, unless it has.  Blocks until then.

    Args:
        tell: hears what it waits for, and None once it is a member.
    """
    status = raft.status()
    said = ""
    port = _Port(where, tls)
    if _is_member(raft):
        _compare(raft, port, is_over, tell)
        return
    tell(f"it asks {where} to take it in, and is a member once it has everything")
    while not _is_member(raft):
        try:
            _ask(raft, port, status.id, status.address)
        except (RaftError, OSError, HTTPException, ValueError) as error:
            if str(error) != said:
                said = str(error)
                tell(f"it is not taken in yet by {where}: {said}")
                _log.warning("%s is not taken in yet by %s: %s", status.id, where, said)
        if is_over.wait(_AGAIN_SECONDS):
            return
    tell(None)


class _Port:
    """What ``join=`` names: the port for members, or that for clients.

    A server's connections to members are made anew for ever, so none may begin at a port for clients: the log there
    would fill with what is no HTTP.
    """

    def __init__(self, where: str, tls: Tls | None) -> None:
        self.where = where
        self._tls = tls
        self._is_for_clients: bool | None = None

    def is_for_clients(self) -> bool:
        """Find out, once somebody answers.

        Raises:
            OSError: nobody does.
        """
        if self._is_for_clients is None:
            self._is_for_clients = self._speaks_http()
        return self._is_for_clients

    def connect(self, seconds: float) -> HTTPConnection:
        """A way to speak HTTP there, with our certificate if there is one; nothing is sent yet."""
        host, port = split_address(self.where, "join")
        if self._tls is None:
            return HTTPConnection(host, port, timeout=seconds)
        from ..transport.tls import build_context  # here: a server without TLS does not need it

        context = build_context(self._tls.reloaded(), "connect")  # they may be new
        return HTTPSConnection(host, port, timeout=seconds, context=context)

    def _speaks_http(self) -> bool:
        """Whether the server there does.

        Raises:
            OSError: there is none, or it says nothing.
        """
        connection = self.connect(5.0)
        try:
            connection.request("GET", "/v1/health")
            connection.getresponse()  # whatever it says: it may not know the name under which we ask
            return True
        except ConnectionRefusedError as error:
            raise OSError(f"it cannot be reached: {error.strerror}") from error
        except (ConnectionError, HTTPException, SSLError):  # it hangs up, or answers in another language
            return False
        finally:
            connection.close()


def _compare(raft: Raft, port: _Port, is_over: Signal, tell: Callable[[str | None], None]) -> None:
    """Warn if our directory makes us a member of another cluster than ``where`` belongs to.

    Such a server serves its old cluster, alone if need be, and nothing else says so.
    """
    where, strange = port.where, 0
    for _ in range(_LOOKS):
        if is_over.wait(_AGAIN_SECONDS):
            return
        other = _who_is_at(raft, port)
        if other is None or raft.leader_id is None:
            continue
        if raft.status().configuration.find(other) is not None:
            return
        strange += 1
        if strange == _STRANGE_LOOKS:
            text = (
                f"does not join {where}: by its directory it is a member already, of a cluster that has no {other!r}. "
                f"If the directory is another cluster's and nobody needs it, move it away and start again"
            )
            tell(f"it {text}")
            _log.warning("%s %s", raft.status().id, text)
            return


def _who_is_at(raft: Raft, port: _Port) -> str | None:
    """The id of the member whose port that is; None if nobody says so."""
    try:
        if port.is_for_clients():
            told = _who_serves(port)
        else:
            told = unpack(raft.ask("", pack([VERSION, "who"]), address=port.where).result())
    except (RaftError, OSError):
        return None
    return str(told["id"]) if isinstance(told, dict) and "id" in told else None


def _who_serves(port: _Port) -> object:
    """What the port for clients says."""
    connection = port.connect(5.0)
    try:
        connection.request("GET", "/v1/status?alone")
        return json.loads(connection.getresponse().read())
    except (OSError, HTTPException, ValueError):
        return None
    finally:
        connection.close()


def _is_member(raft: Raft) -> bool:
    status = raft.status()
    return status.configuration.find(status.id) is not None


def _ask(raft: Raft, port: _Port, id: str, address: str) -> None:
    if port.is_for_clients():
        _put(port, id, address)
        return
    question = pack([VERSION, "join", id, address])
    match unpack(raft.ask("", question, _PATIENCE_SECONDS, address=port.where).result()):
        case [int(kind), data, *_]:
            Outcome(kind, data).result()
        case _:  # a member that is no ``Server``, and its program answers in its own way
            raise ConfigError("its program answers something else: does it serve clients of pyraft's?")


def _put(port: _Port, id: str, address: str) -> None:
    """Ask at the port for clients."""
    connection = port.connect(_PATIENCE_SECONDS)
    try:
        connection.request("POST", f"/v1/members/{quote(id, safe='')}/join", address.encode())
        answer = connection.getresponse()
        if answer.status in (401, 403):
            raise OSError(
                "its port for clients wants an administrator: name its port for members, which does not"
            )
        if answer.status != 204:
            raise OSError(f"{answer.status}: {answer.read(2000).decode(errors='replace').strip()}")
    finally:
        connection.close()
