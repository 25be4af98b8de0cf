"""What LMDB's errors mean to who runs the server: damage, a full disk, too little address space, or anything else."""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import lmdb

from ...errors import REJOIN, CorruptStoreError, StorageError, StoreFullError
from ...runtime.fs import DISK_FULL, disk_errors, what_now
from .directory import StoreDirectory
from .journal import JournalDamage
from .verify import CORRUPT

_LITTLE_ROOM = 16 * mmap.PAGESIZE
"""Bytes on the disk below which a write that failed is taken to have lacked room."""


def corrupt(file: Path, finding: object) -> CorruptStoreError:
    """``file`` cannot be believed."""
    return CorruptStoreError(f"{file} is damaged: {finding}. {REJOIN}.")


def read_error(file: Path, error: lmdb.Error) -> StorageError:
    """A transaction that reads failed."""
    return StorageError(f"cannot read {file}: {error}{what_now(_code(error))}")


def write_error(file: Path, error: lmdb.Error | OSError, data_file: Path) -> StorageError:
    """A write to ``file`` failed."""
    if isinstance(error, CORRUPT):
        return corrupt(data_file, error)
    if _is_disk_full(error, file.parent):
        return StoreFullError(f"no room on the disk for {file}: {error}{what_now(errno.ENOSPC)}")
    return StorageError(f"cannot write to {file}: {error}{what_now(_code(error))}")


@contextmanager
def open_errors(directory: StoreDirectory, map_size: int) -> Iterator[None]:
    """Say what kept a store from being opened.

    Raises:
        StorageError, CorruptStoreError: something did.
    """
    file = directory.data_file
    try:
        with disk_errors(f"cannot open {file}"):
            yield
    except JournalDamage as error:
        raise corrupt(directory.journal_file, error) from error
    except (*CORRUPT, lmdb.NotFoundError, CorruptStoreError, SystemError) as error:
        raise corrupt(file, error) from error
    except (lmdb.MemoryError, MemoryError) as error:
        raise StorageError(
            f"cannot map {map_size} bytes for {file}: {error}. Give a smaller map_size, or lift "
            f"the limit of this process's address space (ulimit -v)."
        ) from error
    except lmdb.Error as error:
        full = isinstance(error, lmdb.MapFullError) or _is_disk_full(error, directory.path)
        kind = StoreFullError if full else StorageError
        raise kind(f"cannot open {file}, or lock.mdb beside it: {error}{what_now(_code(error))}") from error


def _code(error: lmdb.Error | OSError) -> int | None:
    """The system's number of what went wrong; LMDB's own ones are negative."""
    code: int | None = error.errno if isinstance(error, OSError) else getattr(error, "code", None)
    return code


def _is_disk_full(error: lmdb.Error | OSError, path: Path) -> bool:
    code = _code(error)
    if code == errno.EIO:  # LMDB's name for a write of which only the first part found room, too
        with suppress(OSError):
            disk = os.statvfs(path)
            return disk.f_bavail * disk.f_frsize < _LITTLE_ROOM
    return code in DISK_FULL or isinstance(error, lmdb.DiskError)
