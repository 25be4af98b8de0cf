"""gRPC configuration: credentials, channel and server options, and the log level of the gRPC core."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc

from .._snapshot_stream import DEAD_SECONDS
from ..network import IDLE_SECONDS
from ..tls import Certificates, Tls, contexts

_CONNECT_SECONDS = 1.5
"""The timeout of a connection attempt, which takes three round trips with TLS.

It must not exceed ``PROOF_SECONDS`` in ``_health``, the time for which a new connection is used without a probe.
"""
_RARE_PINGS_MS = 2 * 60 * 60 * 1000

_VERBOSITY_VARIABLE = "GRPC_VERBOSITY"
_LOGGING_VARIABLES = (_VERBOSITY_VARIABLE, "GRPC_TRACE")


def server_credentials(certificates: Certificates) -> grpc.ServerCredentials:
    """Return server credentials that present the current certificate to each new connection."""
    tls = certificates.tls
    if tls.files is None:
        return grpc.ssl_server_credentials(
            [(tls.private_key, tls.certificate)], root_certificates=tls.ca, require_client_auth=True
        )
    contexts(tls)  # Validate now; gRPC would not report invalid dynamic credentials.
    presented = tls

    def renewed() -> Any:
        nonlocal presented
        current = certificates.current()
        if current is presented:
            return None
        presented = current
        return _certificate_configuration(current)

    return grpc.dynamic_ssl_server_credentials(
        _certificate_configuration(tls), renewed, require_client_authentication=True
    )


def _certificate_configuration(tls: Tls) -> Any:
    return grpc.ssl_server_certificate_configuration([(tls.private_key, tls.certificate)], tls.ca)


_Options = list[tuple[str, int]]


def server_options(max_message_bytes: int) -> _Options:
    return [
        # With SO_REUSEPORT, a second server could bind the same port and receive half of the RPCs.
        ("grpc.so_reuseport", 0),
        ("grpc.max_send_message_length", max_message_bytes),
        ("grpc.max_receive_message_length", max_message_bytes),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_ping_strikes", 0),  # Accept pings at any rate.
    ]


def channel_options(max_message_bytes: int, keepalive: float | None) -> _Options:
    options = [
        # Otherwise both channels to a peer would share one connection.
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_http_proxy", 0),
        ("grpc.max_send_message_length", max_message_bytes),
        ("grpc.max_receive_message_length", max_message_bytes),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # Despite its name, this option is the connect timeout.
        ("grpc.min_reconnect_backoff_ms", int(_CONNECT_SECONDS * 1000)),
        ("grpc.max_reconnect_backoff_ms", 500),
        # Otherwise gRPC keeps reconnecting to a removed peer forever.
        ("grpc.client_idle_timeout_ms", int(IDLE_SECONDS * 1000)),
    ]
    if keepalive is None:
        # These options make gRPC set TCP_USER_TIMEOUT to DEAD_SECONDS, so that Linux drops a connection whose
        # data is not acknowledged. The pings themselves are too rare for any server to object.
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
    """Silence the gRPC core if it is initialized in this block, unless the environment configures its logging.

    The core writes to standard error even in normal operation, for example ``Got goaway`` when a peer stops.
    Real failures are still reported through RPC errors. The core reads GRPC_VERBOSITY only during
    initialization, so the variable is removed afterward and child processes do not inherit it.
    """
    if any(name in os.environ for name in _LOGGING_VARIABLES):
        yield
        return
    os.environ[_VERBOSITY_VARIABLE] = "NONE"
    try:
        yield
    finally:
        os.environ.pop(_VERBOSITY_VARIABLE, None)
