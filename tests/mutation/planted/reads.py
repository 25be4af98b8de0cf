"""Mutants of reads with bounded staleness."""

from __future__ import annotations

from .suite import Suite

BOUNDED_STALENESS = Suite(
    "a read is no older than its max_age, and a read without an age limit needs no quorum",
    ("tests/integration/server/test_gateway.py",),
    (
        (
            "read-age-ignores-suspend",
            "server/gateway/gateway.py",
            "now = self._runtime.through_sleep()",
            "now = self._runtime.now()",
        ),
        (
            "unbounded-stale-read-needs-quorum",
            "server/gateway/gateway.py",
            "if error is None or max_age == inf:",
            "if error is None:",
        ),
    ),
)

SUITES = (BOUNDED_STALENESS,)
