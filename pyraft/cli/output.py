"""Terminal I/O: tables, JSON, progress lines and confirmation prompts.

The functions tolerate standard streams that were closed at startup or whose reader has exited.
"""

import io
import json
import os
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from math import inf
from textwrap import fill
from typing import Any, BinaryIO, TextIO, cast

from .._util.fs import occupy_standard_streams
from .exit_codes import NEGATIVE, USAGE, ExitError

_PROGRESS_INTERVAL = 0.2
_LOG_INTERVAL = 2.0
_MAX_VALUE_CHARACTERS = 60
_CLEAR = "\r\033[K"

# The warning of ``restore`` and ``recover`` about the gap that they leave by default.
LARGE_TOKENS = (
    "Fencing tokens and revisions will continue with 16 digits, which cannot be undone. If you store them in 32 "
    "bits, pass --advance with a number above that of the lost entries."
)


def print_out(text: str) -> None:
    """Print a line on standard output, and flush it in case a pipe's reader is waiting."""
    print_safely(text, sys.stdout)


def print_json(value: Any) -> None:
    print_out(json.dumps(value))


def print_result(options: Namespace, fields: dict[str, Any], text: str) -> None:
    print_out(json.dumps(fields) if options.json else text)


def print_streaming(line: str | dict[str, Any]) -> None:
    """Print one line of a long or endless output. A dict is printed as JSON.

    Raises:
        BrokenPipeError: The reader has closed the pipe, which ends the command.
    """
    write(line if isinstance(line, str) else json.dumps(line), sys.stdout)


def terminal_width(stream: TextIO | None = None) -> int:
    """Return the width of ``stream`` or of standard output, or 0 unless it is a terminal with a known size."""
    stream = stream or sys.stdout
    try:
        return os.get_terminal_size(stream.fileno()).columns
    except OSError, AttributeError:  # An application may have replaced the stream with any writer.
        return 0


