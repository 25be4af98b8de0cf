"""File system helpers: durable writes, disk error messages and the detection of network file systems."""

import errno
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ..errors import ConfigError, StorageError, StoreFullError
from ..runtime.process import IS_UNIX

if IS_UNIX:
    import fcntl

DISK_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})

_DISK_FULL_ADVICE = "Free up space on that disk and restart the server"
_PERMISSION_ADVICE = "Give the user that runs this process read and write access to that path"
_OPEN_FILES_ADVICE = "Raise the limit on open files (ulimit -n), or check for a file descriptor leak"
_IO_ERROR_ADVICE = (
    "Check the kernel log for disk errors; if the disk is failing, move this server to another disk"
)
_ADVICE_BY_ERRNO = {
    errno.ENOSPC: _DISK_FULL_ADVICE,
    errno.EDQUOT: _DISK_FULL_ADVICE,
    errno.EACCES: _PERMISSION_ADVICE,
    errno.EPERM: _PERMISSION_ADVICE,
    errno.EMFILE: _OPEN_FILES_ADVICE,
    errno.ENFILE: _OPEN_FILES_ADVICE,
    errno.EIO: _IO_ERROR_ADVICE,
    errno.EROFS: _IO_ERROR_ADVICE,
}

_FULLFSYNC_UNSUPPORTED = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL})
"""The errors with which network and non-native file systems on macOS reject F_FULLFSYNC."""

_NETWORK_FILE_SYSTEMS = frozenset(
    {
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "coda",
        "gfs2",
        "glusterfs",
        "gpfs",
        "lustre",
        "ncpfs",
        "nfs",
        "nfs4",
        "ocfs2",
        "orangefs",
        "pvfs2",
        "smb3",
        "smbfs",
        "vboxsf",
        "virtiofs",
        "fuse.ceph-fuse",
        "fuse.gcsfuse",
        "fuse.glusterfs",
        "fuse.goofys",
        "fuse.juicefs",
        "fuse.mount-s3",
        "fuse.rclone",
        "fuse.s3fs",
        "fuse.sshfs",
        "fuse.vmhgfs-fuse",
    }
)
"""The network file system types, including folders that a host shares with a virtual machine."""

_REWRITE_BYTES = 1024 * 1024

_MOUNTS = Path("/proc/self/mountinfo")
_ESCAPED = re.compile(r"\\([0-7]{3})")


@contextmanager
def disk_errors(failed: str) -> Iterator[None]:
    """Convert an OSError into a StoreFullError or StorageError whose message starts with ``failed``."""
    try:
        yield
    except OSError as error:
        kind = StoreFullError if error.errno in DISK_FULL else StorageError
        raise kind(f"{failed}: {error}{errno_advice(error.errno)}") from error


def is_io_error(error: BaseException | None) -> bool:
    """Return whether a failed system call caused ``error``, so that the data itself may be intact."""
    while error is not None and not isinstance(error, OSError):
        error = error.__cause__
    return error is not None and error.errno not in (None, errno.ENOENT, errno.ENOTDIR, errno.EISDIR)


def errno_advice(code: int | None) -> str:
    """Return advice for the errno ``code`` as a sentence to append to a message, or "" if there is none."""
    advice = _ADVICE_BY_ERRNO.get(code or 0)
    return "" if advice is None else f". {advice}"


def occupy_standard_streams() -> None:
    """Open /dev/null on any of the file descriptors 0, 1 and 2 that are closed, as some daemons leave them.

    Otherwise, the next file to be opened would get that descriptor, and error output from the system or a
    library would be written into the server's data.
    """
    for fd in range(3):
        try:
            os.fstat(fd)
        except OSError:
            # open() returns the lowest free descriptor, which is this one.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)


def check_directory_path(path: str | os.PathLike[str]) -> None:
    """Raise ConfigError if ``path`` would silently start an empty server in an unintended directory."""
    if not os.fspath(path).strip():
        raise ConfigError(
            f"the path of the data directory is empty or blank, got {os.fspath(path)!r}. Check for an unset "
            "variable, or pass '.' to use the working directory"
        )
    if os.fsdecode(path).startswith("~") and not os.path.isdir(path):
        raise ConfigError(
            f"cannot create the data directory {os.fspath(path)!r}, because only a shell expands ~. Give an "
            "absolute path, for example with os.path.expanduser()"
        )
    if os.fsdecode(path).rstrip("/").endswith(("\r", "\n")) and not os.path.isdir(path):
        raise ConfigError(
            f"cannot create the data directory {os.fspath(path)!r}, because its name ends with a line ending. "
            "If a file sets this path, save that file with Unix line endings"
        )


def check_no_foreign_files(directory: str | os.PathLike[str], names: Iterable[str]) -> None:
    """Raise ConfigError if ``directory``, which no server has used yet, has data under one of ``names``."""
    for name in names:
        path = os.path.join(os.fsdecode(directory), name)
        with suppress(OSError):  # The start reports a directory that it cannot use.
            if os.path.isfile(path) and os.path.getsize(path):
                raise ConfigError(
                    f"{path} exists, but the directory has no server's data, and a new server would overwrite "
                    "that file. Give the server a directory of its own, or move the file away"
                )


