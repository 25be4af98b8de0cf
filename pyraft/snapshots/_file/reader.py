"""Read the data of a snapshot, raising an error before the last bytes of a corrupt file are returned.

A snapshot is verified in full before its first byte is returned, because a state machine cannot undo a
restore. It is verified again while it is read, because a failing disk may return different bytes the second
time.
"""

import io
import os
import sys
from collections.abc import Buffer, Callable
from contextlib import suppress
from typing import BinaryIO

from ..._util.checksums import crc64
from ..._util.fs import disk_errors
from ...errors import CorruptStoreError

PIECE_BYTES = 512 * 1024
"""The chunk size for reading, verifying and writing."""
_SMALL_BUFFER_BYTES = 64 * 1024
_EVICT_BYTES = 4 * 1024 * 1024


class ExpectedFile:
    def __init__(self, path: str, size: int, crc: int, remedy: str) -> None:
        self.path = path
        self._size = size
        self._crc = crc
        self._remedy = remedy

    def make_verifier(self) -> Callable[[bytes], None]:
        """Return a function that verifies the file chunk by chunk.

        Call the function with each chunk, and then with ``b""`` at the end of the file. It raises
        CorruptStoreError for the chunk that completes a corrupt file, so the caller never passes on that
        file's last bytes.
        """
        bytes_read = crc = 0

        def verify(chunk: bytes) -> None:
            nonlocal bytes_read, crc
            bytes_read += len(chunk)
            if bytes_read > self._size:
                raise self._corrupt(f"it is longer than the {self._size} bytes that were written")
            if not chunk and bytes_read < self._size:
                raise self._corrupt(f"it ends after {bytes_read} of {self._size} bytes")
            crc = crc64(chunk, crc)
            if bytes_read == self._size and crc != self._crc:
                raise self._corrupt(f"its checksum is {crc:016x} instead of {self._crc:016x}")

        return verify

    def crc_for(self, size: int) -> int | None:
        return self._crc if size == self._size else None

    def _corrupt(self, finding: str) -> CorruptStoreError:
        return CorruptStoreError(f"{self.path} is corrupt: {finding}. {self._remedy}.")


def check(file: io.FileIO, expected: ExpectedFile) -> None:
    """Verify all of ``file``, and rewind it.

    From the page cache, this verifies 3 GB per second, or 200 MB per second without liblzma.

    Raises:
        CorruptStoreError: The size or the checksum is wrong.
    """
    verify = expected.make_verifier()
    while chunk := file.read(PIECE_BYTES):
        verify(chunk)
    verify(b"")
    file.seek(0)


def open_checked(file: io.FileIO, expected: ExpectedFile, *, evict: bool = False) -> BinaryIO:
    """Return a sequential stream that verifies ``file`` as it is read. Closing the stream closes ``file``.

    Args:
        evict: Whether to drop the data from the page cache once it is read. The copy that the caller makes
            then reuses those pages, instead of displacing those of an ``OnDiskFSM``.
    """
    # With ``evict``, the caller is copying the file in large chunks, which bypass a small buffer.
    return io.BufferedReader(
        _CheckedFile(file, expected, evict), _SMALL_BUFFER_BYTES if evict else PIECE_BYTES
    )


class _CheckedFile(io.RawIOBase):
    def __init__(self, file: io.FileIO, expected: ExpectedFile, evict: bool) -> None:
        self._file = file
        self._evict = evict
        self._evicted = 0
        self._verify = expected.make_verifier()
        self._expected = expected

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        view = memoryview(buffer).cast("B")
        chunk = self._next(len(view))
        view[: len(chunk)] = chunk
        return len(chunk)

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self._next(PIECE_BYTES), b""))

    def close(self) -> None:
        self._file.close()
        super().close()

    def _pyraft_look_ahead(self, size: int) -> bytes:
        """Return the next bytes, unverified, without consuming them. See core/apply/errors.py."""
        return os.pread(self._file.fileno(), size, self._file.tell())

    def _pyraft_crc64(self, size: int) -> int | None:
        """Return the CRC-64 of the data, if it has ``size`` bytes. See core/snapshot/data_crc.py."""
        return self._expected.crc_for(size)

    def _next(self, size: int) -> bytes:
        with disk_errors(f"cannot read {self._expected.path}"):
            chunk = self._file.read(size) or b""
        if size:  # An empty read of size 0 does not mean the end of the file.
            self._verify(chunk)
        if self._evict:
            with suppress(OSError):
                self._evict_behind()
        return chunk

    def _evict_behind(self) -> None:
        # The range is aligned, because the kernel keeps a large page that it covers only in part.
        end = self._file.tell() // _EVICT_BYTES * _EVICT_BYTES
        if sys.platform == "linux" and end > self._evicted:
            os.posix_fadvise(self._file.fileno(), self._evicted, end - self._evicted, os.POSIX_FADV_DONTNEED)
            self._evicted = end
