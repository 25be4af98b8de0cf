"""Locks, queues, watches and mappings, built on the client's session."""
