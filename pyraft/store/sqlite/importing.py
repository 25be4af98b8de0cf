"""Import an application's own SQLite database as the state of a ``SqliteFSM``.

The source of ``Raft.restore`` or ``pyraft restore`` may be a database instead of a backup. This module makes a
consistent copy of it, records the class version in the copy, and warns of broken foreign keys. The restore then loads
the copy as a snapshot. Only SQLite may open the original, because closing a file drops the process's locks on it.
"""

import errno
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, BinaryIO

from ..._fsm.capabilities import POSITION_KEY
from ..._fsm.databases import MAGIC, check_has_no_version, connect, find_database, peek_header, probe, refuse
from ...errors import SnapshotFailedError, StoreFullError
from ...snapshots.backup_file import can_rewind
from .._encoding.sql_text import quote
from ..domain.machine import all_versions
from .bookkeeping import record_version, recorded_version
from .database import CHUNK_BYTES
from .keys import has_keys
from .writer import METADATA

_FORMAT_OFFSET = 18  # The two bytes of the header that say whether the database uses a write-ahead log.
_WITHOUT_WAL, _WITH_WAL = b"\1\1", b"\2\2"
_PAGES_PER_STEP = 1024
_INSTRUCTIONS_PER_STEP = 100_000
_MAX_NAMED_TABLES = 3
_NO_JOURNAL = "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF"


@contextmanager
def open_database(
    fsm: Any,
    directory: str | None,
    source: Any,
    has_meta: bool,
    class_version: int | None,
    warn: Callable[[str], None],
    on_position: Callable[[bytes], None],
    check: Callable[[], None],
) -> Iterator[BinaryIO | None]:
    """Yield the database that ``Raft.restore`` imports from ``source``, or None to restore ``source`` as it is.

    Args:
        has_meta: Whether the caller has declared ``source`` to be a snapshot. Any state machine may use an
            SQLite file as its snapshot format.
        warn: Receives a warning for the caller of the restore.
        on_position: Receives the stored log position, if the file is a member's database.
        class_version: As for ``Raft.restore``. See ``copy_database`` for the other arguments and the errors.
    """
    path = find_database(source)
    versions = sorted(each.__pyraft_schema__.version for each in all_versions(fsm))
    needs_version = class_version is not None or versions != [1]
    header = b"" if path or (has_meta and not needs_version) else peek_header(source)
    if path is None and not header.startswith(MAGIC):
        check_has_no_version(class_version)
        yield None
    elif not has_meta and header.startswith(_WITH_WAL, _FORMAT_OFFSET):
        raise SnapshotFailedError(
            "cannot import an SQLite database in WAL mode from a stream, which lacks the rows in its -wal "
            "file. Nothing was changed. Pass its path to pyraft restore or Raft.restore"
        )
    else:
        with suppress(sqlite3.Error):  # An import may be the repair of a state that cannot be read.
            if not has_meta and has_keys(fsm.reader()):
                warn(
                    "the import drops the keys of call_once, unless the file is a copy of a member's database that "
                    "has them. A request that is repeated after the import runs again"
                )

        def inspect(copy: sqlite3.Connection) -> None:
            with suppress(sqlite3.Error):  # The application's own database lacks the table.
                query = f"SELECT value FROM {METADATA} WHERE key = ? AND typeof(value) = 'blob'"  # noqa: S608
                for (record,) in copy.execute(query, (POSITION_KEY,)).fetchall():
                    on_position(record)
            _warn_of_broken_keys(warn, check, copy)

        if path is None and not needs_version and can_rewind(source):
            # Restore the stream itself. SQLite cannot read a stream, so inspect a copy, which is gone before the
            # restore needs space. Ignore a failure, because the restore reports whatever is wrong with the file.
            with suppress(Exception), ExitStack() as rewind:
                rewind.callback(source.seek, source.tell())
                copy_database(source, directory, check, inspect).close()
            check()
            yield source
            return

        def prepare(copy: sqlite3.Connection) -> None:
            _settle_version(versions, class_version, copy)
            inspect(copy)

        with copy_database(path or source, directory, check, prepare) as copy:
            yield copy


def _warn_of_broken_keys(
    warn: Callable[[str], None], check: Callable[[], None], copy: sqlite3.Connection
) -> None:
    """Warn of the foreign keys that the application's connections have not enforced."""
    findings: list[str] = []
    copy.set_progress_handler(check, _INSTRUCTIONS_PER_STEP)  # If it raises, SQLite interrupts the statement.
    with suppress(sqlite3.Error, UnicodeError):  # The restore itself rejects a corrupt file.
        findings.extend(islice(_broken_keys(copy), _MAX_NAMED_TABLES))
    copy.set_progress_handler(None, 0)
    check()
    if findings:
        warn(
            "the database has broken foreign keys, which can make commands and migrations fail: "
            f"{'; '.join(findings)}. Run PRAGMA foreign_key_check on the file to find them all. Correct them with a "
            "command or, if nothing has been written since, import a corrected file"
        )