def print_wrapped(text: str, stream: TextIO | None = None) -> None:
    """Print untrusted text as one line, or wrap it between words on a terminal."""
    text = printable(text)
    if width := terminal_width(stream):
        text = fill(text, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    print_safely(text, stream or sys.stdout)


def print_table(headers: Sequence[str], rows: Iterable[Sequence[object]], max_width: int = 0) -> None:
    """Print a table with aligned columns.

    With ``max_width``, the columns that do not fit continue in another table, which repeats the first column.
    """
    table = [list(headers), *([_cell(cell) for cell in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    while max_width and len(widths) > 2 and sum(widths) + 2 * (len(widths) - 1) > max_width:
        widths.pop()
    for row in table:
        print_out("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=False)).rstrip())
    if len(widths) < len(headers):
        rest = [[row[0], *row[len(widths) :]] for row in table]
        print_out("")
        print_table(rest[0], rest[1:], max_width)


def _cell(value: object) -> str:
    return "-" if value is None else printable(str(value))


def printable(text: str) -> str:
    """Escape untrusted text so that it cannot break the line or move the cursor."""
    return text if text.isprintable() else ascii(text)[1:-1]


def shorten(text: str, length: int = _MAX_VALUE_CHARACTERS) -> str:
    """Return the start of ``text``, escaped for one line of output."""
    return printable(text if len(text) <= length else f"{text[:length]}…")


def strip_argument(text: str) -> str:
    """Decode an argument as the text file that it may come from, as in ``"$(cat FILE)"``, and strip it."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8-sig", "surrogateescape").strip(" \t\r\n")


def strip_quotes(text: str) -> str:
    """Apply ``strip_argument``, and remove enclosing quotes.

    ``docker --env-file`` leaves such quotes in values.
    """
    text = strip_argument(text)
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def print_bytes(data: bytes) -> None:
    """Write ``data`` unchanged to standard output, adding a newline only on a terminal."""
    sys.stdout.buffer.write(data)
    if sys.stdout.isatty():
        sys.stdout.buffer.write(b"\n")
    sys.stdout.buffer.flush()


def ensure_standard_streams() -> None:
    """Point any standard stream that was closed at startup to the null device, and prevent partial writes."""
    occupy_standard_streams()
    # Python sets closed streams to None. Leave stdin that way, so that missing input is not read as an empty
    # value.
    sys.stdout = sys.stdout or _open_stream(1)
    sys.stderr = sys.stderr or _open_stream(2)
    original = sys.__stdout__
    if sys.stdout is original and original and type(original.buffer) is io.FileIO:
        output = _UnbufferedOutput(1, "w", closefd=False)
        output.name = original.name
        sys.stdout = io.TextIOWrapper(output, original.encoding, original.errors, write_through=True)
        sys.stdout.mode = "w"  # type: ignore[misc]
        # Without this reference, an application that replaces sys.stdout would close the buffer under it.
        sys.__stdout__ = sys.stdout  # type: ignore[misc]


class _UnbufferedOutput(io.FileIO):
    """A file that completes each write or raises an error.

    With ``PYTHONUNBUFFERED``, Python silently drops the rest of a write that a signal or a full disk cuts short.
    """

    def write(self, data: Any) -> int:
        rest = whole = memoryview(bytes(data))
        while rest:
            rest = rest[os.write(self.fileno(), rest) :]
        return len(whole)


def _open_stream(number: int) -> TextIO:
    return open(number, "w", encoding="utf-8", closefd=False)


def discard_output(stream: TextIO) -> None:
    """Redirect ``stream`` to the null device after a broken pipe.

    Otherwise, later writes and the flush at exit would fail too.
    """
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, stream.fileno())
    os.close(devnull)


def write(text: str, stream: TextIO, end: str = "\n") -> None:
    """Write and flush ``text``, or raise BrokenPipeError.

    File names are written as their original bytes. Other characters that the stream cannot encode become
    backslash escapes.
    """
    try:
        # Use a single write. With unbuffered output, as in containers, another process could write before the
        # newline.
        print(text + end, end="", file=stream, flush=True)
    except UnicodeEncodeError:
        stream.buffer.write(_encoded(text + end, stream.encoding))
        stream.flush()


def _encoded(text: str, encoding: str) -> bytes:
    try:
        return text.encode(encoding, "surrogateescape")
    except UnicodeEncodeError:
        return text.encode(encoding, "backslashreplace")


def print_safely(text: str, stream: TextIO, end: str = "\n") -> None:
    """Write ``text`` like ``write``, but ignore a broken pipe.

    Use this in commands that must continue even if their output is not read.
    """
    try:
        write(text, stream, end)
    except BrokenPipeError:
        discard_output(stream)


class ProgressLine(AbstractContextManager["ProgressLine", None]):
    """A counter that shows a progress line on standard error if that is a terminal."""

    def __init__(
        self,
        label: str,
        total: int,
        describe: Callable[[int], str] | None = None,
        logs: bool = False,
        on_done: Callable[[], None] | None = None,
    ) -> None:
        """Start at 0 of ``total``, which is 0 if it is unknown.

        Args:
            describe: Formats an amount. By default, the amounts are bytes.
            logs: Whether to print a line every few seconds if standard error is not a terminal.
            on_done: Called once ``total`` is reached. It may print, because the line is cleared first.
        """
        self._on_done = on_done
        self._describe = describe or format_size
        self._log_at = time.monotonic() + _LOG_INTERVAL if logs else inf
        self._label = label
        self._total = total
        self._done = 0
        self._printed_at = 0.0

    def __exit__(self, *_: object) -> None:
        self._clear()

    def _clear(self) -> None:
        if self._printed_at:
            print(end=_CLEAR, file=sys.stderr, flush=True)

    def add(self, count: int) -> None:
        self._done += count
        now = time.monotonic()
        if self._on_done is not None and self._done >= self._total:
            self._clear()
            self._on_done()
        elif now - self._printed_at >= _PROGRESS_INTERVAL and sys.stderr.isatty():
            self._printed_at = now
            print(_CLEAR + self._text(), end="", file=sys.stderr, flush=True)
        elif now >= self._log_at and not self._printed_at:
            self._log_at = now + _LOG_INTERVAL
            print_safely(self._text(), sys.stderr)

    def _text(self) -> str:
        if not self._total:
            return f"{self._label}: {self._describe(self._done)}"
        return f"{self._label}: {100 * self._done // self._total} % of {self._describe(self._total)}"

    def wrap(self, file: BinaryIO) -> BinaryIO:
        """Wrap ``file`` so that reading from it advances the progress."""
        return cast(BinaryIO, _CountingReader(file, self))


class _CountingReader:
    """A file wrapper that counts the bytes read. It has no ``fileno``, so that callers cannot bypass it."""

    def __init__(self, file: BinaryIO, progress: ProgressLine) -> None:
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


def format_size(count: int) -> str:
    if count < 1000:
        return f"{count} bytes"
    size = float(count)
    for unit in ("kB", "MB", "GB"):
        size /= 1000
        if size < 1000:
            return f"{size:.1f} {unit}"
    return f"{size / 1000:.1f} TB"


def confirm(options: Namespace, description: str, question: str) -> None:
    """Print ``description``, and exit unless the user confirms or has given ``--yes``."""
    print_safely(description, sys.stderr)
    if options.yes:
        return
    print_safely(f"{question} Type yes: ", sys.stderr, end="")
    answer = sys.stdin.readline() if sys.stdin else ""
    if not answer:
        print_safely("", sys.stderr)
        raise ExitError(
            USAGE, "no confirmation on standard input, so nothing was changed; use --yes to skip the prompts"
        )
    if answer.strip().lower() != "yes":
        raise ExitError(NEGATIVE, "nothing was changed")


def print_server_warning(headers: Mapping[str, str]) -> None:
    if warning := headers.get("pyraft-warning"):
        print_safely(printable(f"pyraft: warning: {warning}"), sys.stderr)
