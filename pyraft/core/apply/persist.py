"""From a captured state to a durable snapshot."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, BinaryIO

from ...errors import RaftError, SnapshotFailedError, StorageError
from ...fsm import FSMSnapshot
from ...snapshots.base import SnapshotMeta, SnapshotSink, SnapshotStore
from ...transport.base import Transport

if TYPE_CHECKING:
    from .events import Captured

_CHUNK_BYTES = 256 * 1024

_log = logging.getLogger(__name__)


def write_snapshot(
    store: SnapshotStore, captured: Captured, transport: Transport, lineage: bytes
) -> SnapshotMeta:
    """Write ``captured`` into a new snapshot of ``store``, durable on return; release it in any case.

    Args:
        lineage: of the log up to there (SnapshotMeta).

    Raises:
        SnapshotFailedError: the FSM could not write its state; nothing is kept.
        StorageError: the disk failed; nothing is kept.
    """
    try:
        return _write(store, captured, transport, lineage)
    finally:
        release(captured)


def _write(store: SnapshotStore, captured: Captured, transport: Transport, lineage: bytes) -> SnapshotMeta:
    try:
        sink = _Counting(
            store.create(
                1,
                captured.index,
                captured.term,
                captured.configuration,
                captured.configuration_index,
                transport,
            )
        )
    except RaftError:
        raise
    except Exception as error:
        raise StorageError(f"the snapshot store could not begin a snapshot: {error}") from error
    try:
        _persist(captured.state, sink)
        sink.complete(lineage)
    except BaseException as error:  # SystemExit, too: the thread is not the FSM's to end
        cancel(sink)
        if isinstance(error, RaftError | KeyboardInterrupt):
            raise
        raise SnapshotFailedError(
            f"the snapshot of entry {captured.index} could not be written: {error!r}. The server goes on without "
            f"it, and its log grows"
        ) from error
    return SnapshotMeta(
        sink.id,
        captured.index,
        captured.term,
        captured.configuration,
        captured.configuration_index,
        sink.size,
        lineage=lineage,
    )


def release(captured: Captured) -> None:
    """As ``release_state``."""
    release_state(captured.state)


def release_state(state: FSMSnapshot | bytes) -> None:
    """Let the FSM free what it captured; what goes wrong then is only logged."""
    try:
        if isinstance(state, FSMSnapshot):
            state.release()
    except KeyboardInterrupt:
        raise
    except BaseException:
        _log.exception("FSMSnapshot.release failed; nobody else is affected")


def cancel(sink: SnapshotSink) -> None:
    """Drop a snapshot that will not be completed; what goes wrong then is only logged."""
    try:
        sink.cancel()
    except Exception:
        _log.exception("a snapshot that failed could not be removed id=%s", sink.id)


def copy_all(source: BinaryIO, sink: SnapshotSink, size: int, check: Callable[[], None]) -> int:
    """Write all that ``source`` reads to ``sink``; return how much that was.

    Args:
        check: called before each piece; what it raises ends this.

    Raises:
        SnapshotFailedError: it cannot be read, or is not ``size`` bytes.
        StorageError: it cannot be written.
    """
    copied = 0
    while copied <= size:
        check()
        try:
            chunk = source.read(_CHUNK_BYTES)
        except RaftError:  # of a backup, which says more
            raise
        except BaseException as error:
            raise SnapshotFailedError(
                f"the snapshot could not be read after {copied} bytes: {error!r}"
            ) from error
        if not chunk:
            break
        if not isinstance(chunk, bytes | bytearray | memoryview):
            raise SnapshotFailedError(
                f"the snapshot's reader gives {type(chunk).__name__} and not bytes: open the file in binary mode"
            )
        sink.write(chunk)
        copied += len(chunk)
    if copied != size:
        count = f"more than {size}" if copied > size else str(copied)
        raise SnapshotFailedError(
            f"the snapshot has {count} bytes and its description says {size}: it is cut off, or they do not belong "
            f"together. Nothing has changed"
        )
    return copied


def persist(state: FSMSnapshot | bytes, sink: SnapshotSink) -> int:
    """Write ``state`` to ``sink``, which the caller closes or cancels; return the number of bytes.

    Raises:
        SnapshotFailedError: the FSM wrote nothing; or whatever it raises.
    """
    counting = _Counting(sink)
    _persist(state, counting)
    return counting.size


def _persist(state: FSMSnapshot | bytes, sink: _Counting) -> None:
    if isinstance(state, bytes):
        sink.write(state)
        return
    state.persist(sink)
    if not sink.size:
        raise SnapshotFailedError(
            "FSMSnapshot.persist wrote nothing: write the whole state with sink.write(); an empty state needs some "
            "bytes, too, that restore() understands"
        )


class _Counting(SnapshotSink):
    """What an FSM writes to: counts, and lets it close the sink early or not at all.

    An early close must not show the snapshot: persist() may still fail, or be failing, and half a
    state would be the newest one.
    """

    def __init__(self, sink: SnapshotSink) -> None:
        self._sink = sink
        self._closed = False
        self.size = 0

    @property
    def id(self) -> str:
        return self._sink.id

    def write(self, data: bytes) -> int:
        if self._closed:
            raise SnapshotFailedError("FSMSnapshot.persist wrote to its sink after closing it")
        if not isinstance(data, bytes):
            data = memoryview(data).cast("B")  # of numbers, len() would not count the bytes
        self._sink.write(data)
        self.size += len(data)
        return len(data)

    def flush(self) -> None:
        self._sink.flush()

    def close(self) -> None:
        self._closed = True

    def complete(self, lineage: bytes) -> None:
        """Persist() is through: now show it."""
        self._sink.lineage = lineage
        self._sink.close()

    def cancel(self) -> None:
        self._sink.cancel()
