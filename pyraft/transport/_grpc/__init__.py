"""Internals of ``GrpcTransport``."""

from importlib import import_module

# The generated code imports this module only for its side effect, which ``-X lazy_imports=all`` would skip.
import_module("google.protobuf.timestamp_pb2")
