"""How a command ends: its exit codes say whether to repeat it."""

from __future__ import annotations

DONE, NO, USAGE, NOT_APPLIED, UNKNOWN, DAMAGED = range(6)
"""Done; the answer is no; wrong usage; not applied, so that repeating is safe; perhaps applied; damage was found."""


class End(Exception):
    """End the command with ``code``; ``text`` is for people, on standard error."""

    def __init__(self, code: int, text: str = "") -> None:
        super().__init__(text)
        self.code = code
