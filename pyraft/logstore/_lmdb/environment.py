"""The LMDB environment below a store: its memory map and how that grows, who is inside, and whether it can be believed.

It knows nothing of what is stored.  LMDB gives each reader the state of one commit; the gate exists because
growing the map and closing pull the memory away from under whoever reads.

Keeps readers out while what they read from is taken away.

A forked child lets go of the LMDB environments that it has inherited, and touches nothing of its parent's.

While one is open in a process, py-lmdb refuses to open its files a second time there.  So a daemon
that forks, and whose parent ends, could never open its own directory.
"""

from __future__ import annotations

import mmap
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeAlias, TypeVar
from weakref import WeakSet

import lmdb

from ...errors import ConfigError, CorruptStoreError, ForkedProcessError, StorageError, StoreFullError
from ...runtime.process import ForkGuard
from .directory import StoreDirectory
from .errors import corrupt, read_error, write_error
from .verify import CORRUPT

SMALLEST_MAP_SIZE = 16 * mmap.PAGESIZE

# Reading and writing threads of one process: replicators, FSM runner, user threads.
_READERS = 1022

_PAGES_FOR_TAIL = 16
"""What a transaction may need beyond twice the tail, for the pages above and beside it."""

_LOOKS_FOR_DEAD_READERS_EVERY = 64
"""Transactions.  A look costs little, but may wait 5 ms for the interpreter."""

Transaction: TypeAlias = "lmdb.Transaction[bytes]"
T = TypeVar("T")


