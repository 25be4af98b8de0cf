"""The sink of ``FileSnapshotStore``. A snapshot either appears complete under its final name or is removed."""

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from ..._util.checksums import crc64
from ..._util.fs import DISK_FULL, sync_directory, sync_file
from ...errors import RaftError, StorageError, StoreFullError
from ...runtime.process import ForkGuard
from ..base import SnapshotMeta, SnapshotSink
from .meta import META, REMEDY, STATE, drop, encode_meta, open_file, temporary_path
from .reader import PIECE_BYTES, ExpectedFile, open_checked

_UNBUFFERED_BYTES = 64 * 1024
"""The size from which a write bypasses the buffer, which would copy it twice."""
_WRITEBACK_BYTES = 2 * 1024 * 1024


class FileSink(SnapshotSink):
    """A snapshot that is being written to disk. Use it from one thread at a time."""

    def __init__(
        self, folder: Path, meta: SnapshotMeta, fork_guard: ForkGuard, reap: Callable[[], None]
    ) -> None:
        """Create the state file. ``reap`` deletes the snapshots that this one supersedes once it is complete."""
        self._fork_guard = fork_guard
        self._reap = reap
        self._folder = folder
        self._unfinished = temporary_path(folder)
        self._meta = meta
        self._buffer = bytearray()
        self._size = 0
        self._written_back = 0
        self._crc = 0
        self._renamed = False
        self._closed = False
        self._error: RaftError | None = None  # The reason why the sink no longer accepts writes.
        self._fd: int | None = None
        with self._abort_on_error("create"):
            self._fd = _create(self._unfinished / STATE)

    @property
    def id(self) -> str:
        return self._meta.id

    def write(self, data: bytes) -> int:
        self._check_open()
        if type(data) is bytes and _UNBUFFERED_BYTES <= len(data) <= 2 * PIECE_BYTES:
            with self._abort_on_error("write"):
                self._write_buffer()
                self._write(data)
            return len(data)
        # A state machine may write millions of small records, and a view costs more than their copy.
        view = data if type(data) is bytes and len(data) < _UNBUFFERED_BYTES else memoryview(data).cast("B")
        if len(self._buffer) + len(view) < PIECE_BYTES:
            self._buffer += view
            return len(view)
        with self._abort_on_error("write"):
            for start in range(0, len(view), PIECE_BYTES):
                self._buffer += view[start : start + PIECE_BYTES]
                if len(self._buffer) >= PIECE_BYTES:
                    self._write_buffer()
        return len(view)

    def flush(self) -> None:
        self._check_open()
        with self._abort_on_error("write"):
            self._write_buffer()
            assert self._fd is not None
            sync_file(self._fd)

    def read_back(self) -> BinaryIO:
        self._check_open()
        with self._abort_on_error("write"):
            self._write_buffer()
        path = self._unfinished / STATE
        return open_checked(open_file(path), ExpectedFile(str(path), self._size, self._crc, REMEDY))

    def close(self) -> None:
        if self._closed:
            return
        self._check_open()
        with self._abort_on_error("complete"):
            self._write_buffer()
            assert self._fd is not None
            sync_file(self._fd)
            self._close_file()
            meta = replace(self._meta, size=self._size, lineage=self.lineage)
            _write_new(self._unfinished / META, encode_meta(meta, self._crc))
            sync_directory(self._unfinished)
            os.rename(self._unfinished, self._folder)
            self._renamed = True
            self._make_name_durable()
        self._closed = True
        self._reap()

    def _make_name_durable(self) -> None:
        try:
            sync_directory(self._folder.parent)
        except OSError as error:
            # Never raise StoreFullError here. That error guarantees that the snapshot was not stored, and
            # after the rename it may have been.
            raise StorageError(
                f"cannot complete the snapshot {self._folder}: {error}. It may or may not exist after a "
                "restart"
            ) from error

    def cancel(self) -> None:
        if self._closed or self._error is not None or self._fork_guard.is_child:
            return
        self._abort(RaftError(f"the snapshot {self.id} was canceled. Create a new one"))

    def __del__(self) -> None:
        with suppress(OSError, AttributeError):
            self._close_file()

    def _check_open(self) -> None:
        self._fork_guard.check("the snapshot store")
        if self._closed:
            raise RaftError(f"the snapshot {self.id} is closed and cannot be written to")
        if self._error is not None:
            raise type(self._error)(str(self._error)) from self._error

    def _write_buffer(self) -> None:
        data = bytes(self._buffer)
        self._buffer.clear()
        if data:
            self._write(data)

    def _write(self, data: bytes) -> None:
        assert self._fd is not None
        _write_all(self._fd, data)
        self._crc = crc64(data, self._crc)
        self._size += len(data)
        if sys.platform == "linux" and self._size - self._written_back >= _WRITEBACK_BYTES:
            # On dirty pages, this starts the writeback and evicts nothing. Without it, the final fsync would
            # write gigabytes at once, and the log's fsyncs would wait behind it.
            with suppress(OSError):
                os.posix_fadvise(self._fd, self._written_back, 0, os.POSIX_FADV_DONTNEED)
            self._written_back = self._size

    @contextmanager
    def _abort_on_error(self, action: str) -> Iterator[None]:
        try:
            try:
                yield
            except OSError as error:
                raise _disk_error(f"cannot {action} the snapshot {self._folder}", error) from error
        except BaseException as error:  # Even an interrupt may leave a partial chunk in the file.
            if not isinstance(error, RaftError):
                self._abort(StorageError(f"the snapshot {self.id} was not completed: {error!r}"))
            else:
                self._abort(error)
            raise

    def _abort(self, error: RaftError) -> None:
        """Abort the snapshot and delete its files, so that they do not take up space on a full disk."""
        self._error = error
        self._buffer.clear()
        with suppress(OSError):
            self._close_file()
        if self._renamed:  # The rename may not be durable.
            with suppress(OSError):
                drop(self._folder)
        else:
            shutil.rmtree(self._unfinished, ignore_errors=True)

    def _close_file(self) -> None:
        fd, self._fd = self._fd, None
        if fd is not None:
            os.close(fd)


def _create(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)


def _write_all(fd: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]


def _write_new(path: Path, content: bytes) -> None:
    fd = _create(path)
    try:
        _write_all(fd, content)
        sync_file(fd)
    finally:
        os.close(fd)


def _disk_error(message: str, error: OSError) -> StorageError:
    if error.errno in DISK_FULL:
        return StoreFullError(f"{message}: {error}. The partial snapshot was discarded. Free up disk space")
    return StorageError(
        f"{message}: {error}. The partial snapshot was discarded. Check the kernel log, and if the disk is "
        "failing, move this server to another disk"
    )
