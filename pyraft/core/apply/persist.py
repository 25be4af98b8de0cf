"""Writing a captured FSM state to a durable snapshot."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, BinaryIO

from ...errors import RaftError, SnapshotFailedError, StorageError
from ...fsm import FSMSnapshot
from ...snapshots.base import SnapshotMeta, SnapshotSink, SnapshotStore
from ...transport.base import Transport

if TYPE_CHECKING:
    from .events import CapturedState

_CHUNK_BYTES = 256 * 1024

_log = logging.getLogger(__name__)


def write_snapshot(
    store: SnapshotStore, captured: CapturedState, transport: Transport, lineage: bytes
) -> SnapshotMeta:
    """Write ``captured`` to a new snapshot in ``store``, and return once it is durable.

    The captured state is released whether or not the write succeeds.

    Args:
        lineage: The log checksums up to the captured index. See ``SnapshotMeta``.

    Raises:
        SnapshotFailedError: If the FSM failed to write its state. No snapshot is stored.
        StorageError: If the disk failed. No snapshot is stored.
    """
    try:
        return _write(store, captured, transport, lineage)
    finally:
        release(captured)


def _write(
    store: SnapshotStore, captured: CapturedState, transport: Transport, lineage: bytes
) -> SnapshotMeta:
    try:
        sink = _CountingSink(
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
        raise StorageError(f"the snapshot store failed to create a snapshot: {error}") from error
    try:
        _persist(captured.state, sink)
        sink.complete(lineage)
    except BaseException as error:  # includes SystemExit: user code must not end this thread
        cancel(sink)
        if isinstance(error, RaftError | KeyboardInterrupt):
            raise
        raise SnapshotFailedError(
            f"failed to write the snapshot at entry {captured.index}: {error!r}. The server keeps running, "
            "but its log grows until a snapshot succeeds"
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


def release(captured: CapturedState) -> None:
    """Release the state in ``captured``. Errors are logged, not raised."""
    release_state(captured.state)


def release_state(state: FSMSnapshot | bytes) -> None:
    """Let the FSM free a captured state. Errors are logged, not raised."""
    try:
        if isinstance(state, FSMSnapshot):
            state.release()
    except KeyboardInterrupt:
        raise
    except BaseException:
        _log.exception("FSMSnapshot.release failed; ignoring the error")


def cancel(sink: SnapshotSink) -> None:
    """Discard an incomplete snapshot. Errors are logged, not raised."""
    try:
        sink.cancel()
    except Exception:
        _log.exception("failed to remove an incomplete snapshot id=%s", sink.id)


def copy_all(source: BinaryIO, sink: SnapshotSink, size: int, check: Callable[[], None]) -> int:
    """Copy ``source`` to ``sink``, and return the number of bytes copied.

    Args:
        check: Called before each chunk. It raises to abort the copy.

    Raises:
        SnapshotFailedError: If ``source`` cannot be read or does not contain exactly ``size`` bytes.
        StorageError: If ``sink`` cannot be written.
    """
    copied = 0
    while copied <= size:
        check()
        try:
            chunk = source.read(_CHUNK_BYTES)
        except RaftError:  # from a backup reader, whose message is more specific
            raise
        except BaseException as error:
            raise SnapshotFailedError(
                f"failed to read the snapshot after {copied} bytes: {error!r}"
            ) from error
        if not chunk:
            break
        if not isinstance(chunk, bytes | bytearray | memoryview):
            raise SnapshotFailedError(
                f"the snapshot reader returned {type(chunk).__name__} instead of bytes; open the file in "
                "binary mode"
            )
        sink.write(chunk)
        copied += len(chunk)
    if copied != size:
        count = f"more than {size}" if copied > size else str(copied)
        raise SnapshotFailedError(
            f"the snapshot has {count} bytes but its metadata says {size}: it is truncated, or the metadata "
            "belongs to another snapshot. Nothing was changed"
        )
    return copied


def persist(state: FSMSnapshot | bytes, sink: SnapshotSink) -> int:
    """Write ``state`` to ``sink`` and return the number of bytes. The caller closes or cancels the sink.

    Exceptions from ``FSMSnapshot.persist`` propagate.

    Raises:
        SnapshotFailedError: If the FSM wrote nothing.
    """
    counting = _CountingSink(sink)
    _persist(state, counting)
    return counting.size


def _persist(state: FSMSnapshot | bytes, sink: _CountingSink) -> None:
    if isinstance(state, bytes):
        sink.write(state)
        return
    state.persist(sink)
    if not sink.size:
        raise SnapshotFailedError(
            "FSMSnapshot.persist wrote nothing. Write the entire state with sink.write(); even an empty "
            "state needs some bytes that restore() can read"
        )


class _CountingSink(SnapshotSink):
    """The sink that the FSM writes to. It counts bytes and makes ``close`` optional.

    Closing it does not publish the snapshot. ``persist()`` may still fail afterward, or may be closing the
    sink because it is failing, and a partial state would then become the newest snapshot.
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
            data = memoryview(data).cast("B")  # for a buffer of wider items, len() is not the size in bytes
        self._sink.write(data)
        self.size += len(data)
        return len(data)

    def flush(self) -> None:
        self._sink.flush()

    def close(self) -> None:
        self._closed = True

    def complete(self, lineage: bytes) -> None:
        """Publish the snapshot after ``persist()`` has returned."""
        self._sink.lineage = lineage
        self._sink.close()

    def cancel(self) -> None:
        self._sink.cancel()
