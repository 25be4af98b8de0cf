"""Fixtures for the tests of the CLI."""

from tests.support.serve_processes import servers  # noqa: F401  (a fixture)
