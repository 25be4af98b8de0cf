"""Snapshots as folders, laid out as hashicorp/raft does, so that they travel between Go and Python.

    <path>/snapshots/<term>-<index>-<milliseconds since 1970>/meta.json   see meta_json.py
                                                             /state.bin   what the FSM wrote

While it is written the folder's name ends in ``.tmp``.  Then: sync state.bin, sync meta.json,
sync the folder, rename it, sync its parent.  So a folder without ``.tmp`` is whole, after a power
cut too.  To drop one it is renamed back first.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import BinaryIO

from ..configuration import Configuration
from ..errors import ConfigError, RaftError, StorageError
from ..runtime.fs import disk_errors, make_directory, occupy_standard_streams, sync_directory
from ..runtime.process import ForkGuard
from ..transport.base import Transport
from ._file.meta import (
    ID,
    META,
    REMEDY,
    STATE,
    UNFINISHED,
    Stored,
    age_of,
    drop,
    folders_in,
    later_than,
    open_file,
    read_meta,
    unfinished,
)
from ._file.reader import Expected, check, open_checked
from ._file.sink import FileSink
from .base import SnapshotMeta, SnapshotSink, SnapshotStore

FOLDER = "snapshots"
VERSION = 1
RETAIN = 2
"""How many are kept unless somebody says otherwise.  With two, there is one to go back to."""

_REFUSED = frozenset({errno.EACCES, errno.EPERM, errno.EMFILE, errno.ENFILE})
"""Another user's file, or no more files for now."""

_log = logging.getLogger(__name__)


def check_retain(retain: int) -> None:
    """Raise ConfigError unless ``retain`` is a number of snapshots that can be kept."""
    if type(retain) is not int or retain < 1:
        raise ConfigError(f"retain is {retain!r}: keep at least one snapshot, better two")


