"""The core's handle to an ``OnDiskFSM``, and the log position stored with it. See docs/design/on-disk-state.md."""

import os
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from ..._fsm.capabilities import POSITION_KEY, DiskState
from ..._fsm.versions import VERSION_KEY, lacks_argument
from ..._util.fs import disk_errors, make_directory
from ...errors import REJOIN, ConfigError, CorruptStoreError, FSMFailedError, RaftShutdownError
from ...fsm import UpdateNeededError
from ...runtime.threads import Runtime
from ...snapshots.base import SnapshotMeta
from ..state.checkpoint import NewerRecordError
from .errors import code_mismatch

_POSITION = struct.Struct(">BQQ")  # The format version, index and term. The log checksums follow.
_VERSION = 1
STATE_FOLDER = "state"
"""The subdirectory of the data directory that belongs to an on-disk state machine."""
_CHUNK_BYTES = 1024 * 1024


class StatePosition(NamedTuple):
    """The last entry that an on-disk state contains, and the encoded checksums of the log up to it, if known."""

    last_index: int = 0
    term: int = 0
    lineage: bytes = b""


def decode_position(record: bytes) -> StatePosition:
    """Return the position in ``record``, or that of a new state if the record has another format."""
    if len(record) < _POSITION.size or record[0] != _VERSION:
        return StatePosition()
    _, index, term = _POSITION.unpack_from(record)
    return StatePosition(index, term, record[_POSITION.size :])


class DiskFsm:
    """An on-disk state machine whose failures are reported as FSMFailedError.

    Attributes:
        directory: The directory of the state.
        exclusive: The lock that keeps ``sync``, ``close`` and a restore apart.
        on_installed: Called on the FSM thread once a restored snapshot is durable in the state. Must not block.
    """

    def __init__(self, runtime: Runtime, state: DiskState, directory: str) -> None:
        self.directory = directory
        self.exclusive = runtime.lock()
        self.on_installed: Callable[[SnapshotMeta], None] = lambda meta: None
        self._state = state
        self._is_open = False
        self._is_staged = False  # Whether a restore has begun, and is neither committed nor discarded.
        self._restore_failure: Exception | None = None
        self._inode = 0  # Of the directory, to detect that it was deleted or replaced.
        self._failure: FSMFailedError | None = None
        self._position = b""  # The record of the latest commit.

    def watch_installs(self, on_installed: Callable[[SnapshotMeta], None]) -> None:
        self.on_installed = on_installed

    def open(self) -> StatePosition:
        """Open the state and return its position, whose index is 0 if the state is new.

        Raises:
            FSMFailedError: If the state machine cannot open the state.
            StorageError: If the directory cannot be created, or the state or its position is corrupt.
        """
        with disk_errors(f"cannot create the state directory {self.directory}"):
            make_directory(Path(self.directory))
            self._inode = os.stat(self.directory).st_ino
        metadata = self._call("open", self._state.open, self.directory)
        self._is_open = True
        if not isinstance(metadata, Mapping):
            raise FSMFailedError(
                "OnDiskFSM.open must return the metadata of the last commit as a mapping, got "
                f"{type(metadata).__name__}"
            )
        if VERSION_KEY in metadata:  # The state has a class version, but this class has none.
            raise code_mismatch(f"the state in {self.directory}", lacks_argument())
        record = metadata.get(POSITION_KEY)
        if record is None:
            return StatePosition()
        if not isinstance(record, bytes) or len(record) < _POSITION.size or not record[0]:
            raise CorruptStoreError(
                f"the position of the state in {self.directory} is corrupt: {record!r:.80}. Nothing was "
                f"changed. {REJOIN}"
            )
        if record[0] != _VERSION:
            raise NewerRecordError(
                f"the state in {self.directory} was written by a newer release of pyraft. Nothing was changed. "
                "Use that release"
            )
        self._position = record
        return decode_position(record)

    def commit(self, index: int, term: int, lineage: bytes) -> None:
        """Commit the pending changes as the state after the entry at ``index``."""
        self._position = _POSITION.pack(_VERSION, index, term) + lineage
        self.commit_again()

    def commit_again(self) -> None:
        """Commit at the position of the latest commit, after a change that no entry has made."""
        self._call("commit", self._state.commit, {POSITION_KEY: self._position})
        self._is_staged = False

    @contextmanager
    def staging(self) -> Iterator[None]:
        """Hold ``exclusive`` during a restore. ``sync`` fails until the restored state is committed or discarded."""
        with self.exclusive:
            self._is_staged = True
            try:
                yield
            except Exception as error:
                self._restore_failure = error
                raise

    def sync(self) -> None:
        """Make all commits durable. The caller must hold ``exclusive`` once the server's threads run.

        Raises:
            FSMFailedError: If this or an earlier call failed. After a failed fsync, the next one may succeed
                although the data is lost.
            RaftShutdownError: If the state is closed, or the FSM thread has exited during a restore.
        """
        if self._failure is not None:
            raise self._failure
        if not self._is_open or self._is_staged:
            raise RaftShutdownError(failure=self._restore_failure)
        self._call("sync", self._sync)

    def _sync(self) -> None:
        self._state.sync()
        # A sync of deleted files succeeds, and the server would then compact a log that it still needs.
        if os.stat(self.directory).st_ino != self._inode:
            raise FileNotFoundError(f"{self.directory} was replaced while the server was running")

    def reopen(self, index: int) -> None:
        """Discard a staged restore and return to the committed state, which is at ``index``."""
        self.close()
        found = self.open().last_index
        if found != index:
            raise FSMFailedError(
                f"the state in {self.directory} is at entry {found} instead of {index} after a restore was "
                "discarded. OnDiskFSM.restore must leave the old state intact until the next commit"
            )

    def close(self) -> None:
        """Close the state if it is open."""
        if self._is_open:
            self._is_open = self._is_staged = False
            self._call("close", self._state.close)

    def _call(self, name: str, method: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return method(*arguments)
        except BaseException as error:  # includes SystemExit: user code must not end the thread silently
            if name == "open" and isinstance(error, KeyboardInterrupt | CorruptStoreError):
                raise
            if isinstance(error, UpdateNeededError):
                self._failure = code_mismatch(f"the state in {self.directory}", error)
                raise self._failure from error
            advice = (
                "Fix the state machine and start the server again"
                if isinstance(error, ConfigError)
                else "Fix the cause, such as a full disk, and restart the server; it continues from the "
                "state's last commit. If the state is corrupt, see docs/operations/replace-a-disk.md"
            )
            self._failure = FSMFailedError(
                f"OnDiskFSM.{name} failed for the state in {self.directory} with {error!r}. {advice}"
            )
            raise self._failure from error


def read_to_end(source: BinaryIO) -> bool:
    """Read what ``FSM.restore`` left of ``source``, whose checksum is verified at its end.

    Return False if the state machine has closed the stream, so that it may be unverified.
    """
    if source.closed:
        return False
    while source.read(_CHUNK_BYTES):
        pass
    return True
