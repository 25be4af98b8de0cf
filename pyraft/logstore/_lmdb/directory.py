"""The directory of one server's store: who holds it, whose it is, and whether it is complete.

    pyraft.lock       locked while a process has the store open, and so is the journal; says which
    pyraft.creating   the store is being made; nothing in it was acknowledged to anybody yet
    pyraft.identity   the store was made completely, when, and for which server
    pyraft.journal    what was appended last, until data.mdb takes it over
    data.mdb lock.mdb LMDB's own

Made in this order: lock, creating, data.mdb with its databases, journal, identity; each durable before
the next.  So a crash on the way leaves something that can be thrown away safely, and a data.mdb that
is missing beside an identity is a loss, never a new server: a server that forgot its vote can
elect two leaders for one term.

Is the directory of a running server still the one that it has open?

Whoever deletes it, moves it away or puts a copy in its place does not disturb the server, whose open
files stay: it would go on acknowledging what no restart can find.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import weakref
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from ...errors import REJOIN, ConfigError, CorruptStoreError, StorageError
from ...runtime.fs import disk_errors, make_directory, occupy_standard_streams, sync_directory, write_durably
from .verify import check_data_file

LOCK = "pyraft.lock"
CREATING = "pyraft.creating"
IDENTITY = "pyraft.identity"
JOURNAL = "pyraft.journal"
FORMAT = 2
_WITHOUT_JOURNAL = 1
"""The format before; read and made complete.  A version that knows only this one would miss entries."""

_GONE = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ESTALE, errno.ELOOP})
"""Whatever else a look at a file gives, as a refused permission, says nothing about what is there."""


class StoreDirectory:
    """An exclusively held store directory whose files have passed the checks.

    Attributes:
        data_file: LMDB's data file in it.
        journal_file: the journal in it.
        is_new: the store was never completed: call complete() once its databases and the journal exist.
        is_complete: no call of complete() is wanted.
        has_data_file: data.mdb was there and is as long as it says.
    """

    def __init__(self, path: Path, server_id: str | None) -> None:
        """Lock the directory, making it if need be, and check what is in it.

        Raises:
            StorageError: another store, here or in another process, has it open.
            ConfigError: it was made for another server id.
            CorruptStoreError: files that were there once are missing or truncated.
        """
        self.path = path
        self.data_file = path / "data.mdb"
        self.journal_file = path / JOURNAL
        self._identity: dict[str, object] = {}
        with disk_errors(f"cannot open the store directory {path}"):
            occupy_standard_streams()
            make_directory(path)
            self._lock = _FileLock(path / LOCK, os.O_CREAT)
            self._journal_lock: _FileLock | None = None
            try:
                self._lock.take()
                self._lock_journal()
                self._lock.sign(server_id)
                self._inspect(server_id)
            except BaseException:
                self.release()
                raise

    @property
    def server_id(self) -> str | None:
        """Whose it is, if anybody has ever said so."""
        owner = self._identity.get("server_id")
        return owner if isinstance(owner, str) else None

    def complete(self, journal: int) -> None:
        """Record that the store is complete; from now on a missing data.mdb is a loss.

        Args:
            journal: the journal's identity.
        """
        with disk_errors(f"cannot record the identity in {self.path}"):
            self._lock_journal()  # it is a new file
            # LMDB syncs its files, and nobody the directory that names them.
            sync_directory(self.path)
            sync_directory(self.path.parent)
            self._identity = {**self._identity, "format": FORMAT, "journal": journal}
            self._write_identity(self._identity)
            (self.path / CREATING).unlink(missing_ok=True)

    def check_journal(self, journal: int) -> None:
        """Raise CorruptStoreError if the database, which knows that ``journal``, is another directory's."""
        if self._identity.get("journal", journal) != journal:  # the first directories did not say
            raise CorruptStoreError(
                f"{IDENTITY} beside it is that of another store, as if files of two servers had been mixed"
            )

    def release(self) -> None:
        """Let others open the directory.  Idempotent."""
        for lock in (self._journal_lock, self._lock):
            if lock is not None:
                lock.release()

    def _lock_journal(self) -> None:
        """Somebody may take the lock file for a leftover, and remove it while a server runs."""
        if self._journal_lock is not None:
            self._journal_lock.release()
        with suppress(FileNotFoundError):
            self._journal_lock = _FileLock(self.journal_file)
            self._journal_lock.take()

    def _inspect(self, server_id: str | None) -> None:
        identity = _read_identity(self.path)
        self.is_new = identity is None
        self.is_complete = identity is not None and identity.get("format") == FORMAT
        if identity is None:
            self._identity = {
                "format": FORMAT,
                "created_at": datetime.now(UTC).isoformat(timespec="seconds"),
                "server_id": server_id,
            }
            self._clear_what_was_never_completed()
        else:
            self._identity = self._check_identity(identity, server_id)
            sync_directory(self.path)  # a killed process may have written it, and not made the name durable
            (self.path / CREATING).unlink(missing_ok=True)  # a crash may have left it
        self.has_data_file = _size(self.data_file) > 0
        if self.has_data_file:
            check_data_file(self.data_file)
        elif not self.is_new:
            state = "is empty" if self.data_file.exists() else "is missing"
            raise CorruptStoreError(
                f"{self.data_file} {state}, but {IDENTITY} says that the store was made at "
                f"{(identity or {}).get('created_at')}: its log and votes are lost. {REJOIN}."
            )

    def _clear_what_was_never_completed(self) -> None:
        creating = self.path / CREATING
        if self.journal_file.exists() and not creating.exists():
            raise CorruptStoreError(
                f"{self.journal_file} is there, but {IDENTITY} is missing beside it, as if the directory had "
                f"not been copied completely. {REJOIN}."
            )
        if creating.exists() or _size(self.data_file) == 0:
            write_durably(creating, b"")
            for name in ("data.mdb", "lock.mdb", JOURNAL):
                (self.path / name).unlink(missing_ok=True)

    def _check_identity(self, identity: dict[str, object], server_id: str | None) -> dict[str, object]:
        """Refuse what is not for us; return what the identity says from now on."""
        _check_format(self.path, identity)
        owner = identity.get("server_id")
        if server_id is None or owner == server_id:
            return identity
        if owner is not None:
            raise ConfigError(
                f"{self.path} belongs to the server {owner!r}, not to {server_id!r}: a server that takes "
                f"over another's log and votes can break the cluster. Give {server_id!r} its own directory."
            )
        identity = {**identity, "server_id": server_id}
        self._write_identity(identity)
        return identity

    def _write_identity(self, identity: dict[str, object]) -> None:
        write_durably(self.path / IDENTITY, json.dumps(identity, indent=1).encode() + b"\n")


