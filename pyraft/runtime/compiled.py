"""Selection between the pure Python core and the same source compiled to machine code.

A compiled install contains both, for example ``leader.py`` and ``leader.*.so``. By default, Python imports
the extension module.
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
    """An import finder that loads pyraft's modules from source and ignores extension modules."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if path is None or not name.startswith("pyraft."):
            return None
        specs = (FileFinder(folder, (SourceFileLoader, SOURCE_SUFFIXES)).find_spec(name) for folder in path)
        return next(filter(None, specs), None)


def choose_source() -> None:
    """Load all pyraft modules that are not yet imported from their source files."""
    sys.meta_path.insert(0, _SourceFinder())


@cache
def is_compiled() -> bool:
    """Return whether this process runs the compiled core."""
    spec = find_spec("pyraft.log")
    return spec is not None and not str(spec.origin).endswith(".py")
