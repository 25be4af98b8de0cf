"""Internals of ``GrpcTransport``."""
