"""Output: tables for people, JSON for programs.

Standard streams as they come: closed by whoever started us, or by who read them.

How far something is that takes long, for people who wait: one line that is written anew.

Questions before what cannot be undone.
"""

from __future__ import annotations

import json
import os
import sys
import time
from argparse import Namespace
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import Any, BinaryIO, TextIO, cast

from ..runtime.fs import occupy_standard_streams
from .exit_codes import NO, USAGE, End

_EVERY_SECONDS = 0.2
_CLEAR = "\r\033[K"


def say(text: str) -> None:
    """A line on standard output, at once: somebody may read it through a pipe."""
    tell(text, sys.stdout)


def say_json(value: Any) -> None:
    """``value`` as one line."""
    say(json.dumps(value))


def say_next(line: str | dict[str, Any]) -> None:
    """A line, or a value as one, of an output that is long or never ends.

    Raises:
        BrokenPipeError: who read it has had enough, and that ends the command.
    """
    write(line if isinstance(line, str) else json.dumps(line), sys.stdout)


def say_table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Columns as wide as what is in them."""
    table = [list(heads), *([_cell(cell) for cell in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    for row in table:
        say("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def _cell(value: object) -> str:
    return "-" if value is None else printable(str(value))


def printable(text: str) -> str:
    """Text that cannot break a line or move the cursor, whoever chose it."""
    return text if text.isprintable() else ascii(text)[1:-1]


def unwrapped(text: str) -> str:
    """``text`` without the quotes that `docker --env-file` leaves, and the mark with which Windows begins a file."""
    text = text.strip("\ufeff \t\r\n")
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def say_bytes(data: bytes) -> None:
    """Exactly these bytes; a person at a terminal gets an end of line, too."""
    sys.stdout.buffer.write(data)
    if sys.stdout.isatty():
        sys.stdout.buffer.write(b"\n")
    sys.stdout.buffer.flush()


def fill_gaps() -> None:
    """Give this process the standard streams that it was started without."""
    occupy_standard_streams()
    # Python has none for those that were closed.  Input stays so: nothing is no empty value.
    sys.stdout = sys.stdout or _nowhere(1)
    sys.stderr = sys.stderr or _nowhere(2)


def _nowhere(number: int) -> TextIO:
    return open(number, "w", encoding="utf-8", closefd=False)


def silence(stream: TextIO) -> None:
    """Who read ``stream`` has had enough: what is still to come goes nowhere, and is no error at the end."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)


def write(text: str, stream: TextIO, end: str = "\n") -> None:
    """Write ``text`` at once: names of files as the bytes that they are, and other characters that the stream does not
    have as ``\\u....``.

    Raises:
        BrokenPipeError: nobody reads it any more.
    """
    try:
        # In one piece, or where Python does not buffer, as in containers, others may write between line and end.
        print(text + end, end="", file=stream, flush=True)
    except UnicodeEncodeError:
        stream.buffer.write(_encoded(text + end, stream.encoding))
        stream.flush()


def _encoded(text: str, encoding: str) -> bytes:
    try:
        return text.encode(encoding, "surrogateescape")
    except UnicodeEncodeError:
        return text.encode(encoding, "backslashreplace")


def tell(text: str, stream: TextIO, end: str = "\n") -> None:
    """As ``write``, for work that goes on and counts whether anybody reads about it or not."""
    try:
        write(text, stream, end)
    except BrokenPipeError:
        silence(stream)


class Progress:
    """Counts bytes, and says so on standard error if that is a terminal."""

    def __init__(self, what: str, all: int) -> None:
        """Begin with 0 of ``all`` bytes."""
        self._what = what
        self._all = all
        self._done = 0
        self._said_at = 0.0

    def __enter__(self) -> Progress:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._said_at:
            print(end=_CLEAR, file=sys.stderr, flush=True)

    def add(self, count: int) -> None:
        """So many more are done."""
        self._done += count
        now = time.monotonic()
        if now - self._said_at >= _EVERY_SECONDS and sys.stderr.isatty():
            self._said_at = now
            share = 100 * self._done // max(self._all, 1)
            text = f"{_CLEAR}{self._what}: {share} % of {size_of(self._all)}"
            print(text, end="", file=sys.stderr, flush=True)

    def reading(self, file: BinaryIO) -> BinaryIO:
        """``file``, whose bytes are counted as they are read."""
        return cast(BinaryIO, _Counted(file, self))


class _Counted:
    """Not the descriptor, lest somebody reads that without us."""

    def __init__(self, file: BinaryIO, progress: Progress) -> None:
        self._file = file
        self._progress = progress

    def read(self, size: int = -1) -> bytes:
        data = self._file.read(size)
        self._progress.add(len(data))
        return data

    def readline(self, size: int = -1) -> bytes:
        data = self._file.readline(size)
        self._progress.add(len(data))
        return data


def size_of(count: int) -> str:
    """``count`` bytes as people say it."""
    if count < 1000:
        return f"{count} bytes"
    size = float(count)
    for unit in ("kB", "MB", "GB"):
        size /= 1000
        if size < 1000:
            return f"{size:.1f} {unit}"
    return f"{size / 1000:.1f} TB"


def confirm(options: Namespace, what: str, question: str) -> None:
    """Say ``what`` is about to happen, and go on only if somebody wants it; ``--yes`` has answered already.

    Raises:
        End: nobody does.
    """
    tell(what, sys.stderr)
    if options.yes:
        return
    tell(f"{question} Type yes: ", sys.stderr, end="")
    answer = sys.stdin.readline() if sys.stdin else ""
    if not answer:
        tell("", sys.stderr)
        raise End(USAGE, "nobody answered, and nothing was changed: --yes answers every question")
    if answer.strip().lower() != "yes":
        raise End(NO, "nothing was changed")
