"""Verification of a stopped server's database, without the application's code and without changing a file."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from pathlib import Path

from ...errors import CorruptStoreError, StorageError
from .database import PAGE_FINDING, find_corruption
from .fsm import _CURRENT, _FILE
from .reader import read_only_uri
from .writer import METADATA

_CORRUPT = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_UNDEFINED = re.compile(
    r"no such collation sequence: (?P<collation>.+)|unknown function: (?P<function>.+)\(\)"
)


def read_stopped(directory: Path, *, verify: bool) -> dict[bytes, bytes] | None:
    """Return the metadata that ``SqliteFSM.open`` would return, or None if it cannot be determined.

    The result is None for the directory of another state machine, and for a write-ahead log without its
    index, which SQLite reads only if it may create that file.

    Args:
        verify: Whether to also check the structure of the entire database.

    Raises:
        CorruptStoreError: The database is corrupt.
        StorageError: The database cannot be read.
    """
    try:
        path = _find_database(directory)
        if path is None:
            return None
        if not _size(path):
            return {}
        if not _size(Path(f"{path}-wal")):
            return _read(path, "immutable=1", verify)
        return _read(path, "readonly_shm=1", verify) if Path(f"{path}-shm").exists() else None
    except (OSError, sqlite3.Error) as error:
        if getattr(error, "sqlite_errorcode", 0) & 0xFF in _CORRUPT:
            raise CorruptStoreError(f"the database in {directory} is corrupt: {error}") from error
        raise StorageError(f"cannot read the database in {directory}: {error}") from error


def _find_database(directory: Path) -> Path | None:
    if not any(_FILE.fullmatch(file.name) for file in directory.iterdir()):
        return None
    pointer = directory / _CURRENT
    match = _FILE.fullmatch(pointer.read_text("latin-1").strip()) if pointer.exists() else None
    if match is None:
        raise CorruptStoreError(f"{pointer}, which names the database file, is missing or corrupt")
    return directory / match[1]


def _read(path: Path, option: str, verify: bool) -> dict[bytes, bytes]:
    with closing(sqlite3.connect(f"{read_only_uri(path.absolute())}&{option}", uri=True)) as db:
        if verify:
            _verify(db, path)
        if not db.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (METADATA,)).fetchall():
            return {}
        return dict(db.execute(f"SELECT key, value FROM {METADATA} WHERE typeof(key) = 'blob'"))  # noqa: S608


def _verify(db: sqlite3.Connection, path: Path) -> None:
    """Check the database, with placeholders for the collations and functions that the application registers."""
    replaced: set[str] = set()
    while True:
        try:
            finding = find_corruption(db.cursor())
            break
        except sqlite3.OperationalError as error:
            missing = _UNDEFINED.fullmatch(str(error))
            if missing is None or missing[0] in replaced:
                raise
            replaced.add(missing[0])
            if missing["collation"]:
                db.create_collation(missing["collation"], lambda *_: 0)
            else:
                db.create_function(missing["function"], -1, lambda *_: 0, deterministic=True)
    # A placeholder's value may violate a constraint.
    if finding and (not replaced or finding.startswith(PAGE_FINDING)):
        raise CorruptStoreError(f"{path} is corrupt: {finding}")


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0