def check_utf8_path(path: str) -> None:
    """Raise ConfigError if LMDB cannot open ``path`` because of its encoding."""
    try:
        path.encode()
    except UnicodeEncodeError:
        raise ConfigError(
            f"the path of the data directory, {path!r}, is not valid UTF-8. Rename it, or choose another one"
        ) from None


def make_directory(path: Path) -> None:
    """Durably create the directory ``path`` and any missing parents, or raise OSError."""
    if path.is_dir():
        return
    if path.parent != path:
        make_directory(path.parent)
    with suppress(FileExistsError):
        path.mkdir(mode=0o700)
        _sync_new_name(path, path.rmdir)
    if not path.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))


def write_durably(path: Path, content: bytes) -> None:
    """Atomically and durably replace ``path`` with a private file. A crash leaves the old or the new contents."""
    temporary = _create_temporary(path)
    with temporary.open("wb") as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    is_new = not path.exists()
    temporary.replace(path)
    if is_new:
        _sync_new_name(path, path.unlink)
    else:
        sync_directory(path.parent)


def write_atomically(path: Path, content: bytes) -> None:
    """Replace ``path`` with a private file, without a sync. A power loss may leave the file empty."""
    temporary = _create_temporary(path)
    temporary.write_bytes(content)
    temporary.replace(path)


def _create_temporary(path: Path) -> Path:
    temporary = path.with_name(path.name + ".tmp")
    temporary.unlink(missing_ok=True)  # One that a crash has left behind would keep its mode.
    temporary.touch(0o600)
    return temporary


def _sync_new_name(path: Path, remove: Callable[[], None]) -> None:
    """Make the name ``path`` durable, or else remove it, so that the next attempt does not take it for durable."""
    try:
        sync_directory(path.parent)
    except OSError:
        with suppress(OSError):
            remove()
        raise


def sync_copied(path: Path) -> None:
    """Sync a file or a directory tree, which a copy by ``cp`` or ``rsync`` may have left only in the page cache.

    Closing a file drops the process's POSIX locks on it, so call this before any of the files are opened.
    """
    with suppress(FileNotFoundError, PermissionError):  # The code that needs such a file reports it.
        if path.is_file():
            with path.open("rb") as file:
                sync_file(file.fileno())
        elif path.is_dir():
            for entry in path.iterdir():
                if entry.is_file() or not entry.is_symlink():  # A link to a directory could form a cycle.
                    sync_copied(entry)
            sync_directory(path)


def adopt_file(fd: int, rewrite_bytes: int) -> None:
    """Prepare a file for use although its previous writer may have been killed, or may have failed to sync it.

    After a failed sync, Linux keeps the pages in its cache and counts them as clean, so another sync succeeds
    without writing them. Read the file only after this call, which may discard such pages.

    Args:
        rewrite_bytes: The length of the part at the start of the file that must be durable as it is then read.
    """
    sync_file(fd)
    if sys.platform != "darwin" and hasattr(os, "posix_fadvise"):
        # A cached page also remembers its place on the disk, whose allocation may be what has failed.
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    # The kernel is free to ignore that advice.
    offset = 0
    while chunk := os.pread(fd, min(_REWRITE_BYTES, rewrite_bytes - offset), offset):
        offset += os.pwrite(fd, chunk, offset)
    if offset:
        sync_file(fd)


def sync_directory(path: Path) -> None:
    """Make the entries of the directory ``path`` durable, which syncing the files themselves does not do."""
    try:
        fd = os.open(path, os.O_RDONLY)
    except PermissionError:  # the directory is searchable but not readable, as many shared directories are
        if sys.platform != "linux":  # elsewhere, sync() may return before the data is on disk
            raise
        os.sync()
        return
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def sync_file(fd: int) -> None:
    """Flush the data written to ``fd`` to stable storage, so that it survives a power failure."""
    full_fsync = getattr(fcntl, "F_FULLFSYNC", None) if IS_UNIX else None
    if full_fsync is not None:  # on macOS, fsync does not flush the drive's write cache
        try:
            fcntl.fcntl(fd, full_fsync)
            return
        except OSError as error:
            if error.errno not in _FULLFSYNC_UNSUPPORTED:
                raise
    os.fsync(fd)


def network_file_system(path: str | os.PathLike[str]) -> str | None:
    """Return the type of the network file system that holds ``path``, such as "nfs4".

    Return None if the file system is local or unknown. Detection works only on Linux.
    """
    try:
        table = _MOUNTS.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return None
    kind = file_system_type(os.path.realpath(path), table)
    return kind if kind in _NETWORK_FILE_SYSTEMS else None


def file_system_type(path: str, table: str) -> str | None:
    """Return the type of the file system that holds ``path``, or None if no mount matches.

    Args:
        path: An absolute path.
        table: The contents of /proc/self/mountinfo; see proc_pid_mountinfo(5). A later mount hides an earlier
            one at the same mount point.
    """
    best_type, longest = None, -1
    for line in table.splitlines():
        before, _, after = line.partition(" - ")
        fields, kind = before.split(" "), after.partition(" ")[0]
        if len(fields) < 5 or not kind:
            continue
        mount_point = _ESCAPED.sub(lambda match: chr(int(match[1], 8)), fields[4]).rstrip("/")
        if len(mount_point) >= longest and (path == mount_point or path.startswith(mount_point + "/")):
            best_type, longest = kind, len(mount_point)
    return best_type
