"""A backup: the whole state of a cluster in one file that can be checked without a server.

::

    pyraft backup 1                                             what it is, and the version of this form
    {"index": 7, "term": 2, "members": [...], ..., "bytes": 5}  one line of JSON; unknown keys are passed over
    ...                                                         what the FSM wrote, so many bytes
    crc64 0123456789abcdef                                      CRC-64/XZ of all before this line, on a line of its own

Nothing here needs a running server, nor more memory than a piece of the file.
"""

from __future__ import annotations

import errno
import io
import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, TypeAlias, cast

from ..configuration import Configuration, Server, Suffrage, check_configuration
from ..errors import ConfigError, RaftError, SnapshotFailedError
from ..runtime.fs import sync_directory, sync_file
from ._crc64 import crc64
from .base import SnapshotMeta

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MAGIC = b"pyraft backup "
VERSION = 1

PIECE_BYTES = 512 * 1024
_LARGEST_LINE = 64 << 20  # of a cluster of a million servers
_LARGEST_NUMBER = (1 << 64) - 1
_UNFINISHED = ".unfinished"
_COMPRESSED = (b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd")
"""What files of gzip, bzip2, xz and zstd begin with."""

Source: TypeAlias = "str | os.PathLike[str] | BinaryIO"


def check_backup(source: Source, check: Callable[[], None] = lambda: None) -> SnapshotMeta:
    """Read a backup from its beginning to its end; return what it covers.

    Args:
        check: called before each piece; what it raises ends this.

    Raises:
        SnapshotFailedError: it is damaged, cut off, or no backup.
        ConfigError: there is no such file.
    """
    with opened(source) as file:
        meta, state = read_backup(file)
        while state.read(PIECE_BYTES):
            check()
        return meta


def read_backup(file: BinaryIO) -> tuple[SnapshotMeta, BinaryIO]:
    """What a backup covers, and a reader of the state in it.

    The reader checks as it reads: instead of the last bytes of a damaged file it raises.  Only
    ``check_backup`` tells before the first.

    Raises:
        SnapshotFailedError: as ``check_backup``, here and from the reader.
    """
    name = _name_of(file)
    first = _line(file, name, len(MAGIC) + 20)
    if not first.startswith(MAGIC):
        hint = "; it is compressed: unpack it first" if first.startswith(_COMPRESSED) else ""
        raise SnapshotFailedError(f"{name} is no backup of pyraft's: it begins with {first[:40]!r}{hint}")
    if first != MAGIC + b"%d\n" % VERSION:
        raise SnapshotFailedError(
            f"{name} begins with {first[:40]!r}, and this version of pyraft reads backups of version {VERSION} only: "
            f"was it written by a later one, or changed on its way, as text is?"
        )
    second = _line(file, name, _LARGEST_LINE)
    try:
        meta = _decode(second)
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise _damaged(name, f"its second line does not describe it ({error!r})") from error
    return meta, io.BufferedReader(_State(file, name, meta.size, crc64(first + second, 0)), PIECE_BYTES)


def write_backup(
    meta: SnapshotMeta, state: BinaryIO, file: BinaryIO, check: Callable[[], None] = lambda: None
) -> None:
    """Write a backup of ``state``, which ``meta`` describes, to ``file``.

    Args:
        check: called before each piece; what it raises ends this.

    Raises:
        SnapshotFailedError: ``state`` does not have ``meta.size`` bytes.
    """
    for piece in backup_pieces(meta, state):
        check()
        _write(file, piece)
    flush = getattr(file, "flush", None)
    if flush is not None:  # whoever hears that it is written may look at the file before closing it
        flush()


def backup_pieces(meta: SnapshotMeta, state: BinaryIO) -> Iterator[bytes]:
    """The bytes of a backup, ``backup_bytes(meta)`` in all, for who cannot be written to.

    Raises:
        SnapshotFailedError: as ``write_backup``, in the place of the end.
    """
    head = _head(meta)
    yield head
    crc, left = crc64(head, 0), meta.size
    while piece := state.read(PIECE_BYTES):
        left -= len(piece)
        crc = crc64(piece, crc)
        yield piece
    if left:
        raise SnapshotFailedError(
            f"the state has {meta.size - left} bytes and its description says {meta.size}"
        )
    yield _end(crc)


def backup_bytes(meta: SnapshotMeta) -> int:
    """How long a backup is."""
    return len(_head(meta)) + meta.size + len(_end(0))


def save_backup(
    meta: SnapshotMeta,
    state: BinaryIO,
    path: str | os.PathLike[str],
    check: Callable[[], None] = lambda: None,
) -> None:
    """As ``write_backup``, to the file ``path``: it is whole and durable on return, or as it was before.

    Raises:
        SnapshotFailedError: as ``write_backup``; or the disk is full, or failed, and the text says what is there.
        ConfigError: something that is no file has that name.
    """
    from tempfile import NamedTemporaryFile

    target = Path(os.path.realpath(path))
    if target.exists() and not target.is_file():  # a directory; or /dev/null, whose place nothing may take
        raise ConfigError(f"a backup cannot be written to {os.fspath(path)!r}, which is no file: name one")
    try:
        _clear_unfinished(target)
        # Of a name of its own: others may back up to the same file at the same time.
        with NamedTemporaryFile(
            dir=target.parent, prefix=f"{target.name}.", suffix=_UNFINISHED, delete=False
        ) as file:
            try:
                _lock(file.fileno())
                write_backup(meta, state, cast(BinaryIO, file), check)
                sync_file(file.fileno())
                os.replace(file.name, target)
            except BaseException:
                with suppress(OSError):
                    os.unlink(file.name)
                raise
    except OSError as error:
        raise SnapshotFailedError(
            f"the backup {os.fspath(path)!r} could not be written, and what was there before is as it was: {error}"
        ) from error
    try:
        sync_directory(target.parent)
    except OSError as error:
        if error.errno != errno.EINVAL:  # a file system that has no such thing, as some of other machines
            raise SnapshotFailedError(
                f"the backup {os.fspath(path)!r} is there, but a power cut may take it away, and bring back what was "
                f"there before: {error}"
            ) from error


@contextmanager
def opened(source: Source) -> Iterator[BinaryIO]:
    """``source`` as a file, which is closed at the end if it was opened here.

    Raises:
        ConfigError: it cannot be opened.
    """
    if not isinstance(source, str | os.PathLike):
        yield source
        return
    try:
        file = open(source, "rb")  # noqa: SIM115  (closed below; only its opening is what this error is about)
    except (OSError, ValueError) as error:
        raise ConfigError(f"the backup {os.fspath(source)!r} cannot be opened: {error}") from error
    with file:
        yield file


# What it consists of


class _State(io.RawIOBase):
    """The state in a backup, and what stands behind it."""

    def __init__(self, file: BinaryIO, name: str, size: int, crc: int) -> None:
        self._file, self._name, self._left, self._crc = file, name, size, crc
        self._is_checked = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        view = memoryview(buffer).cast("B")
        if not len(view):
            return 0
        piece = _read(self._file, self._name, min(len(view), self._left)) if self._left else b""
        if self._left and not piece:
            raise _damaged(self._name, f"it is cut off: {self._left} bytes of the state are missing")
        self._crc = crc64(piece, self._crc)
        self._left -= len(piece)
        if not self._left and not self._is_checked:  # before the last bytes are given out
            self._check_end()
        view[: len(piece)] = piece
        return len(piece)

    def _check_end(self) -> None:
        wanted, found = _end(self._crc), b""
        while len(found) <= len(wanted) and (
            more := _read(self._file, self._name, len(wanted) + 1 - len(found))
        ):
            found += more
        if found != wanted:
            what = "it is cut off" if wanted.startswith(found) else "its checksum is another one"
            raise _damaged(self._name, what)
        self._is_checked = True


def _head(meta: SnapshotMeta) -> bytes:
    return MAGIC + b"%d\n" % VERSION + _encode(meta)


def _end(crc: int) -> bytes:
    return b"\ncrc64 %016x\n" % crc


def _encode(meta: SnapshotMeta) -> bytes:
    members = [
        {"id": server.id, "address": server.address, "suffrage": server.suffrage.name.lower()}
        for server in meta.configuration.servers
    ]
    fields = {
        "index": meta.index,
        "term": meta.term,
        "members": members,
        "members_index": meta.configuration_index,
        "bytes": meta.size,
    }
    return json.dumps(fields).encode() + b"\n"


def _decode(line: bytes) -> SnapshotMeta:
    fields: Any = json.loads(line)
    numbers = [fields[name] for name in ("index", "term", "members_index", "bytes")]
    if not all(type(number) is int and 0 <= number <= _LARGEST_NUMBER for number in numbers):
        raise ValueError(f"{numbers} are not all numbers of 64 bits")
    index, term, members_index, size = numbers
    servers = tuple(
        Server(member["id"], member["address"], Suffrage[member["suffrage"].upper()])
        for member in fields["members"]
    )
    configuration = Configuration(servers)
    if servers:
        check_configuration(configuration)
    return SnapshotMeta(f"{term}-{index}-backup", index, term, configuration, members_index, size)


def _line(file: BinaryIO, name: str, most: int) -> bytes:
    try:
        line = file.readline(most)
    except (OSError, ValueError, AttributeError) as error:
        raise SnapshotFailedError(f"{name} cannot be read: {error!r}") from error
    return _checked(line, name)


def _read(file: BinaryIO, name: str, size: int) -> bytes:
    try:
        return _checked(file.read(size), name)
    except (OSError, ValueError) as error:
        raise SnapshotFailedError(f"{name} cannot be read: {error!r}") from error


def _checked(data: object, name: str) -> bytes:
    if not isinstance(data, bytes | bytearray | memoryview):
        raise SnapshotFailedError(f"{name} gives {type(data).__name__} and not bytes: open it in binary mode")
    return bytes(data)


def _write(file: Any, data: bytes) -> None:
    view = memoryview(data)
    while view:  # an unbuffered file may take a part
        written = file.write(view)
        if written == 0:
            raise OSError("the file takes no more bytes")
        view = view[written if isinstance(written, int) else len(view) :]


def _name_of(file: object) -> str:
    name = getattr(file, "name", None)
    return f"the file {name!r}" if isinstance(name, str) else "the backup"


def _damaged(name: str, finding: str) -> RaftError:
    return SnapshotFailedError(
        f"{name} is damaged: {finding}. Take another backup; nothing of this one was used"
    )


# Files that a killed process has left


def _lock(fd: int) -> bool:
    """Lock the file for as long as it is open; return whether nobody else has."""
    try:
        import fcntl

        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except (ImportError, OSError):  # a file system without locks
        return False
    return True


def _clear_unfinished(target: Path) -> None:
    """Remove what processes that were killed have left of backups to ``target``."""
    for path in target.parent.glob("*" + _UNFINISHED):
        if not path.name.startswith(f"{target.name}."):
            continue
        with suppress(OSError), path.open("rb") as file:
            if _lock(file.fileno()):
                path.unlink()
