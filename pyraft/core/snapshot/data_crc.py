"""The CRC-64 of a snapshot's data, which the leader needs before it sends the snapshot to a peer.

hashicorp/raft's protocol has no room for a checksum after the data. Unless the store already has the checksum, the
data is therefore read twice: by rewinding the stream, or else from a second stream.
"""

import io
from collections.abc import Callable
from contextlib import suppress
from typing import BinaryIO

from ...errors import RaftError, StorageError, TransportError
from ...snapshots.base import SnapshotMeta
lazy from ..._util.checksums import crc64

_READ_BYTES = 512 * 1024
_PLAIN_STREAMS = io.BytesIO, io.FileIO, io.BufferedReader, io.BufferedRandom
"""The types that can be read twice with ``seek``. A store's own wrapper might not reset its checksum or buffer."""


def data_crc(
    meta: SnapshotMeta, source: BinaryIO, open_again: Callable[[], BinaryIO], is_wanted: Callable[[], bool]
) -> int:
    """Return the CRC-64 of the bytes that ``source`` has yet to return, without consuming them.

    Args:
        open_again: Returns a second stream of the same bytes. It is the last resort, because it may download them.
        is_wanted: Returns False once the transfer is canceled.

    Raises:
        RaftError: If the snapshot cannot be read, or the transfer was canceled.
    """
    try:
        if (stored := _stored_crc(source, meta.size)) is not None:
            return stored
        if type(source) in _PLAIN_STREAMS and source.seekable():
            start = source.tell()
            crc = _read_crc(source, meta.size, is_wanted)
            source.seek(start)
            return crc
        second = open_again()
        second.__enter__()
        try:
            return _read_crc(second, meta.size, is_wanted)
        finally:
            with suppress(Exception):  # Unlike in a ``with`` block, a failed close must not fail the read.
                second.__exit__(None, None, None)
    except RaftError:
        raise
    except Exception as error:
        raise StorageError(f"failed to read snapshot {meta.id}: {error!r}") from error


def _stored_crc(source: BinaryIO, size: int) -> int | None:
    """Return the checksum that ``FileSnapshotStore`` offers in ``_pyraft_crc64``, unless its stream is wrapped."""
    raw: object = source.raw if type(source) is io.BufferedReader else source
    find: Callable[[object, int], int | None] | None = getattr(type(raw), "_pyraft_crc64", None)
    return None if find is None else find(raw, size)


def _read_crc(source: BinaryIO, size: int, is_wanted: Callable[[], bool]) -> int:
    crc = 0
    while size and (chunk := source.read(min(size, _READ_BYTES))):
        if not is_wanted():
            raise TransportError("the transfer was canceled")
        crc, size = crc64(bytes(chunk), crc), size - len(chunk)
    return crc
