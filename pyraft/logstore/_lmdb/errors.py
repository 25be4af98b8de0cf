"""Translate LMDB's exceptions into pyraft errors that include advice for the operator.

The errors distinguish corruption, a full disk, insufficient address space and other failures.
"""

import errno
import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import lmdb

from ..._util.fs import DISK_FULL, disk_errors, errno_advice
from ...errors import REJOIN, CorruptStoreError, StorageError, StoreFullError
from .directory import StoreDirectory
from .journal import JournalCorruptError
from .verify import CORRUPT

_DISK_FULL_THRESHOLD = 16 * mmap.PAGESIZE
"""If a write fails with EIO and the disk has fewer free bytes than this, the disk is considered full."""


def corrupt(file: Path, finding: object) -> CorruptStoreError:
    return CorruptStoreError(f"{file} is corrupt: {finding}. {REJOIN}.")


def read_error(file: Path, error: lmdb.Error) -> StorageError:
    return StorageError(f"cannot read {file}: {error}{errno_advice(_code(error))}")


def write_error(file: Path, error: lmdb.Error | OSError, data_file: Path) -> StorageError:
    if isinstance(error, CORRUPT):
        return corrupt(data_file, error)
    if _is_disk_full(error, file.parent):
        return StoreFullError(f"not enough disk space for {file}: {error}{errno_advice(errno.ENOSPC)}")
    return StorageError(f"cannot write to {file}: {error}{errno_advice(_code(error))}")


@contextmanager
def open_errors(directory: StoreDirectory, map_size: int) -> Iterator[None]:
    """Translate the errors raised while a store is being opened."""
    file = directory.data_file
    try:
        with disk_errors(f"cannot open {file}"):
            yield
    except JournalCorruptError as error:
        raise corrupt(directory.journal_file, error) from error
    except (*CORRUPT, lmdb.NotFoundError, CorruptStoreError, SystemError) as error:
        raise corrupt(file, error) from error
    except (lmdb.MemoryError, MemoryError) as error:
        raise StorageError(
            f"cannot map {map_size} bytes for {file}: {error}. Raise the address space limit of this "
            "process (ulimit -v), or, if you create the LMDBStore yourself, pass a smaller map_size."
        ) from error
    except lmdb.Error as error:
        is_full = isinstance(error, lmdb.MapFullError) or _is_disk_full(error, directory.path)
        error_type = StoreFullError if is_full else StorageError
        raise error_type(
            f"cannot open {file} or its lock.mdb: {error}{errno_advice(_code(error))}"
        ) from error


def _code(error: lmdb.Error | OSError) -> int | None:
    """Return the errno of ``error``. LMDB's own error codes are negative."""
    code: int | None = error.errno if isinstance(error, OSError) else getattr(error, "code", None)
    return code


def _is_disk_full(error: lmdb.Error | OSError, path: Path) -> bool:
    code = _code(error)
    if code == errno.EIO:  # LMDB also reports a short write as EIO.
        with suppress(OSError):
            disk = os.statvfs(path)
            return disk.f_bavail * disk.f_frsize < _DISK_FULL_THRESHOLD
    return code in DISK_FULL or isinstance(error, lmdb.DiskError)
