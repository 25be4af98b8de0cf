"""The interfaces of the state machine that an application implements."""

from __future__ import annotations

import errno
import inspect
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, BinaryIO

from .errors import ConfigError

if TYPE_CHECKING:
    from .configuration import Configuration
    from .log import Log
    from .snapshots.base import SnapshotSink

_SERVER_ERRNOS = frozenset(
    {
        errno.EIO,
        errno.ENOSPC,
        errno.EDQUOT,
        errno.EROFS,
        errno.EMFILE,
        errno.ENFILE,
        errno.ENOMEM,
    }
)


class FSM(ABC):
    """The application's finite state machine, to which pyraft applies committed commands.

    pyraft calls its methods from one thread, in log order. Every server calls ``apply`` for every committed
    command. After a restart, a server restores the latest snapshot and applies the later commands again, so
    each start needs a new instance.
    """

    @abstractmethod
    def apply(self, log: Log) -> Any:
        """Apply a committed command to the state and return the result for the caller of ``Raft.apply``.

        This method runs on the ``pyraft-<id>-fsm`` thread and must be deterministic: its effect and result
        may depend only on the state and the command. Do not read the clock, use randomness, iterate over a
        set or make any call whose result could differ between servers.

        Raise an exception to report an application error. The caller receives it through the future, and the
        server continues with the next command. Exceptions must be as deterministic as results. An error that
        is specific to this server (see ``is_fatal``) stops the server with FSMFailedError, because its state
        would otherwise diverge silently.

        Args:
            log: The committed entry. ``log.data`` is the command.
        """

    @abstractmethod
    def snapshot(self) -> FSMSnapshot | bytes:
        """Capture the current state.

        This method runs on the FSM thread and should return quickly, because no commands are applied in the
        meantime.

        Returns:
            The serialized state, or an ``FSMSnapshot`` that is written later on another thread while commands
            continue to be applied.
        """

    @abstractmethod
    def restore(self, source: BinaryIO) -> None:
        """Replace the entire state with the snapshot in ``source``.

        This method runs on the FSM thread, never concurrently with ``apply``. Read ``source`` sequentially,
        because it may not support ``seek``.
        """

    def is_fatal(self, error: Exception) -> bool:
        """Return whether an exception raised by ``apply`` is specific to this server.

        If so, the server stops with FSMFailedError. By default, the fatal errors are MemoryError and any
        OSError that indicates a full or failing disk, or a lack of memory or file descriptors.
        """
        if isinstance(error, MemoryError):
            return True
        return isinstance(error, OSError) and error.errno in _SERVER_ERRNOS


class BatchingFSM(FSM):
    """A state machine that applies several committed commands in one call."""

    @abstractmethod
    def apply_batch(self, logs: Sequence[Log]) -> Sequence[Any]:
        """Apply ``logs`` in order and return one result for each entry.

        A result that is an exception instance is delivered as that command's error. If this method raises or
        returns the wrong number of results, the server stops with FSMFailedError.
        """

    def apply(self, log: Log) -> Any:
        """Apply a single command as a batch of one."""
        return self.apply_batch([log])[0]


class ConfigurationStore(FSM):
    """A state machine that is also notified of every committed configuration, in log order."""

    @abstractmethod
    def store_configuration(self, index: int, configuration: Configuration) -> None:
        """Record the configuration that was committed at ``index``. This method runs on the FSM thread."""


class BackupRewriter(FSM):
    """A state machine that adjusts a backup before the cluster adopts it.

    This interface is internal. ``Sessions`` implements it.
    """

    @abstractmethod
    def restore_backup(self, source: BinaryIO, index: int) -> bool:
        """Replace the state as ``restore`` does, adjust it, and return whether the adjustment changed it.

        This method is called on the FSM thread, and only on the leader that runs ``Raft.restore``. If it
        returns True, every server receives a new snapshot of the adjusted state in place of the backup.

        Args:
            source: The snapshot data of the backup.
            index: The log index that the restored state will have.
        """


def check_plain_methods(fsm: FSM) -> None:
    """Raise ConfigError if a method of ``fsm`` is a coroutine function or a generator function.

    Calling such a method does not run its body, so commands would be acknowledged without any effect.
    """
    names = ["apply", "snapshot", "restore", "is_fatal"]
    if isinstance(fsm, BatchingFSM):
        names.append("apply_batch")
    if isinstance(fsm, ConfigurationStore):
        names.append("store_configuration")
    for name in names:
        method = getattr(fsm, name)
        kinds = inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction
        if any(is_kind(method) for is_kind in kinds):
            raise ConfigError(
                f"{type(fsm).__name__}.{name} must be a plain function, because pyraft calls it on a thread "
                "without an event loop. Define it without async or yield"
            )


class FSMSnapshot(ABC):
    """A point-in-time copy of the state that can be written while later commands are applied."""

    @abstractmethod
    def persist(self, sink: SnapshotSink) -> None:
        """Write the captured state to ``sink``.

        This method is called once, on the ``pyraft-<id>-snap`` thread. Write at least one byte even if the
        state is empty: an empty snapshot is rejected because it usually indicates a missing write.
        """

    def release(self) -> None:  # noqa: B027  (optional to override)
        """Free the captured state. This method is always called once, whether or not ``persist`` was called."""
