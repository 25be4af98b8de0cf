"""Internals of ``TcpTransport``, which speaks hashicorp/raft's msgpack protocol."""
