"""Shared parts of the ``check_*`` conformance suites."""