class StoppedDirectory:
    """A directory whose server is down, and cannot start until ``release``.  Nothing in it is changed.

    Attributes:
        server_id: whose it is, if it says so.
        created_at: when it was made.
    """

    def __init__(self, path: Path) -> None:
        """Hold it, and check what is in it.

        Raises:
            ConfigError: it is no server's, or nothing was ever acknowledged in it.
            StorageError: a server uses it, or it cannot be read.
            CorruptStoreError: files that were there once are missing or damaged.
        """
        self.path = path
        self.data_file = path / "data.mdb"
        self.journal_file = path / JOURNAL
        self._locks: list[_FileLock] = []
        with disk_errors(f"cannot read the directory {path}"):
            try:
                for name in (LOCK, JOURNAL):
                    with suppress(FileNotFoundError):
                        lock = _FileLock(path / name, is_reader=True)
                        self._locks.append(lock)
                        lock.take()
                self._inspect()
            except BaseException:
                self.release()
                raise

    def _inspect(self) -> None:
        identity = _read_identity(self.path)
        if identity is None:
            if (self.path / CREATING).exists() or not (_size(self.data_file) or self.journal_file.exists()):
                raise ConfigError(
                    f"{self.path} has no server's log: {IDENTITY} is not there, and nothing else of one. Is this the "
                    f"right directory?"
                )
            raise CorruptStoreError(
                f"{IDENTITY} is missing in {self.path}, as if the directory had not been copied completely. {REJOIN}."
            )
        _check_format(self.path, identity)
        owner = identity.get("server_id")
        self.server_id = owner if isinstance(owner, str) else None
        self.created_at = str(identity.get("created_at"))
        if not _size(self.data_file):
            raise CorruptStoreError(
                f"{self.data_file} is missing or empty: the log and the votes are lost. {REJOIN}."
            )
        check_data_file(self.data_file, may_mend=False)

    def release(self) -> None:
        """Let a server start there.  Idempotent."""
        for lock in self._locks:
            lock.release()


def is_made(path: str | os.PathLike[str]) -> bool:
    """Whether a store was made in that directory once, by any version."""
    return os.path.lexists(os.path.join(path, IDENTITY))


