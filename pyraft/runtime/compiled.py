"""Which core runs: Python's own, or the same source compiled to machine code.

A compiled install has both, ``leader.py`` and beside it ``leader.*.so``, which Python takes first.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache
from importlib.abc import MetaPathFinder
from importlib.machinery import SOURCE_SUFFIXES, FileFinder, ModuleSpec, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType


class _SourceFinder(MetaPathFinder):
    """Finds pyraft's modules as source only."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if path is None or not name.startswith("pyraft."):
            return None
        specs = (FileFinder(folder, (SourceFileLoader, SOURCE_SUFFIXES)).find_spec(name) for folder in path)
        return next(filter(None, specs), None)


def choose_source() -> None:
    """Let modules that are not imported yet come from their source."""
    sys.meta_path.insert(0, _SourceFinder())


@cache
def is_compiled() -> bool:
    """Whether this process runs the compiled core."""
    spec = find_spec("pyraft.log")
    return spec is not None and not str(spec.origin).endswith(".py")
