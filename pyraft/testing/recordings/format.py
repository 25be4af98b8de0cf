"""The file format of a recording. Applications keep these files, so every later release must read them.

A file has one JSON object per line: a ``Header``, the ``Declaration``s, the ``Step``s, the pieces of one zlib stream,
and a checksum. For each step, the stream has the *payload*: the entry, and the snapshot after it. A snapshot is stored
in blocks, each of which is ``_NEW`` followed by its bytes, or ``_SAME`` if the previous snapshot has the same block.
docs/design/releases.md has the details.
"""

import json
import os
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, get_type_hints

from ..._util.text_files import is_text
from ...errors import ConfigError
from ...log import Log

SUFFIX = ".jsonl"
MAX_STEPS = 8000
_FORMAT_PREFIX = "pyraft-recording-"
_FORMAT = f"{_FORMAT_PREFIX}1"
_MAX_FILE_BYTES = 64 << 20
_MAX_LINE_BYTES = 8192
_MAX_PAYLOAD_BYTES = 64 << 20
_MAX_TOTAL_BYTES = 1 << 30  # Of all payloads. A small file of repeated blocks can be slow to unpack.
_DATA_PER_LINE = 3072
_BLOCK_BYTES = 4096  # The usual size of an SQLite page.
_SAME, _NEW = b"=", b"+"
_TOO_LARGE = "Use fewer commands, or a smaller state"


class Header(NamedTuple):
    """The identity of the code and the commands that were recorded.

    Attributes:
        class_version: The class version of the empty state.
        commands: A hash of the commands as the application listed them.
        versions: The versions of the code, and whether it has a digest.
        forms: A hash of the final snapshot and digest, as far as the application defines them.
        environment: The versions of Python, SQLite and pyraft, on which ``forms`` may depend.
        declared_version: The class argument ``version``, or 0. The recording lists the declarations up to it.
    """

    state_machine: str
    class_version: int
    commands: str
    versions: str
    forms: str
    environment: str
    declared_version: int = 0


class Declaration(NamedTuple):
    """A command or parameter that ``dispatch.since`` declares, and the version that has added it."""

    since: int
    declares: str


class Step(NamedTuple):
    """One entry of a run, and what members compare after it. A hash is empty if there is nothing to compare.

    Attributes:
        run: The name of the order in which the commands ran, such as "in reverse".
        call: The command, for people to read.
        outcome: The result or exception, for people to read.
        raised: The name of the exception, or an empty string.
        result: A hash of the result. Two are comparable only if ``scheme``, the encoding of results, is equal.
        digest: A hash of the state's digest. Two are comparable only if ``label``, the state's layout, is equal.
    """

    run: str
    call: str
    outcome: str
    log_index: int
    term: int
    appended_at: int
    raised: str
    scheme: int
    result: str
    label: str
    digest: str
    class_version: int
    data_bytes: int
    extensions_bytes: int
    snapshot_bytes: int = 0


class Recording(NamedTuple):
    """The contents of a file. ``packed`` has the entry and the following snapshot of each step."""

    header: Header
    steps: list[Step]
    packed: bytes
    declarations: Sequence[Declaration] = ()

    def unpack(self) -> Iterator[tuple[Step, Log, bytes]]:
        """Yield each step with its entry and its snapshot, raising ``ValueError`` if ``packed`` is damaged."""
        source, snapshot = _Inflater(self.packed), b""
        for step in self.steps:
            data, extensions = source.read(step.data_bytes), source.read(step.extensions_bytes)
            blocks = []
            for start in range(0, step.snapshot_bytes, _BLOCK_BYTES):
                size, mark = min(_BLOCK_BYTES, step.snapshot_bytes - start), source.read(1)
                blocks.append(source.read(size) if mark == _NEW else snapshot[start : start + size])
                if mark not in (_SAME, _NEW) or len(blocks[-1]) != size:
                    raise ValueError("a block of a snapshot is invalid")
            snapshot = b"".join(blocks)
            log = Log(
                step.log_index, step.term, data=data, extensions=extensions, appended_at=step.appended_at
            )
            yield step, log, snapshot


class _Inflater:
    """A reader of compressed bytes, which never holds more than the caller asks for."""

    def __init__(self, packed: bytes) -> None:
        self._pieces = (packed[start : start + _BLOCK_BYTES] for start in range(0, len(packed), _BLOCK_BYTES))
        self._stream = zlib.decompressobj()

    def read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            piece = self._stream.unconsumed_tail or next(self._pieces, b"")
            try:
                more = self._stream.decompress(piece, size - len(data))
            except zlib.error as error:
                raise ValueError(f"its data cannot be decompressed ({error})") from None
            if not more and (not piece or self._stream.eof):
                raise ValueError("its data ends early")
            data += more
        return bytes(data)


