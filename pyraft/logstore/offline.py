"""Read-only access to the log and hard state of a stopped server.

Opening an ``LMDBStore`` writes to the lock file, repairs files and removes leftovers. A tool that
investigates a failure must leave the directory exactly as it is. This module therefore reads the formats of
``_lmdb/records.py`` itself, in which the store's own keys start with "p", and those of ``StableStore`` with "u".
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import NoReturn

import lmdb

from .._util.fs import check_directory_path, disk_errors
from ..errors import REJOIN, CorruptStoreError, LogNotFoundError, StorageError
from ..log import Log
from ._lmdb.database import LogContent, read_entries, tail_blocks, with_tail
from ._lmdb.directory import CREATING, IDENTITY, JOURNAL, LOCK, StoppedDirectory
from ._lmdb.journal import JournalCorruptError, read_records
from ._lmdb.records import Block, log_key, read_block, read_stable, unpack_indexes
from ._lmdb.verify import CORRUPT
from .base import LogStore, StableStore


class _Directory(StoppedDirectory):
    """A stopped server's directory, in which a crash may have interrupted the creation of the store."""

    def _inspect(self) -> None:
        names = set(os.listdir(self.path)) if self.path.is_dir() else set()
        is_only_locked = LOCK in names and names.isdisjoint((self.data_file.name, JOURNAL))
        self.is_new = IDENTITY not in names and (CREATING in names or is_only_locked)
        self.server_id = None
        if not self.is_new:
            super()._inspect()


