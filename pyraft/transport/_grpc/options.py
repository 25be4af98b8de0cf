"""How gRPC is told what we need of it: keepalive, sizes, certificates.

Keeps the lines of gRPC's core off standard error: where all is well, a peer that stops is ``Got goaway``.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc

from .._snapshot_stream import DEAD_SECONDS
from ..network import UNUSED_SECONDS
from ..tls import Certificates, Tls, contexts

_CONNECT_SECONDS = 1.5
"""So long one attempt to connect may take: three round trips with TLS.  Not longer than the silence above."""
_RARE_PINGS_MS = 2 * 60 * 60 * 1000

_LEVEL = "GRPC_VERBOSITY"
_OF_USERS = (_LEVEL, "GRPC_TRACE")


def server_credentials(certificates: Certificates) -> grpc.ServerCredentials:
    """For connections that come in; each is shown the certificates that are in force when it comes."""
    tls = certificates.tls
    if tls.files is None:
        return grpc.ssl_server_credentials(
            [(tls.private_key, tls.certificate)], root_certificates=tls.ca, require_client_auth=True
        )
    contexts(tls)  # or nobody would hear what is wrong with them
    shown = tls

    def renewed() -> Any:
        nonlocal shown
        current = certificates.current()
        if current is shown:
            return None
        shown = current
        return _certificate_configuration(current)

    return grpc.dynamic_ssl_server_credentials(
        _certificate_configuration(tls), renewed, require_client_authentication=True
    )


def _certificate_configuration(tls: Tls) -> Any:
    return grpc.ssl_server_certificate_configuration([(tls.private_key, tls.certificate)], tls.ca)


_Options = list[tuple[str, int]]


def server_options(max_message_bytes: int) -> _Options:
    return [
        ("grpc.so_reuseport", 0),  # else a second server on the port is no error, and gets half the calls
        ("grpc.max_send_message_length", max_message_bytes),
        ("grpc.max_receive_message_length", max_message_bytes),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.min_recv_ping_interval_without_data_ms", 0),
        ("grpc.http2.max_ping_strikes", 0),
    ]


def channel_options(max_message_bytes: int, keepalive: float | None) -> _Options:
    options = [
        ("grpc.use_local_subchannel_pool", 1),  # or the two connections to a peer would be one
        ("grpc.enable_http_proxy", 0),
        ("grpc.max_send_message_length", max_message_bytes),
        ("grpc.max_receive_message_length", max_message_bytes),
        ("grpc.initial_reconnect_backoff_ms", 100),
        ("grpc.min_reconnect_backoff_ms", int(_CONNECT_SECONDS * 1000)),  # no pause, whatever its name
        ("grpc.max_reconnect_backoff_ms", 500),
        ("grpc.client_idle_timeout_ms", int(UNUSED_SECONDS * 1000)),  # or it looks for ever for who has gone
        ("grpc.dns_min_time_between_resolutions_ms", 500),  # a restarted peer may have another IP
    ]
    if keepalive is None:
        # How grpc is told to hand DEAD_SECONDS to the operating system, as TCP_USER_TIMEOUT: Linux then gives
        # a connection up whose bytes nobody acknowledges.  Pings as rare as this are nobody's business.
        options += [
            ("grpc.keepalive_time_ms", _RARE_PINGS_MS),
            ("grpc.keepalive_timeout_ms", int(DEAD_SECONDS * 1000)),
        ]
    else:
        milliseconds = max(int(keepalive * 1000), 1)
        options += [
            ("grpc.keepalive_time_ms", milliseconds),
            ("grpc.keepalive_timeout_ms", min(milliseconds, int(DEAD_SECONDS * 1000))),
            ("grpc.http2.ping_timeout_ms", milliseconds),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.http2.max_pings_without_data", 0),
        ]
    return options


@contextmanager
def quiet_core() -> Iterator[None]:
    """Let gRPC's core be silent if its first use is in this block, unless the environment speaks of its log.

    It reads the variable then, and only then; so the variable is taken back, and child processes do not inherit it.
    What goes wrong is in the errors of the calls all the same.
    """
    if any(name in os.environ for name in _OF_USERS):
        yield
        return
    os.environ[_LEVEL] = "NONE"
    try:
        yield
    finally:
        os.environ.pop(_LEVEL, None)
