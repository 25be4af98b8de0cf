"""The exit codes, from which a script can determine whether a retry is safe."""

from __future__ import annotations

DONE, NO, USAGE, NOT_APPLIED, UNKNOWN, DAMAGED = range(6)
"""Success; negative result; usage error; not applied, so a retry is safe; outcome unknown; corruption found."""


class End(Exception):
    """An error that exits the command with ``code`` and prints ``text`` on standard error."""

    def __init__(self, code: int, text: str = "") -> None:
        super().__init__(text)
        self.code = code