class StoppedStore(LogStore, StableStore):
    """A read-only view of a stopped server's store.

    The server cannot start until the view is closed. The view is not thread-safe. A store whose creation was
    interrupted is empty, as it is for the server.

    Attributes:
        server_id: The ID of the server that owns the store, or None if none was recorded.
        configurations: The indexes of the configuration entries.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Open the store in the directory ``path``.

        Raises:
            ConfigError: The directory does not contain a store.
            StorageError: A server is using the directory, or it cannot be read.
            CorruptStoreError: Files are missing, truncated or corrupt.
        """
        check_directory_path(path)
        self._directory = _Directory(Path(path).absolute())
        self.directory = str(self._directory.path)
        self.server_id = self._directory.server_id
        self._env: lmdb.Environment | None = None
        self._content = LogContent(0, 0, (), 0, (), 1, 0)  # An empty log.
        self.configurations = self._content.configurations
        if self._directory.is_new:
            return
        try:
            with self._errors(), disk_errors(f"cannot read {self._directory.data_file}"):
                self._open()
        except BaseException:
            self.close()
            raise

    def _open(self) -> None:
        self._env = lmdb.open(str(self._directory.path), readonly=True, lock=False, create=False, max_dbs=2)
        self._logs = self._env.open_db(b"logs", create=False)
        self._stable = self._env.open_db(b"stable", create=False)
        self._txn = self._env.begin()
        configurations = unpack_indexes(self._read_internal(b"configurations"))
        first, last = self._read_bounds()
        committed = int.from_bytes(self._read_internal(b"committed"), "big")
        stored = LogContent(first, last, configurations, committed, (), last + 1, 0)
        journal = unpack_indexes(self._read_internal(b"journal"))  # Empty if the store predates the journal.
        self._content = with_tail(stored, self._read_journal(*journal) if journal else [])
        self.configurations = self._content.configurations

    def _read_journal(self, identity: int, epoch: int) -> list[bytes]:
        try:
            return read_records(self._directory.journal_file, identity, epoch)
        except FileNotFoundError as error:
            raise JournalCorruptError("the file is missing, so acknowledged entries may be lost") from error

    def _read_internal(self, name: bytes) -> bytes:
        """Return one of the store's internal values, or empty bytes if it is not set."""
        record = self._txn.get(b"p" + name, db=self._stable)
        return b"" if record is None else read_stable(b"p" + name, record)

    def _read_bounds(self) -> tuple[int, int]:
        with self._txn.cursor(self._logs) as cursor:
            if not cursor.first():
                return 0, 0
            oldest = read_block(cursor.key(), cursor.value())
            cursor.last()
            return oldest.first, int.from_bytes(cursor.key(), "big")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        file = self._directory.data_file
        try:
            yield
        except JournalCorruptError as error:
            raise CorruptStoreError(
                f"{self._directory.journal_file} is corrupt: {error}. {REJOIN}."
            ) from error
        except (*CORRUPT, lmdb.NotFoundError, CorruptStoreError, SystemError) as error:
            raise CorruptStoreError(f"{file} is corrupt: {error}. {REJOIN}.") from error
        except lmdb.Error as error:
            raise StorageError(f"cannot read {file}: {error}") from error

    # Reads

    def first_index(self) -> int:
        return self._content.first

    def last_index(self) -> int:
        return self._content.last

    def get_commit_index(self) -> int:
        return self._content.committed

    def get_log(self, index: int) -> Log:
        return self.get_logs(index, index, 0)[0]

    def get_logs(self, first: int, last: int, max_bytes: int) -> list[Log]:
        if not 0 < self._content.first <= first <= min(last, self._content.last):
            raise LogNotFoundError(first)
        with self._errors():
            return read_entries(self._blocks(first), first, last, max_bytes)

    def _blocks(self, first: int) -> Iterator[Block]:
        """Iterate over the blocks that end at or after ``first``, in ascending order."""
        stored = (read_block(key, value) for key, value in self._records(first))
        return chain(stored, tail_blocks(self._content, first))

    def _records(self, first: int) -> Iterator[tuple[bytes, bytes]]:
        with self._txn.cursor(self._logs) as cursor:
            has_record = cursor.set_range(log_key(first))
            while has_record:
                yield cursor.key(), cursor.value()
                has_record = cursor.next()

    def get(self, key: bytes) -> bytes | None:
        if self._directory.is_new:
            return None
        with self._errors():
            record = self._txn.get(b"u" + key, db=self._stable)
            return None if record is None else read_stable(b"u" + key, record)

    def findings(self) -> Iterator[str]:
        """Read the entire store, and yield a description of each corrupt or missing part."""
        if self._directory.is_new:
            return
        expected, term = self._content.first, 0
        with self._errors():
            with self._txn.cursor(self._stable) as cursor:
                for key, record in cursor:
                    try:
                        read_stable(key, record)
                    except CorruptStoreError as error:
                        yield str(error)
            for key, value in chain(self._records(0), self._content.tail):
                try:
                    block = read_block(key, value)
                    logs = list(block.logs(block.first, block.last))
                except CorruptStoreError as error:
                    yield str(error)
                    expected = int.from_bytes(key, "big") + 1
                    continue
                if block.first != expected:
                    yield f"the log continues with entry {block.first}, but entry {expected} was expected"
                for log in logs:
                    if log.term < term:
                        yield (f"entry {log.index} has term {log.term}, but an earlier entry has term {term}")
                    term = log.term
                expected = block.last + 1

    # Writes, none of which reach the disk

    def store_logs(self, logs: Sequence[Log]) -> None:
        self._reject_write()

    def set(self, key: bytes, value: bytes) -> None:
        self._reject_write()

    def delete_range(self, first: int, last: int) -> None:
        """Treat the log as empty from now on, without changing the files.

        The startup code, which offline tools share with the server, may discard the entire log.

        Raises:
            StorageError: The range does not cover the entire log.
        """
        if first > self._content.first or last < self._content.last:
            self._reject_write()
        self._content = self._content._replace(first=0, last=0, tail=(), configurations=())

    def _reject_write(self) -> NoReturn:
        raise StorageError(f"{self.directory} was opened read-only")

    def close(self) -> None:
        """Close the store, which allows its server to start again. Idempotent."""
        env, self._env = self._env, None
        if env is not None:
            with suppress(lmdb.Error):
                env.close()
        self._directory.release()
