"""Join a running cluster by sending requests to a member until the leader has added this server."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from ssl import SSLError
from typing import TYPE_CHECKING
from urllib.parse import quote

from .._addresses import split_address
from ..errors import ConfigError, RaftError
from ..raft import Raft, RaftInternals
from ..runtime import Signal
from ..runtime.fs import disk_errors, sync_directory, write_durably
from ..store.codec import pack, unpack
from .gateway.proposals import VERSION, ProposalOutcome, describe_request

if TYPE_CHECKING:
    from ..transport.tls import Tls

_log = logging.getLogger(__name__)

_MARKER = "joining"
"""The file that marks an unfinished join. The log cannot tell it from a removal: a server that replaces a member
receives the removal of its own ID while it catches up.
"""
_RETRY_SECONDS = 1.0
_JOIN_TIMEOUT = 60.0
_PROBE_TIMEOUT = 5.0
_NEEDS_ADMIN = "its client port requires the admin right; join through its member port instead"
_MAX_CLUSTER_CHECKS = 10
_MISMATCHES_BEFORE_WARNING = 3
"""Consecutive mismatches required before warning. A member that was down learns of new members only some time
after it finds a leader.
"""


def prepare_join(raft: Raft, directory: str) -> None:
    """Record that an empty server is about to join. Call this before it can receive entries."""
    if not RaftInternals(raft).configuration.servers:
        with disk_errors(f"cannot write to {directory}"):
            write_durably(Path(directory, _MARKER), b"")


def _finish_join(marker: Path) -> None:
    try:
        marker.unlink(missing_ok=True)
        sync_directory(marker.parent)
    except OSError as error:
        _log.warning("failed to delete %s, so this server may join again after a removal: %s", marker, error)


def join_cluster(
    raft: Raft,
    directory: str,
    address: str,
    stopping: Signal,
    report: Callable[[str | None], None],
    tls: Tls | None = None,
    probe: bool = True,
) -> None:
    """Join the cluster of the member at ``address``, and block until this server is a member or is stopped.

    If this server is already a member, only check that the member at ``address`` belongs to the same cluster.
    A server that was removed stays out.

    Args:
        stopping: A signal that is set when the server stops.
        report: A callback that receives the current problem as text, and None once the server has joined.
        probe: Whether ``address`` may be a client port. A custom transport may itself respond to HTTP.
    """
    status = raft.status()
    last_error = ""
    target = _JoinTarget(address, tls, probe)
    marker = Path(directory, _MARKER)
    if _is_member(raft):
        _finish_join(marker)
        _check_same_cluster(raft, target, stopping, report)
        return
    if not marker.exists():
        _log.warning(
            "%s is not joining: its data directory belongs to a cluster that no longer includes it. Add it "
            "with `pyraft members add`, or restart it with an empty directory",
            status.id,
        )
        return
    report(f"joining the cluster through {address}; this server becomes a member once it has caught up")
    while not _is_member(raft):
        try:
            _request_join(raft, target, status.id, status.address)
            break
        except (RaftError, OSError, HTTPException, ValueError) as error:
            if str(error) != last_error:
                last_error = str(error)
                report(f"failed to join the cluster through {address}: {last_error}")
                _log.warning(
                    "%s failed to join the cluster through %s: %s; retrying", status.id, address, last_error
                )
        if stopping.wait(_RETRY_SECONDS) and not _is_member(raft):
            return
    _finish_join(marker)
    report(None)


class _JoinTarget:
    """The address given as ``join=``, which may be a member port or a client port.

    The transport reconnects indefinitely, so it must never connect to a client port: the remote server's log
    would fill with invalid HTTP requests. The address is therefore probed with HTTP first.
    """

    def __init__(self, address: str, tls: Tls | None, probe: bool) -> None:
        self.address = address
        self._tls = tls
        self._is_client_port: bool | None = None if probe else False

    def is_client_port(self) -> bool:
        """Return whether the address is a client port. The first successful probe is cached.

        Raises:
            OSError: If the address is unreachable.
        """
        if self._is_client_port is None:
            self._is_client_port = self._speaks_http()
        return self._is_client_port

    def connect(self, timeout: float) -> HTTPConnection:
        """Return an unopened HTTP connection to the address, using this server's certificate if it has one."""
        host, port = split_address(self.address, "join")
        if self._tls is None:
            return HTTPConnection(host, port, timeout=timeout)
        from ..transport.tls import build_context  # Imported here because only servers with TLS need it.

        context = build_context(self._tls.reloaded(), "connect")  # The certificates may have been rotated.
        return HTTPSConnection(host, port, timeout=timeout, context=context)

    def _speaks_http(self) -> bool:
        """Return whether the remote server responds to an HTTP request.

        Raises:
            OSError: If the connection is refused or times out.
        """
        connection = self.connect(_PROBE_TIMEOUT)
        try:
            connection.request("GET", "/v1/health")
            connection.getresponse()  # Any status counts, because the server may reject the Host header.
            return True
        except ConnectionRefusedError as error:
            raise OSError(f"the address is unreachable: {error.strerror}") from error
        # The server closed the connection or uses another protocol.
        except (ConnectionError, HTTPException, SSLError):
            return False
        finally:
            connection.close()


