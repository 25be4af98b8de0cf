"""The ``export`` command, which prints the keys of a cluster or of a backup as JSON Lines.

The lines go to a temporary file first. A transfer that fails can thus start over on another member, and a
corrupt backup prints nothing.
"""

import json
import os
import shutil
import sys
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from tempfile import SpooledTemporaryFile, TemporaryFile
from typing import IO, Any, BinaryIO
from urllib.parse import urlencode

from ...errors import CorruptStoreError, RaftError, SnapshotFailedError, UnsupportedProtocolError
from ...snapshots.backup_file import PIECE_BYTES, read_backup
from ...store._keys import snapshot as store_snapshot
from ...store._keys.export_format import encode_line
from ...store._sessions import snapshot as session_snapshot
from ...store.changes import Cell
from ..cluster import ClusterClient, RejectedError, checked_text
from ..exit_codes import CORRUPT, NOT_APPLIED, SUCCESS, USAGE, ExitError
from ..output import ProgressLine, print_safely, print_server_warning, printable

_IDLE_TIMEOUT = 60.0
_RETRY_DELAY = 0.2
_MEMORY_BYTES = 256 << 20
"""A smaller list stays in memory, because a container may have no writable directory."""


def export(options: Namespace) -> int:
    """Print the keys that start with the prefix, as they were at one log index."""
    prefix = checked_text("the prefix", options.prefix)
    with _explain_full_disk(), TemporaryFile() as spool:
        index = _read_backup(options.backup, prefix, spool) if options.backup else _download(options, spool)
        spool.seek(0)
        # Avoid parsing: a line ends with ``true`` if the key is ephemeral, a number if it has a ttl, or else a string.
        kinds = Counter(
            "ephemeral" if line.endswith(b"true}\n") else "permanent" if line.endswith(b'"}\n') else "ttl"
            for line in spool
        )
        spool.seek(0)
        shutil.copyfileobj(spool, sys.stdout.buffer)
        sys.stdout.buffer.flush()
    summary = f"exported {count_keys(kinds.total())} as of entry {index}"
    if kinds["ttl"]:
        summary += f"; {kinds['ttl']} with a ttl"
    if kinds["ephemeral"]:
        summary += f"; {kinds['ephemeral']} ephemeral, which `pyraft import` skips"
    if not kinds and not options.backup and os.path.isfile(prefix):
        summary += f"; to read the file {printable(prefix)!r}, pass it with --backup"
    print_safely(summary, sys.stderr)
    return SUCCESS


def read_entries(options: Namespace) -> Iterator[dict[str, Any]]:
    """Yield the keys that start with the prefix as ``GET /v1/keys`` lists them, but all as of one log index."""
    with SpooledTemporaryFile(_MEMORY_BYTES) as spool:
        with _explain_full_disk():
            _download(options, spool)
        spool.seek(0)
        for entry in map(json.loads, spool):
            entry.pop("ephemeral", None)
            yield entry


def count_keys(count: int) -> str:
    return f"{count} key{'' if count == 1 else 's'}"


@contextmanager
def _explain_full_disk() -> Iterator[None]:
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as error:
        raise ExitError(
            NOT_APPLIED, f"the export is incomplete: {error}. Both $TMPDIR and the output need space for it"
        ) from error


def _download(options: Namespace, spool: IO[bytes]) -> int:
    """Write a complete export to ``spool``, and return its log index."""
    client = ClusterClient(options)
    query = {"prefix": options.prefix, "max_age": options.max_age, "timeout": options.timeout / 2}
    deadline = None
    while True:
        spool.seek(0)
        spool.truncate()
        is_started = False
        try:
            with client.download(f"/v1/export?{urlencode(query)}", _IDLE_TIMEOUT) as response:
                total, index = (response.headers.get(name, "") for name in ("pyraft-keys", "pyraft-index"))
                if not total.isdecimal() or not index.isdecimal():
                    raise ExitError(
                        USAGE, "the response is not an export; check that --servers lists pyraft servers"
                    )
                is_started, received = True, 0
                with ProgressLine("export", int(total), count_keys, logs=True) as progress:
                    for chunk in iter(partial(_read, response), b""):
                        spool.write(chunk)
                        received += (lines := chunk.count(b"\n"))
                        progress.add(lines)
            if received == int(total):
                print_server_warning(response.headers)
                return int(index)
            raise ExitError(NOT_APPLIED, f"the export was cut off after {received} of {total} keys")
        except RejectedError as error:
            if "unknown path" not in str(error):
                raise
            raise ExitError(
                USAGE, f"{error}. The server is too old to export; take a backup and use --backup FILE"
            ) from error
        except ExitError as error:
            deadline = deadline or time.monotonic() + options.timeout
            if not is_started or time.monotonic() >= deadline:
                raise
            print_safely(f"pyraft: {printable(str(error))}; starting over", sys.stderr)
            time.sleep(_RETRY_DELAY)


def _read(response: BinaryIO) -> bytes:
    try:
        return response.read(64 * 1024)
    except OSError as error:
        raise ExitError(NOT_APPLIED, f"the export was cut off: {error}") from error


def _read_backup(path: str, prefix: str, spool: BinaryIO) -> int:
    """Write the export of a backup to ``spool``, and return the backup's log index."""
    try:
        file = open(path, "rb")  # noqa: SIM115  (closed below; the handler covers only the open)
    except OSError as error:
        raise ExitError(USAGE, f"failed to read {printable(path)}: {error.strerror}") from error
    try:
        with file:
            meta, state = read_backup(file)
            with ProgressLine("export", meta.size, logs=True) as progress:
                state = progress.wrap(state)
                try:
                    for key, cell, ttl in _keys(state):
                        if key.startswith(prefix):
                            spool.write(encode_line(key, cell, ttl))
                except CorruptStoreError, UnsupportedProtocolError:
                    _verify_checksum(state)  # A wrong checksum explains the error, and replaces it.
                    raise
                _verify_checksum(state)
    except (SnapshotFailedError, CorruptStoreError) as error:
        raise ExitError(CORRUPT, f"{printable(path)}: {error}") from error
    except RaftError as error:
        raise ExitError(USAGE, f"{printable(path)}: {error}") from error
    return meta.index


def _verify_checksum(state: BinaryIO) -> None:
    while state.read(PIECE_BYTES):
        pass


def _keys(state: BinaryIO) -> Iterator[tuple[str, Cell, float | None]]:
    table, store = session_snapshot.read_store(state)
    ttls = table.key_ttls()
    for key, cell in store_snapshot.read_keys(store):
        yield key, cell, ttls.get(cell[2])  # A cell is a value, its revision and its session.