class Environment:
    """One data file, open in one process.

    Attributes:
        env: LMDB's own object.
        logs: handle of the database that holds the entries.
        stable: and of the one that holds the other values.
        writing: held by whoever writes, to this file or to the journal beside it.
        unwritable: why no write is taken any more, or None.
        unreadable: why no read is, either.
    """

    def __init__(
        self, path: Path, directory: StoreDirectory, map_size: int, max_map_size: int | None, sync: bool
    ) -> None:
        """Open it.

        Args:
            path: of the directory, as its user gave it.
            map_size: as ``checked_map_size`` returned it.

        Raises:
            lmdb.Error, OSError, MemoryError: that cannot be done; see ``open_errors``.
        """
        self._path = path
        self._file = directory.data_file
        self._max_map_size = max_map_size
        # LMDB writes the page that completes a commit with O_DSYNC, and on a Mac that leaves it to the disk when.
        self._flushes_again = sync and sys.platform == "darwin"
        self._fork_guard = ForkGuard()
        self.writing = threading.Lock()
        self._gate = Gate()
        self._end_of_file = 0  # bytes of the data file in use or free, if there is a limit
        self._transactions = 0  # since somebody looked for dead readers
        self._committed = 0  # LMDB's number of a commit that its file certainly has
        self.unwritable: str | None = None
        self.unreadable: str | None = None
        # A new store gets the 0.9 format, which every LMDB tool reads; later it stays as it was made.
        open_environment = lmdb.open if directory.has_data_file else partial(lmdb.open, lib_version=0)
        self.env = open_environment(
            str(directory.path),
            map_size=map_size,
            sync=sync,
            mode=0o700,
            max_readers=_READERS,
            max_dbs=2,
            max_spare_txns=0,  # a forked child would give the spare one's place to another reader
        )
        try:
            self.env.reader_check()  # see _clear_dead_readers
            self._page_bytes = self.env.stat()["psize"]
            self.logs = self.env.open_db(b"logs", create=directory.is_new)
            self.stable = self.env.open_db(b"stable", create=directory.is_new)
            self._closed_in_children = ClosedInChildren(self.env)
            self._closed_in_children.nobody_uses_it()  # now: the first transaction is yet to come
        except BaseException:
            self.env.close()
            raise

    def is_ours(self) -> None:
        """All that is in the file now is there to stay."""
        self._look_at_size()
        self._committed = self.env.info()["last_txnid"]

    def close(self) -> None:
        """Wait until the readers have left, and let go of the file."""
        with self._gate.alone():
            if self.unreadable is None:
                self.unreadable = f"the store {self._path} is closed: open it again to use it"
            self.env.close()

    # -- may it be used? ---------------------------------------------------------------------

    def is_inherited(self) -> bool:
        """Whether this is a forked child, to which nothing of it belongs."""
        return self._fork_guard.is_child

    def check_usable(self) -> None:
        """Any thread, before it takes a lock.

        Raises:
            StorageError: it may not be read or written here, or not any more.
        """
        if self._fork_guard.is_child:
            try:
                self._fork_guard.check("the store")
            except ForkedProcessError as error:
                raise StorageError(f"the store {self._path} cannot be used here: {error}") from error
        if self.unreadable is not None:
            raise StorageError(self.unreadable)

    def check_writable(self) -> None:
        """While ``writing`` is held.

        Raises:
            StorageError: no write is taken any more.
        """
        why = self.unreadable or self.unwritable
        if why is not None:
            raise StorageError(why)

    def latch(self, error: BaseException, file: Path | None = None) -> None:
        """After a write that may be on the disk or not, take no more."""
        self.unwritable = (
            f"a write to {file or self._file} failed earlier ({error}) and what the disk holds "
            f"is open: restart the server to open the store again"
        )

    def has_lost_commits(self) -> bool:
        """Whether somebody has copied an older file over this one, which is the same file then."""
        self._gate.enter()
        try:
            before = self._committed
            found: int = before if self.unreadable is not None else self.env.info()["last_txnid"]
        finally:
            self._gate.leave()
        return found < before

    # -- transactions ------------------------------------------------------------------------

    def read(self, work: Callable[[Transaction], T]) -> T:
        """Return what ``work`` returns, run in a read transaction of its own.

        Short work only: pages that others free meanwhile cannot be reused until it ends.
        """
        self.check_usable()
        self._gate.enter()
        try:
            if self.unreadable is not None:  # closed since
                raise StorageError(self.unreadable)
            with self.env.begin() as txn:
                return work(txn)
        except (*CORRUPT, CorruptStoreError, SystemError) as error:
            raise corrupt(self._file, error) from error
        except lmdb.Error as error:
            raise read_error(self._file, error) from error
        finally:
            self._gate.leave()

    def write(self, change: Callable[[Transaction], T], publish: Callable[[T], None]) -> None:
        """Run ``change`` in one transaction and commit it, growing the map as often as that needs.

        While ``writing`` is held.

        Args:
            change: may run more than once, each time on the state before.
            publish: gets what ``change`` returned, once that is durable.
        """
        self._transactions += 1
        if self._transactions >= _LOOKS_FOR_DEAD_READERS_EVERY:
            self._clear_dead_readers()
        while True:
            self.check_writable()
            try:
                return self._transact(change, publish)
            except lmdb.MapFullError as error:
                if not self._clear_dead_readers():
                    self.grow(error)

    def _transact(self, change: Callable[[Transaction], T], publish: Callable[[T], None]) -> None:
        committing = False
        txn: Transaction | None = None
        try:
            txn = self.env.begin(write=True)
            changed = change(txn)
            committing = True
            self._commit(txn)
            publish(changed)
            if self._max_map_size is not None:
                self._look_at_size()
        except lmdb.MapFullError:
            self._abort(txn)  # nothing is written: the caller makes room and tries again
            raise
        except (
            CorruptStoreError,
            SystemError,
        ) as error:  # the latter is what py-lmdb raises for a damaged page
            self._abort(txn)
            self.latch(error)
            raise corrupt(self._file, error) from error
        except (lmdb.Error, OSError) as error:
            self._abort(txn)
            self.latch(error)
            raise write_error(self._file, error, self._file) from error
        except BaseException as error:
            self._abort(txn)
            if committing:  # a signal came between the commit and the line that publishes it
                self.latch(error)
            raise

    def _commit(self, txn: Transaction) -> None:
        self._committed = txn.id() - 1  # this one may be empty, and then LMDB gives its number away again
        txn.commit()
        if self._flushes_again:
            self.env.sync(True)

    def _abort(self, txn: Transaction | None) -> None:
        # Alone, because py-lmdb's abort waits until no thread is in a call on this environment.
        # A few busy readers, of which one always is, held it up for minutes.
        if txn is not None:
            with self._gate.alone(), suppress(lmdb.Error):  # what failed to commit has ended already
                txn.abort()

    def _clear_dead_readers(self) -> int:
        """Forget readers of other processes that were killed; return how many there were.

        No page that was in use when such a one began to read would ever be used again.
        """
        self._transactions = 0
        with suppress(lmdb.Error):
            return self.env.reader_check()
        return 0

    # -- room --------------------------------------------------------------------------------

    def has_room_for_tail(self, size: int) -> bool:
        """Whether a transaction could take over a tail of ``size`` bytes: with a limit, the file may be full."""
        if self._max_map_size is None:
            return True
        return self._end_of_file + room_for_tail(size, self._page_bytes) <= self._max_map_size

    def figures(self, txn: Transaction) -> dict[str, int]:
        """Bytes of the map, of the file that were ever used, and that are in use now."""
        info = self.env.info()
        databases = [txn.stat(self.logs), txn.stat(self.stable)]
        live_pages = sum(db["branch_pages"] + db["leaf_pages"] + db["overflow_pages"] for db in databases)
        return {
            "map_size": info["map_size"],
            "used_bytes": (info["last_pgno"] + 1) * self._page_bytes,
            "live_bytes": live_pages * self._page_bytes,
        }

    def grow(self, full: lmdb.MapFullError) -> None:
        """Double the map, at most to the limit; StoreFullError if it cannot grow."""
        size, limit = self.env.info()["map_size"], self._max_map_size
        larger = size * 2 if limit is None else min(size * 2, _whole_pages(limit))
        if larger <= size:
            raise StoreFullError(
                f"{self._file} would need more than max_map_size={limit} bytes: raise the "
                f"limit, or take snapshots more often so that the log stays shorter"
            ) from full
        self._check_address_space(larger)
        with self._gate.alone():
            try:
                self.env.set_mapsize(larger)
            except (lmdb.Error, OSError, MemoryError) as error:
                # The old map is gone: a read would touch memory that is not there.
                self.unreadable = f"{self._file} could not be mapped again: {error}"
                raise StorageError(self.unreadable) from error

    def _check_address_space(self, size: int) -> None:
        # LMDB unmaps before it maps anew, so it is asked only once we know that it will succeed.
        try:
            mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, prot=mmap.PROT_READ).close()
        except (OSError, OverflowError, ValueError) as error:
            raise StoreFullError(
                f"{self._file} is full, and this process cannot map {size} bytes: {error}"
            ) from error

    def _look_at_size(self) -> None:
        self._end_of_file = (self.env.info()["last_pgno"] + 1) * self._page_bytes


