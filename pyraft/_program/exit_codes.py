"""The exit codes, from which a script or a service manager can determine whether a retry is safe."""

from ..errors import ConfigError, CorruptStoreError, StorageError

SUCCESS, NEGATIVE, USAGE, NOT_APPLIED, UNKNOWN, CORRUPT = range(6)
"""The exit codes 0 to 5.

In order: success; negative result, such as a missing key; usage error; not applied, so a retry is safe;
outcome unknown; corruption or divergence found.
"""


def exit_code(failure: BaseException) -> int:
    """Return the exit code for a failed server. A service manager does not restart it after ``CORRUPT``."""
    cause: BaseException | None = failure
    while isinstance(cause, StorageError) and not isinstance(cause, CorruptStoreError):
        cause = cause.__cause__
    return CORRUPT if isinstance(cause, CorruptStoreError) else NEGATIVE


def startup_exit_code(error: BaseException) -> int:
    """Return the exit code for a server that has failed to start, possibly because of its settings."""
    return USAGE if isinstance(error, ConfigError) else exit_code(error)
