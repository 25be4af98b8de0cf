"""Build and control ``recorder.c``, and read the trace that it writes.

All members and the client append to one trace. Each prefix of it is therefore a moment at which the whole
cluster can lose power, and it tells which writes had been acknowledged by then.
"""

import ctypes
import json
import os
import shutil
import struct
import subprocess
import sys
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

EXIT_AFTER_FAULT = 77
"""The exit code of a process into which a fault was injected."""

Kind = IntEnum("Kind", "NOTE WRITE TRUNCATE SYNC FAILED_SYNC CREATE MKDIR REMOVE RENAME", start=0)

_HEADER = struct.Struct("5q")  # Kind, offset, length, and the sizes of the path and the data.
_library = ctypes.CDLL(None)


class Record(NamedTuple):
    kind: Kind
    path: str
    """The path below the recorded directory, with a leading slash, or the topic of a note."""
    data: bytes = b""
    """The written bytes, the old path of a rename, or the JSON of a note."""
    offset: int = 0
    """The start of a write or sync, or the size after a truncation."""
    length: int = 0
    """The bytes that the sync of an ``O_DSYNC`` write covers. With 0, a sync covers the whole file."""


class Fault(ctypes.Structure):
    """Sync number ``countdown`` of the paths that match ``pattern`` fails with ``error``, ``kills``, or both."""

    _fields_ = (
        ("countdown", ctypes.c_int),
        ("error", ctypes.c_int),
        ("kills", ctypes.c_int),
        ("pattern", ctypes.c_char * 256),
    )


def missing_requirement() -> str | None:
    """Return why the recorder cannot run on this machine, or None if it can."""
    if sys.platform != "linux" or sys.maxsize < 2**32:
        return "the recorder needs 64-bit Linux"
    return None if shutil.which("cc") else "the recorder needs a C compiler, and cc is not on the PATH"


def build(directory: Path) -> dict[str, str]:
    """Compile the recorder into ``directory``, and return an environment that preloads it."""
    library, source = directory / "recorder.so", Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-O1", "-shared", "-fPIC", "-pthread", "-o", library, source], check=True)
    return os.environ | {"LD_PRELOAD": str(library)}


def start(root: Path, trace: Path, fault: Fault) -> None:
    """Record this process's changes below ``root``. The caller must keep ``fault`` alive."""
    fd = os.open(trace, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    _library.recorder_start(bytes(root.resolve()), fd, ctypes.byref(fault))


def exit_now(code: int) -> None:
    """End this process without any cleanup, but with a complete trace."""
    _library.recorder_exit(code)


def note(trace: Path, topic: str, value: object) -> None:
    """Append something that the client has observed."""
    data = json.dumps(value).encode()
    with trace.open("ab", buffering=0) as file:
        file.write(_HEADER.pack(Kind.NOTE, 0, 0, len(topic), len(data)) + topic.encode() + data)


def read(trace: Path) -> list[Record]:
    """Return the records of a trace whose writers have exited."""
    records = []
    with trace.open("rb") as file:
        while header := file.read(_HEADER.size):
            kind, offset, length, path, data = _HEADER.unpack(header)
            records.append(Record(Kind(kind), file.read(path).decode(), file.read(data), offset, length))
    return records