class Builder:
    """A recording to which steps are being added."""

    def __init__(self) -> None:
        self._steps: list[Step] = []
        self._stream = zlib.compressobj(9)
        self._packed = bytearray()
        self._snapshot = b""
        self._total = 0

    def add(self, step: Step, log: Log, snapshot: bytes) -> None:
        """Add a step, or raise ``ConfigError`` if the recording would be too large."""
        size = len(log.data) + len(log.extensions) + len(snapshot)
        self._total += size
        if size > _MAX_PAYLOAD_BYTES or self._total > _MAX_TOTAL_BYTES:
            raise ConfigError(
                f"cannot record {step.call}: with its snapshot, it has {size} bytes. The limits are "
                f"{_MAX_PAYLOAD_BYTES} for a step and {_MAX_TOTAL_BYTES} for all steps. {_TOO_LARGE}"
            )
        parts = [log.data, log.extensions]
        for start in range(0, len(snapshot), _BLOCK_BYTES):
            block = snapshot[start : start + _BLOCK_BYTES]
            parts.append(_SAME if self._snapshot.startswith(block, start) else _NEW + block)
        self._packed += self._stream.compress(b"".join(parts))
        self._snapshot = snapshot
        self._steps.append(step._replace(snapshot_bytes=len(snapshot)))
        _check_size(len(self._packed))

    def finish(self, header: Header) -> Recording:
        return Recording(header, self._steps, bytes(self._packed + self._stream.flush()))


def _check_size(size: int) -> None:
    if size > _MAX_FILE_BYTES:
        raise ConfigError(f"the recording would exceed {_MAX_FILE_BYTES} bytes. {_TOO_LARGE}")


def write_recording(path: Path, recording: Recording) -> None:
    """Create the file atomically, so that a parallel test never reads a part of it."""
    header, steps, packed, declarations = recording
    pieces = [packed[start : start + _DATA_PER_LINE] for start in range(0, len(packed), _DATA_PER_LINE)]
    rows = [
        {"format": _FORMAT, **header._asdict()},
        *[each._asdict() for each in declarations],
        *[step._asdict() for step in steps],
        *[{"data": b64encode(piece).decode()} for piece in pieces],
    ]
    lines = [json.dumps(row, ensure_ascii=False).encode(errors="backslashreplace") for row in rows]
    text = b"\n".join([*lines, b'{"sha256": "%s"}\n' % sha256(b"".join(lines)).hexdigest().encode()])
    _check_size(len(text) + len(lines))  # A checkout on Windows may add a byte to each line.
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{os.urandom(8).hex()}.tmp")
    try:
        temporary.write_bytes(text)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def read_recording(path: Path) -> Recording:
    """Read a file, or raise ``ConfigError`` if it is not an intact recording in a known format."""
    try:
        if not path.is_file():  # Opening a pipe would block.
            raise ValueError("it is not a regular file")
        if path.stat().st_size > _MAX_FILE_BYTES:
            raise ValueError(f"it exceeds {_MAX_FILE_BYTES} bytes")
        with path.open("rb") as file:
            recording = _parse(_rows(file), path)
        for _ in recording.unpack():
            pass
    except ConfigError:
        raise
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{path} is not an intact recording: {error}. Restore it from version control. If it is another "
            "kind of file, move it out of that directory"
        ) from None
    return recording


def _rows(file: BinaryIO) -> Iterator[dict[str, Any]]:
    """Yield the objects before the checksum, and then verify it."""
    checksum, number, is_complete = sha256(), 0, False
    while line := file.readline(_MAX_LINE_BYTES + 1):
        number += 1
        if len(line) > _MAX_LINE_BYTES:
            raise ValueError(f"line {number} is too long")
        if not is_text(text := line.decode("utf-8-sig", "surrogateescape")):
            raise ValueError(
                f"line {number} is not UTF-8 text; an editor may have saved it in another encoding"
            )
        if not (line := text.encode().strip()):
            continue
        try:
            row = json.loads(text)
        except ValueError, RecursionError:
            row = None
        if is_complete or not isinstance(row, dict):
            raise ValueError(f"line {number} is invalid")
        if is_complete := "sha256" in row:
            if row["sha256"] != checksum.hexdigest():
                raise ValueError("its checksum does not match")
        else:
            checksum.update(line)
            yield row
    if not is_complete:
        raise ValueError("it is truncated")


def _parse(rows: Iterator[dict[str, Any]], path: Path) -> Recording:
    first = next(rows, {})
    if (name := first.get("format")) != _FORMAT:
        if isinstance(name, str) and name.removeprefix(_FORMAT_PREFIX).isdecimal():
            raise ConfigError(f"{path} has the format {name!r:.40}. Upgrade pyraft to read it")
        raise ValueError("it does not begin with the header of a recording")
    header, declarations = _checked(Header, {"declared_version": 0} | first), list[Declaration]()
    steps, packed, total = list[Step](), bytearray(), 0
    for row in rows:
        if isinstance(data := row.get("data"), str):
            packed += b64decode(data, validate=True)
            continue
        if "declares" in row:
            declarations.append(_checked(Declaration, row))
            continue
        steps.append(step := _checked(Step, row))
        size = step.data_bytes + step.extensions_bytes + step.snapshot_bytes
        total += size
        if len(steps) > MAX_STEPS or size > _MAX_PAYLOAD_BYTES or total > _MAX_TOTAL_BYTES:
            raise ValueError("it has too many steps, or they are too large")
    if not steps:
        raise ValueError("it has no steps")
    return Recording(header, steps, bytes(packed), declarations)


_FIELDS = {kind: get_type_hints(kind) for kind in (Header, Declaration, Step)}


def _checked[Row: (Header, Declaration, Step)](kind: type[Row], row: dict[str, Any]) -> Row:
    """Return the fields of ``kind`` in ``row``. A later release may have added others."""
    for name, expected in _FIELDS[kind].items():
        if type(value := row.get(name)) is not expected or (type(value) is int and not 0 <= value < 1 << 63):
            raise ValueError(f"the field {name!r} is missing or invalid")
    return kind(*[row[name] for name in kind._fields])
