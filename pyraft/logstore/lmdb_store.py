"""The log and the ballot in LMDB: what a server has promised, on its disk.

One transaction per call, durable when the call returns: two flushes, data and then meta page.
Every call of lmdb may cost 5 ms beside a thread that computes (records.py says why), so each method makes few.

A small batch at the log's end goes into the journal instead, with one flush, and stays in memory:
the *tail*.  The next transaction that has to do with it, or with more than the journal has room
for, takes the tail over into the database.  Readers see one log.

Writers are one at a time (the server's main thread), readers are many.

Below this file are, in ``_parts``: ``environment`` (the memory map, its growth, failures that end all writing),
``database`` (which entries and values are in it), ``journal``, ``directory`` (the files, and whose they are) and
``place`` (whether they are still there).
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeAlias

import lmdb

from ..errors import (
    ConfigError,
    CorruptStoreError,
    LogNotFoundError,
    StorageError,
)
from ..log import Log
from ..runtime.fs import network_file_system
from ._lmdb.database import Content, Database, with_tail
from ._lmdb.directory import IDENTITY, Place, StoreDirectory
from ._lmdb.environment import Environment, Transaction, checked_map_size
from ._lmdb.errors import corrupt, open_errors, write_error
from ._lmdb.journal import Journal, create
from ._lmdb.records import (
    LARGEST_INDEX,
    Append,
    Batch,
    encode_append,
    encode_batch,
    read_stable,
    stable_record,
)
from .base import LogStore, StableStore

_log = logging.getLogger(__name__)

GIB = 1 << 30

DEFAULT_MAP_SIZE = 64 * GIB if sys.maxsize > 2**32 else GIB
"""Address space in bytes, not disk: the file grows only as far as it is used."""

LARGEST_KEY_BYTES = 510

Change: TypeAlias = Callable[[Transaction], Content]


class LMDBStore(LogStore, StableStore):
    """LogStore and StableStore in one directory, for one process at a time.

    Any write that fails, unless for lack of map space, latches the store: what the disk holds
    is open then, so every later write raises StorageError until the store is opened again.

    A forked child cannot use it: every method raises StorageError there, and close() does nothing.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        map_size: int = DEFAULT_MAP_SIZE,
        sync: bool = True,
        *,
        server_id: str | None = None,
        max_map_size: int | None = None,
    ) -> None:
        """Open the store in the directory ``path``, making it if it is not there.

        Args:
            map_size: bytes of address space to begin with; doubled when the data needs it, so it is no limit.
            sync: False makes commits that a power cut undoes, votes and acknowledged entries
                included.  For tests only: a server that forgets those can break the cluster.
            server_id: whose store it is.  The first id given is recorded for good.
            max_map_size: the most bytes the data may take; beyond it StoreFullError.  None: no limit.

        Raises:
            ConfigError: a size is out of range, or the directory belongs to another server.
            StorageError: the directory is in use, or cannot be read or written.
            CorruptStoreError: files are missing, truncated or damaged.
        """
        map_size = checked_map_size(map_size, max_map_size)
        self._path = Path(path)
        self.directory = str(self._path.absolute())
        self._staged = 0  # commit index to store with the next entries; writer's thread only
        self._directory = StoreDirectory(self._path.absolute(), server_id)
        try:
            _warn_of_network(self._directory.path)
            with open_errors(self._directory, map_size):
                self._open(map_size, max_map_size, sync)
        except BaseException:
            self._directory.release()
            raise

    @property
    def server_id(self) -> str | None:
        """Whose store it is, if anybody has ever said so."""
        return self._directory.server_id

    # Reading: any thread

    def first_index(self) -> int:
        self._environment.check_usable()
        return self._content.first

    def last_index(self) -> int:
        self._environment.check_usable()
        return self._content.last

    def get_log(self, index: int) -> Log:
        return self.get_logs(index, index, 0)[0]

    def get_logs(self, first: int, last: int, max_bytes: int) -> list[Log]:
        logs: list[Log] | None = None
        while logs is None:
            content = self._content
            if not 0 < content.first <= first <= min(last, content.last):
                self._environment.check_usable()
                raise LogNotFoundError(first)
            logs = self._environment.read(partial(self._database.scan, content, first, last, max_bytes))
            if logs is None and self._environment.unwritable is not None and content is self._content:
                # What the writer was about to publish never comes.
                raise StorageError(self._environment.unwritable)
        return logs

    def configuration_indexes(self) -> tuple[int, ...]:
        """Indexes of the configuration entries in the log, newest last, without a scan."""
        self._environment.check_usable()
        return self._content.configurations

    def get_commit_index(self) -> int:
        self._environment.check_usable()
        return self._content.committed

    def get(self, key: bytes) -> bytes | None:
        stable_key = _stable_key(key)
        environment = self._environment
        record = environment.read(lambda txn: txn.get(stable_key, db=environment.stable))
        try:
            return None if record is None else read_stable(stable_key, record)
        except CorruptStoreError as error:
            raise corrupt(self._directory.data_file, error) from error

    def stats(self) -> dict[str, int]:
        """Figures for operators.

        ``map_size`` and ``used_bytes`` (the most ever used: the file never shrinks) in bytes,
        ``live_bytes`` of them in use now, ``journal_bytes`` that are in the journal only,
        ``entries`` from first to last index.
        """
        content = self._content
        return self._environment.read(self._environment.figures) | {
            "journal_bytes": self._journal.used,
            "entries": content.last - content.first + 1 if content.last else 0,
        }

    def check_files(self) -> None:
        """Look whether a restart would find what is stored here.  Takes microseconds; any thread.

        Raises:
            StorageError: the directory was deleted, moved away or replaced.  Nothing is written any more.
        """
        environment = self._environment
        if environment.unreadable is not None or environment.is_inherited():
            return
        finding = self._place.what_happened() or self._find_overwritten()
        if finding is not None:
            environment.unwritable = finding
            raise StorageError(finding)

    def _find_overwritten(self) -> str | None:
        """What to say if somebody has copied older files over ours, which are the same files then."""
        if self._journal.is_overwritten():
            return self._place.replaced(self._directory.journal_file)
        is_lost = self._environment.has_lost_commits()
        return self._place.replaced(self._directory.data_file) if is_lost else None

    # Writing: one thread at a time

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store ``logs``, durable on return.

        Raises:
            ConfigError: their indexes do not ascend from 1.
            StoreFullError: nothing of them is stored, or as StorageError where it was the disk that is full.
            StorageError: they may or may not be stored; the store takes no more writes.
        """
        batch = encode_batch(logs)
        if not batch.items or self._append_to_journal(batch):
            return

        def change(txn: Transaction) -> Content:
            content = self._content
            if batch.runs[0][0] <= content.last:
                content = self._database.cut(txn, content, batch.runs)
            return self._database.put(txn, content, batch, self._staged)

        self._write(change)

    def replace_suffix(self, logs: Sequence[Log]) -> None:
        """Store ``logs`` and drop whatever stood at or after the first of them, in one commit.

        Raises:
            As store_logs().
        """
        batch = encode_batch(logs)
        if not batch.items or self._append_to_journal(batch):
            return

        def change(txn: Transaction) -> Content:
            content = self._database.cut(txn, self._content, [(batch.runs[0][0], LARGEST_INDEX)])
            return self._database.put(txn, content, batch, self._staged)

        self._write(change)

    def stage_commit_index(self, index: int) -> None:
        self._staged = index

    def delete_range(self, first: int, last: int) -> None:
        """Drop the entries ``first`` to ``last``, both included, in one commit.

        The file keeps its size; later entries reuse the room.
        """
        first, last = max(first, 1), min(last, LARGEST_INDEX)
        if first <= last:
            self._write(lambda txn: self._database.cut(txn, self._content, [(first, last)]))

    def set(self, key: bytes, value: bytes) -> None:
        """Store ``value`` under ``key``, durable on return.

        Raises:
            ConfigError: ``key`` is longer than 510 bytes.
            StoreFullError, StorageError: as store_logs().
        """
        stable_key = _stable_key(key)
        record = stable_record(stable_key, value)
        self.check_files()  # no vote may leave that a restart would not find

        def change(txn: Transaction) -> Content:
            txn.put(stable_key, record, db=self._environment.stable)
            return self._content

        self._write(change)

    def close(self) -> None:
        """Close the store once readers and a writer have left it.  Idempotent.

        In a forked child it does nothing: files and lock belong to the parent.
        """
        environment = self._environment
        if environment.is_inherited():
            return
        with environment.writing:
            try:
                if environment.unreadable is None and environment.unwritable is None:
                    self._take_over_tail()
            finally:
                environment.close()
                self._journal.close()
                self._directory.release()

    def _take_over_tail(self) -> None:
        """So that a store that was closed well is all in one file."""
        if self._content.tail:
            with suppress(StorageError):  # what cannot be taken over stays in the journal, as durable
                self._write_alone(lambda txn: self._database.put_tail(txn, self._content))

    # Opening

    def _open(self, map_size: int, max_map_size: int | None, sync: bool) -> None:
        directory = self._directory
        environment = Environment(self._path, directory, map_size, max_map_size, sync)
        self._environment = environment
        try:
            self._database = Database(environment)
            with environment.env.begin() as txn:
                self._database.check_stable(txn)
                if directory.is_new and not self._database.is_empty(txn):
                    raise CorruptStoreError(
                        f"it holds a log or votes, but {IDENTITY} is missing beside it, as if the "
                        f"directory had not been copied completely"
                    )
                stored = self._database.read_content(txn)
                journal = self._database.read_journal(txn)
            if journal is None:  # new, or made by a version that had no journal
                if directory.is_complete:
                    raise CorruptStoreError("it does not know its journal")
                journal = self._make_journal()
            identity, epoch = journal
            if sync or not directory.is_complete:
                # What a process that was killed in a commit has written may be there and not yet durable.
                environment.env.sync(True)
            if not directory.is_complete:
                directory.complete(identity)
            directory.check_journal(identity)
            self._journal = Journal(directory.journal_file, identity, epoch, sync)
            try:
                self._content = with_tail(stored._replace(epoch=epoch), self._journal.records)
                self._journal.records.clear()
                self._place = Place(directory.path, (directory.data_file, directory.journal_file))
                environment.is_ours()
            except BaseException:
                self._journal.close()
                raise
        except BaseException:
            environment.env.close()
            raise

    def _make_journal(self) -> tuple[int, int]:
        """Make the journal, then let the database know of it; return its identity and epoch."""
        identity, epoch = int.from_bytes(os.urandom(8), "big"), 1
        create(self._directory.journal_file, identity)
        while True:
            try:
                with self._environment.env.begin(write=True) as txn:
                    self._database.put_journal(txn, identity, epoch)
                return identity, epoch
            except lmdb.MapFullError as error:
                self._environment.grow(error)

    # Writing to the journal

    def _append_to_journal(self, batch: Batch) -> bool:
        """Store ``batch`` with one flush, if it is small and goes to the log's end; return whether."""
        environment = self._environment
        environment.check_usable()
        with environment.writing:
            environment.check_writable()
            content = self._content
            if not content.is_followed_by(batch):
                return False
            committed = max(content.committed, self._staged)
            append = Append(batch.runs[0][0], batch.items, batch.configurations, committed)
            pieces = encode_append(append)
            size = sum(map(len, pieces))
            tail = self._journal.used + size
            if not self._journal.has_room(size) or not environment.has_room_for_tail(tail):
                return False
            try:
                self._journal.append(pieces, size)
                self._content = content.with_appended(append)
            except OSError as error:
                environment.latch(error, self._directory.journal_file)
                raise write_error(self._directory.journal_file, error, self._directory.data_file) from error
            except BaseException as error:  # a signal: the entries may be there or not
                environment.latch(error, self._directory.journal_file)
                raise
        return True

    # Writing to the database

    def _write(self, change: Change) -> None:
        """Run ``change`` in one transaction and commit it.

        Args:
            change: makes the change and returns what the log holds then.  It may run more than
                once, each time on the state before.
        """
        self._environment.check_usable()
        with self._environment.writing:
            self._write_alone(change)

    def _write_alone(self, change: Change) -> None:
        self._environment.write(partial(self._change, change), self._publish)

    def _change(self, change: Change, txn: Transaction) -> Content:
        before, content = self._content, change(txn)
        if before.tail and not content.tail:  # the database takes it over
            content = content._replace(epoch=before.epoch + 1)
        self._database.remember(txn, before, content, self._journal.identity)
        return content

    def _publish(self, content: Content) -> None:
        if content.epoch != self._content.epoch:
            self._journal.begin(content.epoch)
        self._content = content


def _warn_of_network(directory: Path) -> None:
    kind = network_file_system(directory)
    if kind is not None:
        _log.warning(
            "%s is on a network file system (%s), where neither locks nor flushes hold what LMDB needs: acknowledged "
            "commands can be lost, and two servers can use one directory. Keep it on a disk of this machine",
            directory,
            kind,
        )


def _stable_key(key: bytes) -> bytes:
    if len(key) > LARGEST_KEY_BYTES:
        raise ConfigError(
            f"a key of {len(key)} bytes is too long for the store: use at most {LARGEST_KEY_BYTES}"
        )
    return b"u" + key
