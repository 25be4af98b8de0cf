"""Widen the annotations of ``Log`` while mypyc compiles it, because users create and subclass ``Log``.

mypyc enforces annotations at run time: it rejects a bytearray for ``bytes`` and a plain int for an enum. A
type checker should report such values, but a compiled server must accept whatever the source accepts. The
replacements preserve line numbers, so tracebacks stay correct.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

LOG = Path("pyraft/log.py")
IMMUTABLE_CLASSES = {"Log"}
"""Classes that are not frozen dataclasses but whose attributes never change."""

CHANGES = {
    # Import mypy_extensions only for type checking, so that it is not a runtime dependency.
    "from .errors import CorruptStoreError\n\n": (
        "from .errors import CorruptStoreError\nif TYPE_CHECKING: from mypy_extensions import mypyc_attr\n"
    ),
    "from typing import Any\n": "from typing import TYPE_CHECKING, Any\n",
    "\n\nclass Log:\n": "\n@mypyc_attr(allow_interpreted_subclasses=True)\nclass Log:\n",
    "    index: int\n    term: int\n    type: LogType\n    data: bytes\n    extensions: bytes\n    encoded: bytes\n": (
        "    index: Any\n    term: Any\n    type: Any\n    data: Any\n    extensions: Any\n    encoded: Any\n"
    ),
    "    _appended_at: int | bytes | None\n": "    _appended_at: Any\n",
    "        index: int = 0,\n        term: int = 0,\n        type: LogType = COMMAND,\n": (
        "        index: Any = 0,\n        term: Any = 0,\n        type: Any = COMMAND,\n"
    ),
    '        data: bytes = b"",\n        extensions: bytes = b"",\n': (
        '        data: Any = b"",\n        extensions: Any = b"",\n'
    ),
    "        appended_at: int | bytes | None = 0,\n        encoded: bytes | None = None,\n": (
        "        appended_at: Any = 0,\n        encoded: Any = None,\n"
    ),
    "def uvarint(value: int)": "def uvarint(value: Any)",
    "def _encode(index: int, term: bytes, type: LogType, data: bytes, extensions: bytes,": (
        "def _encode(index: Any, term: bytes, type: Any, data: Any, extensions: Any,"
    ),
}


def widened(source: str) -> str:
    """Return the source of log.py with the widened annotations."""
    for declared, replacement in CHANGES.items():
        if source.count(declared) != 1:
            raise ValueError(f"expected exactly one occurrence in {LOG} of: {declared}")
        source = source.replace(declared, replacement)
    return source


@contextmanager
def widened_annotations(project: Path) -> Iterator[None]:
    """Replace log.py under ``project`` with the widened version during the block."""
    source = (project / LOG).read_text(encoding="utf-8")
    (project / LOG).write_text(widened(source), encoding="utf-8")
    try:
        yield
    finally:
        (project / LOG).write_text(source, encoding="utf-8")
