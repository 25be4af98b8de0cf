"""Terminal output for the demo.

On a terminal, a live panel stays at the bottom and events scroll above it. With ``--plain``, with NO_COLOR
set, or when the output is redirected, the demo prints plain lines without control codes.
"""

import os
import re
import shutil
import sys
import threading
import time
from typing import Protocol

REDRAW_INTERVAL = 0.2  # seconds
LINE_INTERVAL = 2.0

BOLD, DIM, RED, GREEN, YELLOW = "\x1b[1m", "\x1b[2m", "\x1b[31m", "\x1b[32m", "\x1b[33m"
_RESET = "\x1b[0m"
_HIDE_CURSOR, _SHOW_CURSOR = "\x1b[?25l", "\x1b[?25h"
_STYLE = re.compile(r"\x1b\[\d+m")


class Panel(Protocol):
    """The content of the live panel."""

    def lines(self) -> list[str]:
        """Return the lines to draw on a terminal. They may contain style codes."""
        ...

    def line(self) -> str:
        """Return a one-line summary for plain output."""
        ...


class Screen:
    """A thread-safe writer that never interleaves lines."""

    def __init__(self, plain: bool) -> None:
        self.is_interactive = not plain and sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
        self.is_interactive = self.is_interactive and not os.environ.get("NO_COLOR")
        self._started_at = time.monotonic()
        self._panel: Panel | None = None
        self._drawn_lines = 0
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._draw_loop, daemon=True)

    def show(self, panel: Panel) -> None:
        """Start drawing ``panel``."""
        self._panel = panel
        self._thread.start()

    def close(self) -> None:
        """Stop drawing and leave the last frame on the screen."""
        self._stopped.set()
        if self._thread.ident is not None:
            self._thread.join()
        with self._lock:
            self._panel = None
            if self._drawn_lines:
                self._write(_SHOW_CURSOR)
                self._drawn_lines = 0

    def event(self, text: str, style: str = "") -> None:
        """Print an event, prefixed with the seconds since the demo started."""
        self.print(f"{time.monotonic() - self._started_at:5.1f} s  {styled(text, style)}")

    def print(self, text: str = "") -> None:
        """Print text above the panel."""
        with self._lock:
            text = text if self.is_interactive else _STYLE.sub("", text)
            self._write(self._erase_codes() + text + "\n" + self._render_panel())

    def _draw_loop(self) -> None:
        while not self._stopped.wait(REDRAW_INTERVAL if self.is_interactive else LINE_INTERVAL):
            if not self.is_interactive:
                assert self._panel is not None
                self.event(self._panel.line())
                continue
            with self._lock:
                self._write(self._erase_codes() + self._render_panel())

    def _erase_codes(self) -> str:
        return f"\x1b[{self._drawn_lines}F\x1b[J" if self._drawn_lines else ""

    def _render_panel(self) -> str:
        if self._panel is None or not self.is_interactive:
            return ""
        width = shutil.get_terminal_size().columns
        lines = ["", *(_truncate(line, width) for line in self._panel.lines())]
        self._drawn_lines = len(lines)
        return _HIDE_CURSOR + "\n".join(lines) + "\n"

    def _write(self, text: str) -> None:
        sys.stdout.write(text)
        sys.stdout.flush()


def styled(text: str, style: str) -> str:
    return f"{style}{text}{_RESET}" if style else text


def _truncate(line: str, width: int) -> str:
    """Truncate ``line`` to ``width`` characters. A wrapped line would make the number of lines to erase
    wrong.
    """
    plain = _STYLE.sub("", line)
    return line if len(plain) <= width else plain[:width]
