"""The transport interface and the built-in gRPC, TCP and in-memory transports."""

from typing import TYPE_CHECKING

from ..runtime.lazy import load_module
from .base import Transport

if TYPE_CHECKING:
    from .bytes_transport import BytesTransport
    from .codec import decode_message, encode_message
    from .grpc_transport import GrpcTransport
    from .inmem import InmemNetwork, InmemTransport
    from .tcp_transport import TcpTransport
    from .tls import Tls

__all__ = [
    "BytesTransport",
    "GrpcTransport",
    "InmemNetwork",
    "InmemTransport",
    "TcpTransport",
    "Tls",
    "Transport",
    "decode_message",
    "encode_message",
]

_LAZY_MODULES = {
    "BytesTransport": "bytes_transport",
    "GrpcTransport": "grpc_transport",
    "InmemNetwork": "inmem",
    "InmemTransport": "inmem",
    "TcpTransport": "tcp_transport",
    "Tls": "tls",
    "decode_message": "codec",
    "encode_message": "codec",
}

if not TYPE_CHECKING:  # Hidden from type checkers, which would otherwise accept any attribute name.

    def __getattr__(name: str) -> object:
        # Import lazily, so that applications that do not use gRPC or msgpack do not pay for the import.
        module = _LAZY_MODULES.get(name)
        if module is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(load_module(f"{__name__}.{module}"), name)
