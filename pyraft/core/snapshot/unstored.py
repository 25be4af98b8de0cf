"""A copy of the state outside the snapshot store, so that a server with a full disk can still be backed up."""

from collections.abc import Callable
from contextlib import suppress
from io import BytesIO
from typing import BinaryIO, cast
lazy from tempfile import TemporaryFile

from ..._util.fs import DISK_FULL
from ...errors import SnapshotFailedError, StoreFullError
from ...fsm import FSMSnapshot
from ...snapshots.base import SnapshotMeta, SnapshotSink
from ..apply.events import CapturedState
from ..apply.persist import release


def is_disk_full(error: BaseException | None) -> bool:
    """Return whether a full disk caused ``error``. A custom store may have raised a plain ``OSError``."""
    while error is not None:
        if isinstance(error, StoreFullError) or (isinstance(error, OSError) and error.errno in DISK_FULL):
            return True
        error = error.__cause__
    return False


def copy_unstored(
    captured: CapturedState,
    lineage: bytes,
    persist: Callable[[FSMSnapshot | bytes, SnapshotSink], int],
    fits_in_memory: bool,
) -> tuple[SnapshotMeta, BinaryIO]:
    """Copy and release ``captured``, and return the copy: in memory, or else in an unnamed temporary file.

    Raises:
        SnapshotFailedError: If the state machine or the temporary directory failed.
    """
    file: BinaryIO = BytesIO()
    try:
        if not fits_in_memory:
            file = cast(BinaryIO, TemporaryFile())  # noqa: SIM115  (the reader closes it)
        size = persist(captured.state, SpoolSink(file))
        file.seek(0)
    except BaseException as error:  # includes SystemExit, because persist() runs user code
        SpoolSink(file).cancel()
        raise SnapshotFailedError(
            f"the disk is too full for a snapshot, and a temporary copy of the state failed too: {error!r}. Free "
            "up disk space, or restart the server with TMPDIR on another disk"
        ) from error
    finally:
        release(captured)
    index, term = captured.index, captured.term
    members = captured.configuration, captured.configuration_index
    return SnapshotMeta(f"{term}-{index}-unstored", index, term, *members, size, lineage=lineage), file


class SpoolSink(SnapshotSink):
    """A sink for the temporary copy of a state, whose size must be known before a backup can begin."""

    id = "unstored"

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def write(self, data: bytes) -> int:
        return self._file.write(data)

    def close(self) -> None:
        pass

    def cancel(self) -> None:
        with suppress(OSError):  # Closing writes the buffer once more.
            self._file.close()
