"""The transport interface and the built-in gRPC, TCP and in-memory transports."""

from .base import Transport
lazy from .bytes_transport import BytesTransport
lazy from .codec import decode_message, encode_message
lazy from .grpc_transport import GrpcTransport
lazy from .inmem import InmemNetwork, InmemTransport
lazy from .tcp_transport import TcpTransport
lazy from .tls import Tls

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
