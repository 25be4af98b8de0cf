"""The exit codes of the commands, and the error that carries one."""

from collections.abc import Iterator
from contextlib import contextmanager

from .._program.exit_codes import CORRUPT, NEGATIVE, NOT_APPLIED, SUCCESS, UNKNOWN, USAGE

__all__ = ["CORRUPT", "INTERRUPTED", "NEGATIVE", "NOT_APPLIED", "SUCCESS", "UNKNOWN", "USAGE", "ExitError"]

INTERRUPTED = 130
"""128 + SIGINT, as in a shell."""


class ExitError(Exception):
    """An error that exits the command with ``code`` and prints ``text`` on standard error."""

    def __init__(self, code: int, text: str = "") -> None:
        super().__init__(text)
        self.code = code


@contextmanager
def exit_with(code: int, *kinds: type[Exception]) -> Iterator[None]:
    """Exit with ``code`` and the error's own text if the block raises one of ``kinds``."""
    try:
        yield
    except kinds as error:
        raise ExitError(code, str(error)) from error