def _broken_keys(copy: sqlite3.Connection) -> Iterator[str]:
    """Describe the first problem of each table."""
    tables = copy.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage ORDER BY name")
    for (table,) in tables.fetchall():
        try:
            broken = copy.execute(f"PRAGMA foreign_key_check({quote(table)})").fetchone()
        except sqlite3.OperationalError as error:
            code = getattr(error, "sqlite_errorcode", 0)
            if code == sqlite3.SQLITE_ERROR:  # Usually, a key names no unique column.
                yield f"the keys of {table!r:.80} cannot be checked: {str(error)!r:.200}"
            elif code != sqlite3.SQLITE_ERROR_MISSING_COLLSEQ:  # ``configure`` may define the collation.
                raise
        else:
            if broken is not None:
                row = "a row" if broken[1] is None else f"row {broken[1]}"
                yield f"{row} of {table!r:.80} references a missing row of {broken[2]!r:.80}"


def _settle_version(versions: list[int], stated: int | None, copy: sqlite3.Connection) -> None:
    """Make the copy record one of the class's ``versions``, so that every member loads it as that version."""
    recorded, known = recorded_version(copy), ", ".join(map(str, versions))
    if recorded and stated and recorded != stated:
        refuse(
            f"it records class version {recorded}, not {stated}. Omit the version or, if you have converted the "
            f"data yourself, drop the table {METADATA} from the file"
        )
    if not (recorded or stated) and len(versions) > 1:
        refuse(  # A guess that is too low would run a migration a second time.
            f"it does not record which class version ({known}) its data belongs to. State it with class_version= "
            "(pyraft restore --class-version)"
        )
    version = recorded or stated or versions[0]
    if version not in versions:
        refuse(f"the leader lacks class version {version}; it has {known}. Deploy that class first")
    if recorded is None and version > 1:  # Version 1 needs no row.
        record_version(copy, version)


def copy_database(
    source: Path | BinaryIO,
    directory: str | None,
    check: Callable[[], None] = lambda: None,
    prepare: Callable[[sqlite3.Connection], None] = lambda copy: None,
) -> BinaryIO:
    """Return an unnamed file with every committed transaction of the database in ``source``.

    Args:
        directory: The directory for the copy, or None for the system's temporary directory.
        check: Called after each step. It raises to abort the copy.
        prepare: Called with the complete copy, which it may change.

    Raises:
        SnapshotFailedError: The database is corrupt, locked or unreadable, or the copy cannot be written.
        StoreFullError: There is no space for the copy.
    """
    try:
        with ExitStack() as undo, ExitStack() as connections:
            # The name is removed before the copy starts, so that a killed process leaves no data behind.
            with NamedTemporaryFile(dir=directory, prefix="import-") as named:
                copy = undo.enter_context(open(named.name, "rb+"))
                target = connections.enter_context(closing(sqlite3.Connection(named.name)))
                # This connection reads nothing before the copy is complete, so it adopts the copy's text encoding.
                finished = connections.enter_context(closing(sqlite3.Connection(named.name)))
                target.executescript(_NO_JOURNAL)
            if isinstance(source, Path):
                _back_up(source, target, check)
            else:
                _spool(source, copy, check)
            target.close()
            os.pwrite(copy.fileno(), _WITHOUT_WAL, _FORMAT_OFFSET)  # The server rejects uploads in WAL mode.
            finished.executescript(_NO_JOURNAL)
            prepare(finished)
            undo.pop_all()
    except (OSError, sqlite3.Error) as error:
        place = directory or "the temporary directory (TMPDIR)"
        name = repr(str(source)) if isinstance(source, Path) else "from the stream"
        failure = f"failed to copy the SQLite database {name} to {place}: {error}. Nothing was changed"
        if (
            getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL
            or getattr(error, "errno", 0) == errno.ENOSPC
        ):
            raise StoreFullError(f"{failure}. Free some space there") from error
        if isinstance(error, sqlite3.Error):
            failure += ". Stop its application, run PRAGMA quick_check on it with write access, and retry"
        raise SnapshotFailedError(failure) from error
    return copy


def _spool(source: BinaryIO, copy: BinaryIO, check: Callable[[], None]) -> None:
    page_bytes = int.from_bytes(peek_header(source)[16:18])
    while chunk := source.read(CHUNK_BYTES):
        copy.write(chunk)
        check()
    # A write would fill a partial last page with zeros. In the header, 1 stands for a page size of 65536.
    if copy.tell() % (page_bytes if page_bytes > 1 else 65536):
        raise sqlite3.DatabaseError("it is truncated")
    copy.flush()
    copy.seek(0)


def _back_up(path: Path, target: sqlite3.Connection, check: Callable[[], None]) -> None:
    before = path.stat()
    # For a closed database in WAL mode, even a reader creates -wal and -shm files and leaves them behind, or
    # fails in a read-only directory. WAL mode is the one that SQLite cannot open without locks.
    is_closed = not os.path.exists(f"{path}-wal") and probe(path, "nolock=1") == sqlite3.SQLITE_CANTOPEN
    with connect(path, f"immutable={is_closed:d}") as source:
        # Without a read transaction, every commit by the application would restart the copy.
        source.executescript("BEGIN; PRAGMA schema_version")
        [(page_bytes,)] = source.execute("PRAGMA page_size")
        if before.st_size % page_bytes:  # SQLite would fill the last page with zeros.
            raise sqlite3.DatabaseError("it is truncated")
        source.backup(target, pages=_PAGES_PER_STEP, progress=lambda *_: check())
    if is_closed and path.stat().st_mtime_ns != before.st_mtime_ns:
        raise sqlite3.OperationalError("it was opened and changed during the copy")