def room_for_tail(tail_bytes: int, page_bytes: int) -> int:
    """Bytes that a transaction may need that takes a tail of ``tail_bytes`` over."""
    return 2 * tail_bytes + _PAGES_FOR_TAIL * page_bytes


def checked_map_size(map_size: int, limit: int | None) -> int:
    """How large the map is to be at first.

    Raises:
        ConfigError: a size is out of range.
    """
    for name, size in (("map_size", map_size), ("max_map_size", limit)):
        if size is not None and size < SMALLEST_MAP_SIZE:
            raise ConfigError(
                f"{name}={size} is too small for a store: use at least {SMALLEST_MAP_SIZE} bytes"
            )
    return _whole_pages(map_size if limit is None else min(map_size, limit))


def _whole_pages(size: int) -> int:
    return size // mmap.PAGESIZE * mmap.PAGESIZE


class Gate:
    """Lets many inside at once, or one alone.  Entering costs two acquisitions of a free lock."""

    def __init__(self) -> None:
        self._changed = threading.Condition(threading.Lock())
        self._inside = 0
        self._closed = False

    def enter(self) -> None:
        """Go in, once nobody is alone inside.  Not from inside: whoever waits to be alone is first."""
        with self._changed:
            while self._closed:
                self._changed.wait()
            self._inside += 1

    def leave(self) -> None:
        with self._changed:
            self._inside -= 1
            if self._closed:
                self._changed.notify_all()

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Wait until everybody has left, and keep them out.  One thread at a time."""
        with self._changed:
            self._closed = True
            while self._inside:
                self._changed.wait()
        try:
            yield
        finally:
            with self._changed:
                self._closed = False
                self._changed.notify_all()


class ClosedInChildren:
    """Has ``environment`` closed in every child that is forked off, for as long as this object lives."""

    def __init__(self, environment: lmdb.Environment) -> None:
        self._environment = environment
        self._unused = 0
        _all.add(self)

    def nobody_uses_it(self) -> None:
        """There is no transaction now, and only the store refers to the environment: so it looks when unused.

        A call of its own, because whoever makes this object has a reference in his hands.
        """
        self._unused = self._count()

    def _count(self) -> int:
        """References to it.  Each transaction has one, and so has each call of another thread."""
        return sys.getrefcount(self._environment)

    def close(self) -> None:
        """In a child: close it, unless a thread that has not come along was using it.

        Then closing would wait for that thread for ever, or give the parent's place in the table of
        readers to somebody else.
        """
        if self._count() <= self._unused:
            self._environment.close()


_all: WeakSet[ClosedInChildren] = WeakSet()


def _close_in_child() -> None:
    for one in list(_all):
        one.close()
    _all.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_child)