class FileSnapshotStore(SnapshotStore):
    """Keeps the newest snapshots of one server in its data directory.

    For one process at a time: constructing it throws away what an earlier one left unfinished,
    and another live one would lose what it is writing.  The lock is the log store's: open the
    LMDBStore of the same directory first, which refuses a second process.

    Any thread may call it.  A forked child may read and not write.
    """

    def __init__(
        self, path: str | os.PathLike[str], retain: int = RETAIN, *, read_only: bool = False
    ) -> None:
        """Open the store in the directory ``path``, making it if it is not there.

        Args:
            retain: how many snapshots to keep, 1 or more.  With two, there is one to go back to
                when the newest is damaged.
            read_only: change nothing there: for looking at what a stopped server has.

        Raises:
            ConfigError: ``retain`` is out of range.
            StorageError: the directory cannot be read or written, or a snapshot is another user's.
        """
        check_retain(retain)
        self._home = Path(path).absolute() / FOLDER
        self.directory = str(self._home)
        self._retain = retain
        self._fork_guard = ForkGuard()
        self._complaints: dict[str, str] = {}
        self._dropping: object = None  # another one whenever snapshots are about to be dropped
        self._checked: dict[str, tuple[Stored, tuple[int, ...]]] = {}
        self._is_read_only = read_only
        if read_only:
            return
        with disk_errors(
            f"cannot keep snapshots in {self._home}, where the user of this process must be able to "
            f"read and write"
        ):
            occupy_standard_streams()
            make_directory(self._home)
            self._clear_unfinished()  # first: it makes room
            self._try_to_write()
            self._try_to_read()
            # A killed process may have renamed a folder and not made the name durable.  Who finds the
            # snapshot now may drop the log for it.
            sync_directory(self._home)
            sync_directory(self._home.parent)

    def create(
        self,
        version: int,
        index: int,
        term: int,
        configuration: Configuration,
        configuration_index: int,
        transport: Transport,
    ) -> SnapshotSink:
        self._fork_guard.check("the snapshot store")
        if self._is_read_only:
            raise StorageError(f"the snapshots in {self._home} were opened to be read only")
        if version != VERSION:
            raise ConfigError(f"snapshot version {version!r} cannot be written: it must be {VERSION}")
        with disk_errors(f"cannot begin a snapshot in {self._home}"):
            make_directory(self._home)
            id = self._make_folder(term, index)
        meta = SnapshotMeta(id, index, term, configuration, configuration_index, 0, version)
        return FileSink(self, self._home / id, meta)

    def list(self) -> Sequence[SnapshotMeta]:
        """The newest complete snapshots, newest first, at most ``retain``.

        One whose meta.json cannot be read is left out, and the log says so, once.  state.bin is
        not looked at: open() does that.

        Raises:
            StorageError: the directory cannot be read.
        """
        return [stored.meta for stored in self._stored()[: self._retain]]

    def still_reaches(self, index: int) -> bool:
        """Whether a snapshot of the entry ``index`` or a later one is there, by the names alone.  Any thread."""
        try:
            names = folders_in(self._home)
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError:
            return True  # that says nothing about what is there
        return any(age_of(name)[1] >= index for name in names if ID.fullmatch(name))

    def unreadable(self) -> Sequence[tuple[int, int]]:
        """(term, index) by their names, of the snapshots newer than all that ``list`` gives.

        Raises:
            StorageError: the directory cannot be read.
        """
        with disk_errors(f"cannot list the snapshots in {self._home}"):
            names = folders_in(self._home)  # first: one that is completed from here on is none of them
        newest = next((stored.age for stored in self._stored()), (0, 0, ""))
        ages = [age_of(id) for id in filter(ID.fullmatch, names)]
        return [(term, index) for term, index, id in ages if (term, index, id) > newest]

    def findings(self) -> Iterator[StorageError]:
        """Read every complete snapshot to its end; give what is wrong with each.  Takes as long as that takes."""
        with disk_errors(f"cannot list the snapshots in {self._home}"):
            names = folders_in(self._home)
        for id in filter(ID.fullmatch, names):
            try:
                self.open(id)[1].close()
            except StorageError as error:
                yield error

    def open(self, id: str) -> tuple[SnapshotMeta, BinaryIO]:
        """The snapshot named ``id`` and a reader of its bytes, which the caller closes.

        The first time, this reads the file from beginning to end and checks it, which takes as
        long as the disk takes to deliver it.  Later it does not, unless the file was touched
        since: sending one snapshot to several servers checks it once.  The reader itself checks
        what it reads, and raises CorruptStoreError in the place of the last bytes of a damaged file.

        Raises:
            CorruptStoreError: it is not what was written.
            StorageError: it cannot be read.
            RaftError: there is no such snapshot, or no longer.
        """
        folder = self._home / id
        try:
            if not ID.fullmatch(id):
                raise FileNotFoundError
            stored = read_meta(folder)
            file = open_file(folder / STATE)
        except FileNotFoundError:
            raise RaftError(f"there is no snapshot {id!r} in {self._home}, or no longer") from None
        try:
            expected = Expected(str(folder / STATE), stored.meta.size, stored.crc, REMEDY)
            self._check_once(stored, file, expected)
            return stored.meta, open_checked(file, expected)
        except BaseException:
            file.close()
            raise

    # For the sink

    def check_process(self) -> None:
        """Raise ForkedProcessError in a forked child."""
        self._fork_guard.check("the snapshot store")

    @property
    def is_foreign_process(self) -> bool:
        """True in a forked child, which must leave the files alone."""
        return self._fork_guard.is_child

    def reap(self) -> None:
        """Drop the snapshots beyond the newest ``retain``; complain in the log if that fails."""
        try:
            with disk_errors(f"cannot drop old snapshots in {self._home}"):
                too_many = self._stored()[self._retain :]
                # Before the first is gone: who has not seen the new ones must not miss the old ones, too.
                self._dropping = object()
                for stored in too_many:
                    self._checked.pop(stored.meta.id, None)
                    drop(self._home / stored.meta.id)
        except StorageError as error:
            _log.error("%s. They go on taking room: remove the oldest folders by hand", error)

    # Inside

    def _try_to_write(self) -> None:
        probe = self._home / "permTest"
        os.close(os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
        os.unlink(probe)
        os.listdir(self._home)

    def _try_to_read(self) -> None:
        """Raise OSError if this process is refused a file: nobody may take that for damage."""
        for id in filter(ID.fullmatch, folders_in(self._home)):
            for name in (META, STATE):
                try:
                    os.close(os.open(self._home / id / name, os.O_RDONLY | os.O_CLOEXEC))
                except OSError as error:
                    if error.errno in _REFUSED:
                        raise

    def _clear_unfinished(self) -> None:
        for name in folders_in(self._home):
            if name.endswith(UNFINISHED) and ID.fullmatch(name.removesuffix(UNFINISHED)):
                _log.warning("removing the unfinished snapshot %s", self._home / name)
                shutil.rmtree(self._home / name)

    def _make_folder(self, term: int, index: int) -> str:
        """Make an unfinished folder; return the id that nobody else has."""
        position = f"{term}-{index}-"
        begun = [
            name.removesuffix(UNFINISHED) for name in folders_in(self._home) if name.startswith(position)
        ]
        taken = [id.removeprefix(position) for id in begun if ID.fullmatch(id)]
        milliseconds = later_than(taken, time.time_ns() // 1_000_000)
        while True:
            id = f"{position}{milliseconds}"
            folder = unfinished(self._home / id)
            with suppress(FileExistsError):
                os.mkdir(folder, 0o700)
                # Looked up in this order: another sink's folder is finished before it is gone.
                if not (self._home / id).exists():
                    return id
                os.rmdir(folder)
            milliseconds += 1

    def _stored(self) -> Sequence[Stored]:
        """Every snapshot whose meta can be read, newest first."""
        while True:
            dropping = self._dropping
            found = self._look()
            if dropping is self._dropping:
                return sorted(found, key=lambda stored: stored.age, reverse=True)
            # Those we saw may be gone, and the ones they gave way to unseen.

    def _look(self) -> Sequence[Stored]:
        found = []
        with disk_errors(f"cannot list the snapshots in {self._home}"):
            names = folders_in(self._home)
        for name in filter(ID.fullmatch, names):
            try:
                found.append(read_meta(self._home / name))
            except FileNotFoundError:
                pass  # dropped meanwhile
            except StorageError as error:
                self._complain(name, str(error))
        return found

    def _complain(self, name: str, text: str) -> None:
        if self._complaints.get(name) != text:  # list() is called again and again
            self._complaints[name] = text
            _log.error("leaving out the snapshot %s: %s", name, text)

    def _check_once(self, stored: Stored, file: FileIO, expected: Expected) -> None:
        status = os.fstat(file.fileno())
        touched = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        if self._checked.get(stored.meta.id) != (stored, touched):
            with disk_errors(f"cannot read {expected.path}"):
                check(file, expected)
            self._checked[stored.meta.id] = (stored, touched)
