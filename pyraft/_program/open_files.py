"""The process's limit on open files."""

from contextlib import suppress
lazy import resource

_MAX_OPEN_FILES = 8192


def raise_file_limit() -> None:
    """Raise the limit on open files, which is often 1,024, because each client connection needs one."""
    # The module exists only on Unix, and a sandbox may forbid the call. The old limit then remains.
    with suppress(ImportError, OSError, ValueError):
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(_MAX_OPEN_FILES, hard)
        if soft != resource.RLIM_INFINITY and soft < wanted:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
