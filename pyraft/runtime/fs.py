"""Files and directories that are still there after a power cut, and errors that say what failed.

Is a directory on the disk of another machine?  Asked on Linux, whose mount table says so.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ..errors import StorageError, StoreFullError

DISK_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})

_ROOM = "Make room on that disk, and start the server again"
_RIGHTS = "The user of this process must be able to read and write there"
_FILES = "Too many files are open: raise the limit (ulimit -n), or look what does not close them"
_FAILING = "The kernel's log says whether the disk is failing; then move this server to another one"
_REMEDIES = {
    errno.ENOSPC: _ROOM,
    errno.EDQUOT: _ROOM,
    errno.EACCES: _RIGHTS,
    errno.EPERM: _RIGHTS,
    errno.EMFILE: _FILES,
    errno.ENFILE: _FILES,
    errno.EIO: _FAILING,
    errno.EROFS: _FAILING,
}

_HAS_NO_FULL_FLUSH = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL})
"""What some file systems answer to F_FULLFSYNC: those of other machines and of other systems."""

_NETWORK = frozenset(
    (
        *(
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
        ),
        *(
            "ocfs2",
            "orangefs",
            "pvfs2",
            "smb3",
            "smbfs",
            "vboxsf",
            "virtiofs",
            "fuse.ceph-fuse",
            "fuse.gcsfuse",
        ),
        *(
            "fuse.glusterfs",
            "fuse.goofys",
            "fuse.juicefs",
            "fuse.mount-s3",
            "fuse.rclone",
            "fuse.s3fs",
            "fuse.sshfs",
        ),
        "fuse.vmhgfs-fuse",
    )
)
"""Among them those of virtual machines, which are served by their host."""

_MOUNTS = Path("/proc/self/mountinfo")
_ESCAPED = re.compile(r"\\([0-7]{3})")


@contextmanager
def disk_errors(failed: str) -> Iterator[None]:
    """Turn OSError into StoreFullError or StorageError, beginning with ``failed``."""
    try:
        yield
    except OSError as error:
        kind = StoreFullError if error.errno in DISK_FULL else StorageError
        raise kind(f"{failed}: {error}{what_now(error.errno)}") from error


def what_now(code: int | None) -> str:
    """What somebody can do about an error of the disk, as the end of its text; empty if nobody knows."""
    remedy = _REMEDIES.get(code or 0)
    return "" if remedy is None else f". {remedy}"


def occupy_standard_streams() -> None:
    """Open what is closed of the first three descriptors, as some daemons leave them, on nothing.

    The next file would get the number, and with it what the system or a library writes there as an error: in the
    middle of the data of a server.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            # The lowest number is the free one.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)


def make_directory(path: Path) -> None:
    """Make ``path`` and its parents where they are missing, durably.

    Raises:
        OSError: it cannot be made, or something else has the name.
    """
    if path.is_dir():
        return
    if path.parent != path:
        make_directory(path.parent)
    with suppress(FileExistsError):
        path.mkdir(mode=0o700)
        sync_directory(path.parent)
    if not path.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))


def write_durably(path: Path, content: bytes) -> None:
    """Make ``path`` hold ``content`` or stay as it was, whatever happens meanwhile."""
    temporary = path.with_name(path.name + ".tmp")
    with temporary.open("wb") as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    temporary.replace(path)
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Make the names in ``path`` durable: syncing a file does not do that."""
    try:
        fd = os.open(path, os.O_RDONLY)
    except PermissionError:  # one may use what is in it, and not look at it, as in many shared folders
        if sys.platform != "linux":  # elsewhere this may return before all is on the disk
            raise
        os.sync()
        return
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def sync_file(fd: int) -> None:
    """Make what was written to ``fd`` survive a power cut."""
    full = getattr(fcntl, "F_FULLFSYNC", None)
    if full is not None:  # a Mac, where fsync leaves it to the disk when to write
        try:
            fcntl.fcntl(fd, full)
            return
        except OSError as error:
            if error.errno not in _HAS_NO_FULL_FLUSH:
                raise
    os.fsync(fd)


def network_file_system(path: str | os.PathLike[str]) -> str | None:
    """The kind of network file system that ``path`` is on, as "nfs4"; None for a disk of this machine, or unknown."""
    try:
        table = _MOUNTS.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return None
    kind = file_system_of(os.path.realpath(path), table)
    return kind if kind in _NETWORK else None


def file_system_of(path: str, table: str) -> str | None:
    """The kind of the file system that the absolute ``path`` is on.

    Args:
        table: as in /proc/self/mountinfo, where a later mount hides an earlier one of the same place.

    Source: proc_pid_mountinfo(5).
    """
    found, longest = None, -1
    for line in table.splitlines():
        before, _, behind = line.partition(" - ")
        fields, kind = before.split(" "), behind.partition(" ")[0]
        if len(fields) < 5 or not kind:
            continue
        place = _ESCAPED.sub(lambda match: chr(int(match[1], 8)), fields[4]).rstrip("/")
        if len(place) >= longest and (path == place or path.startswith(place + "/")):
            found, longest = kind, len(place)
    return found
