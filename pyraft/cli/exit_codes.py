"""The exit codes, from which a script can determine whether a retry is safe."""

from __future__ import annotations

SUCCESS, NEGATIVE, USAGE, NOT_APPLIED, UNKNOWN, CORRUPT = range(6)
"""The exit codes 0 to 5.

In order: success; negative result, such as a missing key; usage error; not applied, so a retry is safe;
outcome unknown; corruption or divergence found.
"""
INTERRUPTED = 130
"""128 + SIGINT, as in a shell."""


class ExitError(Exception):
    """An error that exits the command with ``code`` and prints ``text`` on standard error."""

    def __init__(self, code: int, text: str = "") -> None:
        super().__init__(text)
        self.code = code
