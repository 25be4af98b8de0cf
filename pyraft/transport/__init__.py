"""The transport interface and the built-in gRPC, TCP and in-memory transports."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .base import Transport

if TYPE_CHECKING:
    from .grpc_transport import GrpcTransport
    from .inmem import InmemNetwork, InmemTransport
    from .tcp_transport import TcpTransport
    from .tls import Tls

__all__ = ["GrpcTransport", "InmemNetwork", "InmemTransport", "TcpTransport", "Tls", "Transport"]

_LAZY_MODULES = {
    "GrpcTransport": "grpc_transport",
    "InmemNetwork": "inmem",
    "InmemTransport": "inmem",
    "TcpTransport": "tcp_transport",
    "Tls": "tls",
}

if not TYPE_CHECKING:  # Hidden from type checkers, which would otherwise accept any attribute name.

    def __getattr__(name: str) -> object:
        # Import lazily, so that applications that do not use gRPC or msgpack do not pay for the import.
        module = _LAZY_MODULES.get(name)
        if module is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        return getattr(import_module(f"{__name__}.{module}"), name)
