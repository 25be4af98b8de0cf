"""Tell why a command cannot reach the member of a data directory, and what to do about it."""

import os
import time
from contextlib import suppress
from pathlib import Path
lazy import pwd

from .._util.addresses import MEMBER_SOCKET
from .._util.advice import shell_word
from .._util.unix_sockets import connect_unix
from ..errors import ConfigError
from .exit_codes import NOT_APPLIED, USAGE, ExitError
lazy from ..logstore._lmdb.directory import LOCK, is_in_use, store_exists
lazy from ..server.http.serving import check_extra

START_SECONDS = 10.0
"""How long a member may take to open its directory, and then to announce itself there."""
_POLL_SECONDS = 0.05
_FULL_BYTES = 1024 * 1024
"""The free space below which a disk counts as full. File systems refuse writes before the last block is used."""


def require_socket(directory: str, patience: float = 0.0) -> None:
    """Return once the member's socket accepts a connection, or raise ``ExitError``.

    Wait up to ``patience`` seconds for that, and also for as long as a member has only just opened the directory.
    """
    deadline = time.monotonic() + patience
    while (error := _try_to_connect(directory)) is not None:
        is_absent = isinstance(error, FileNotFoundError | ConnectionRefusedError)
        if not is_absent or not (time.monotonic() < deadline or _is_starting(directory)):
            code, reason = _explain(directory, error)
            raise ExitError(code, f"cannot reach a member in {directory}: {reason}")
        time.sleep(_POLL_SECONDS)


def is_listening(directory: str) -> bool:
    return _try_to_connect(directory) is None


def is_disk_full(directory: str) -> bool:
    """Return whether the directory's file system has run out of space or of inodes."""
    with suppress(OSError):
        disk = os.statvfs(directory)
        return disk.f_bavail * disk.f_frsize < _FULL_BYTES or (disk.f_files > 0 and not disk.f_favail)
    return False


def _try_to_connect(directory: str) -> OSError | None:
    try:
        connect_unix(os.path.join(directory, MEMBER_SOCKET), START_SECONDS).close()
    except OSError as error:
        return error
    return None


def _is_starting(directory: str) -> bool:
    with suppress(OSError):
        age = time.time() - os.path.getmtime(os.path.join(directory, LOCK))
        return abs(age) < START_SECONDS and is_in_use(Path(directory))
    return False


def _explain(directory: str, error: OSError) -> tuple[int, str]:
    """Return the exit code and the reason."""
    try:
        if not isinstance(error, FileNotFoundError | ConnectionRefusedError):
            raise error
        if not os.path.isdir(directory):
            return NOT_APPLIED, (
                "there is no such directory. Give the data directory of a member on this machine, or give client "
                "addresses with --servers"
            )
        if is_in_use(Path(directory)):
            return NOT_APPLIED, f"it is running, but has no {MEMBER_SOCKET}. {_socket_advice(directory)}"
    except PermissionError:
        return (
            USAGE,
            f"permission denied. Run the command as the member's user: sudo -u {_owner(directory)} pyraft ...",
        )
    except NotADirectoryError:
        return USAGE, "this is not a directory. The member's data directory directly follows the command"
    except OSError as other:
        return NOT_APPLIED, str(other)
    if not store_exists(directory):
        return NOT_APPLIED, "no member has opened this directory. Check the path, or start the member"
    return NOT_APPLIED, (
        "it is not running. Start it, or run the command on another member's machine. To inspect the stopped "
        f"member, run `pyraft check {shell_word(directory)}`"
    )


def _socket_advice(directory: str) -> str:
    path = Path(directory, MEMBER_SOCKET)
    if path.exists() and not path.is_socket():
        return "Another file has that name. Remove the file, and restart the member"
    if is_disk_full(directory):
        return "Its disk is full. Free some space, and restart the member"
    advice = (
        "Unless it is still starting, start it with pyraft.run, or add `with pyraft.server.serve_operators(raft):` "
        "to its program. If the program does so already, see its log, and restart it"
    )
    try:
        check_extra()  # The member usually runs in the same environment as this command.
    except ConfigError as error:
        return f"{advice}. Also, {error}"
    return advice


def _owner(directory: str) -> str:
    with suppress(OSError, KeyError):
        return shell_word(pwd.getpwuid(os.stat(directory).st_uid).pw_name)
    return "USER"