def _check_same_cluster(
    raft: Raft, target: _JoinTarget, stopping: Signal, report: Callable[[str | None], None]
) -> None:
    """Warn if the data directory belongs to a different cluster than the member at ``target``.

    Such a server keeps serving its old cluster, possibly alone, and nothing else would report the mismatch.
    """
    address, mismatches = target.address, 0
    for _ in range(_MAX_CLUSTER_CHECKS):
        if stopping.wait(_RETRY_SECONDS):
            return
        target_id = _fetch_member_id(raft, target)
        if target_id is None or raft.leader_id is None:
            continue
        if raft.status().configuration.find(target_id) is not None:
            return
        mismatches += 1
        if mismatches == _MISMATCHES_BEFORE_WARNING:
            text = (
                f"is not joining {address}: according to its data directory, it is already a member of a "
                f"cluster that does not include {target_id!r}. If the directory belongs to another cluster "
                "and is no longer needed, move it away and restart the server"
            )
            report(f"this server {text}")
            _log.warning("%s %s", raft.status().id, text)
            return


def _fetch_member_id(raft: Raft, target: _JoinTarget) -> str | None:
    """Return the id of the member at ``target``, or None if it cannot be determined."""
    try:
        if target.is_client_port():
            description = _fetch_http_status(target)
        else:
            description = unpack(raft.ask("", describe_request(), address=target.address).result())
    except (RaftError, OSError):
        return None
    return str(description["id"]) if isinstance(description, dict) and "id" in description else None


def _fetch_http_status(target: _JoinTarget) -> object:
    """Return the member's status from its client port, or None if the request fails."""
    connection = target.connect(_PROBE_TIMEOUT)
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


def _request_join(raft: Raft, target: _JoinTarget, id: str, address: str) -> None:
    if target.is_client_port():
        _request_join_over_http(target, id, address)
        return
    request = pack([VERSION, "join", id, address])
    match unpack(raft.ask("", request, _JOIN_TIMEOUT, address=target.address).result()):
        case [int(kind), data, *_]:
            ProposalOutcome(kind, data).result()
        case _:  # The member is not a ``Server``, and its application has its own RPC handler.
            raise ConfigError("the member sent an unexpected response; check that it runs a pyraft Server")


def _request_join_over_http(target: _JoinTarget, id: str, address: str) -> None:
    """Send the join request to a client port."""
    _check_id_is_preserved(target, id)
    connection = target.connect(_JOIN_TIMEOUT)
    try:
        connection.request("POST", f"/v1/members/{quote(id, safe='')}/join", address.encode())
        response = connection.getresponse()
        if response.status in (401, 403):
            raise OSError(_NEEDS_ADMIN)
        if response.status != 204:
            raise OSError(
                f"its client port responded with status {response.status}: "
                f"{response.read(2000).decode(errors='replace').strip()}"
            )
    finally:
        connection.close()


def _check_id_is_preserved(target: _JoinTarget, id: str) -> None:
    """Verify that ``id`` reaches the member unchanged as part of a URL path.

    A proxy that normalizes ``rack/../n2`` would otherwise make the leader add or replace the member ``n2``.

    Raises:
        OSError: If a proxy rewrites the path, or the member is unreachable.
    """
    if quote(id, safe="") == id and not id.endswith("."):
        return
    prefix = "/v1/path-check/"
    connection = target.connect(_PROBE_TIMEOUT)
    try:
        connection.request("GET", prefix + quote(id, safe=""))
        response = connection.getresponse()
        body = response.read(2000)
    finally:
        connection.close()
    if response.status in (401, 403):
        raise OSError(_NEEDS_ADMIN)
    try:  # Every version quotes an unknown path in its 404, shortened to 200 characters.
        is_preserved = json.loads(body)["error"].endswith(f"{prefix + id!r:.200}")
    except (ValueError, LookupError, TypeError, AttributeError):
        is_preserved = False
    if not is_preserved:
        raise OSError(
            f"a proxy would change the id {id!r} in the request's path, or did not forward a test request "
            f"(status {response.status}); join through a member's own address instead"
        )
