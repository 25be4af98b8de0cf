"""Recognizing an SQLite database in the source of a restore, which only an ``SqliteFSM`` can import.

Only SQLite may open such a file. Closing any other descriptor of it would drop the POSIX locks of the
application's connections in this process, after which another process can corrupt the database.
"""

import io
import os
import sqlite3
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import quote

from ..errors import SnapshotFailedError, UnsupportedProtocolError
from ..snapshots.backup_file import can_rewind

MAGIC = b"SQLite format 3\0"
_HEADER_BYTES = 100


def refuse_database(
    name: str, source: Any, has_meta: bool, class_version: int | None, check: Callable[[], None]
) -> nullcontext[None]:
    """Raise SnapshotFailedError if ``source`` is a database, because the state machine ``name`` cannot import it.

    This stands in for ``Capabilities.open_database``, so it takes ``check`` and returns a context. ``has_meta`` means
    that the caller of ``Raft.restore`` has declared ``source`` to be a snapshot, which may use SQLite's format.
    """
    is_database = not has_meta and find_database(source) is not None
    if not is_database and (not has_meta or class_version is not None):
        is_database = peek_header(source).startswith(MAGIC)
    if is_database:
        raise SnapshotFailedError(
            f"cannot import an SQLite database: the cluster's state machine is {name}, not an SqliteFSM. "
            "Nothing was changed. Use a cluster that runs an SqliteFSM, or a file that pyraft backup wrote"
        )
    check_has_no_version(class_version)
    return nullcontext()


def check_has_no_version(class_version: int | None) -> None:
    if class_version is not None:
        refuse("only an SQLite database takes a class version, and a backup records its own. Omit it")


def refuse(reason: str) -> NoReturn:
    # The HTTP route of a restore reads ``__cause__`` to tell an unsuitable file from a corrupt one.
    cause = UnsupportedProtocolError(reason)
    raise SnapshotFailedError(f"cannot import this file: {reason}. Nothing was changed") from cause


def find_database(source: Any) -> Path | None:
    """Return the real path of ``source``, a path or an open file, if it is an SQLite database."""
    with suppress(OSError, ValueError):
        name = source if isinstance(source, str) else _name_of(source)
        # SQLite would take an empty file for an empty database, and would consume the start of a pipe.
        if name and os.path.isfile(name) and os.path.getsize(name) >= _HEADER_BYTES:
            path = Path(name).resolve()
            if probe(path, "immutable=1") not in (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CANTOPEN):
                return path
    return None


def read_only_uri(path: Path) -> str:
    # Path.as_uri() imports modules, which a server's threads must not do.
    return f"file://{quote(bytes(path))}?mode=ro"


def connect(path: Path, option: str) -> closing[sqlite3.Connection]:
    return closing(sqlite3.Connection(f"{read_only_uri(path)}&{option}", uri=True))


def probe(path: Path, option: str) -> int:
    """Return SQLite's primary result code for reading the header of ``path``."""
    try:
        with connect(path, option) as connection:
            connection.execute("PRAGMA schema_version").fetchall()
    except sqlite3.Error as error:
        return error.sqlite_errorcode & 0xFF
    return sqlite3.SQLITE_OK


def _name_of(file: Any) -> str | None:
    """Return the current name of a plain file that is positioned at its start."""
    if isinstance(getattr(file, "raw", file), io.FileIO) and not file.tell():
        # The file's own name may be a descriptor, or relative to an earlier working directory.
        for name in (file.name, f"/proc/self/fd/{file.fileno()}"):
            with suppress(OSError, TypeError):
                real = os.path.realpath(os.fsdecode(name))
                if os.path.samestat(os.stat(real), os.fstat(file.fileno())):
                    return real
    return None


def peek_header(file: Any) -> bytes:
    """Return the first bytes of an open file without consuming them, or no bytes if that is impossible."""
    with suppress(Exception):  # A user-provided file may raise anything, which the restore then reports.
        if can_rewind(file):
            offset, header = file.tell(), file.read(_HEADER_BYTES)
            file.seek(offset)
            return bytes(header)
        if file.seekable():  # A compressed stream would lose what is read from it.
            return bytes(file.peek(_HEADER_BYTES)[:_HEADER_BYTES])
    return b""