def _read_identity(path: Path) -> dict[str, object] | None:
    try:
        text = (path / IDENTITY).read_bytes()
    except FileNotFoundError:
        return None
    try:
        identity = json.loads(text)
    except ValueError:
        identity = None
    if not isinstance(identity, dict):
        raise CorruptStoreError(f"{path / IDENTITY} is damaged. {REJOIN}.")
    return identity


def _check_format(path: Path, identity: dict[str, object]) -> None:
    if identity.get("format") not in (_WITHOUT_JOURNAL, FORMAT):
        raise StorageError(
            f"{path} has the store format {identity.get('format')!r}, and this version of pyraft "
            f"knows only {_WITHOUT_JOURNAL} and {FORMAT}: open it with the version that made it"
        )


class _FileLock:
    """An exclusive lock of the operating system on a file.

    The kernel drops it when the process dies.  LMDB alone would let a second process open the
    same directory, and write to it.
    """

    def __init__(self, path: Path, flags: int = 0, is_reader: bool = False) -> None:
        """Open the file.  Readers share the lock, and change nothing, not even the file."""
        self._path = path
        self._is_reader = is_reader
        self._fd: int | None = None  # for __del__, if it cannot be opened
        mode = os.O_RDONLY if is_reader else os.O_RDWR
        self._fd = os.open(path, mode | os.O_CLOEXEC | flags, 0o600)

    def take(self) -> None:
        """Raise StorageError if somebody has it."""
        assert self._fd is not None
        try:
            fcntl.flock(self._fd, (fcntl.LOCK_SH if self._is_reader else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = _holder(self._fd) if self._path.name == LOCK else f"a process whose {LOCK} was removed"
            advice = (
                "stop the server first"
                if self._is_reader
                else "close the store there first, or give this server a directory of its own"
            )
            raise StorageError(f"{self._path.parent} is in use by {holder}: {advice}") from error
        _held.add(self)

    def sign(self, server_id: str | None) -> None:
        """Write down who has it."""
        assert self._fd is not None
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, f"{os.getpid()} {server_id or ''}\n".encode(), 0)

    def release(self) -> None:
        """Close the file, which unlocks it unless a parent process has it open, too."""
        fd, self._fd = self._fd, None
        if fd is not None:
            os.close(fd)

    def __del__(self) -> None:
        self.release()


# Of this process, so that a forked child can let go of them: the lock would otherwise outlive
# its holder for as long as the child runs, and the server could not be restarted.
_held: weakref.WeakSet[_FileLock] = weakref.WeakSet()


def _let_go_in_child() -> None:
    for lock in list(_held):
        lock.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_let_go_in_child)


def _holder(fd: int) -> str:
    pid, _, name = os.pread(fd, 1000, 0).decode(errors="replace").strip().partition(" ")
    if not pid:
        return "a process that has just begun to open it"
    this = ", which is this process" if pid == str(os.getpid()) else ""
    return f"process {pid}{this}" + (f" (server {name!r})" if name else "")


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


class Place:
    """The files of a store, and where they were when it was opened."""

    def __init__(self, directory: Path, files: Sequence[Path]) -> None:
        """All ``files`` are open now.

        Raises:
            OSError: one of them cannot be looked at.
        """
        self._directory = directory
        self._files = {file: os.stat(file) for file in files}

    def what_happened(self) -> str | None:
        """Why a restart would not find these files, and what to do; None if it would."""
        for file, before in self._files.items():
            try:
                found = os.stat(file)
            except OSError as error:
                if error.errno in _GONE:
                    return self._gone(file)
                continue
            # A file of ours never shrinks, but one that somebody copies over it begins empty.
            if not os.path.samestat(found, before) or found.st_size < before.st_size:
                return self.replaced(file)
            self._files[file] = found
        return None

    def replaced(self, file: Path) -> str:
        """What to say where ``file`` is not what this server has written."""
        return (
            f"{file} was replaced while this server was running, as if a copy of {self._directory} had been put back. "
            f"The server stops, for what it acknowledged since that copy was made is not in there. Stop a server "
            f"before you touch its directory. {REJOIN}"
        )

    def _gone(self, file: Path) -> str:
        is_whole = not self._directory.exists()
        return (
            f"{self._directory if is_whole else file} is gone: it was deleted or moved away while this server was "
            f"running. The server stops, for a restart would not find what it acknowledges. If it was moved, put it "
            f"back and start the server again. If it was deleted, the log and the votes are lost: start the server "
            f"with an empty directory if the others have a majority without it, and it rejoins them; otherwise bring "
            f"a backup back"
        )
