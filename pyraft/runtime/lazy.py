"""The import behind the names that pyraft's packages load on first use."""

from importlib import import_module
from types import ModuleType


def load_module(name: str, package: str | None = None) -> ModuleType:
    """Import a module for a package's ``__getattr__``, or raise ImportError with the cause of the failure."""
    try:
        return import_module(name, package)
    except AttributeError as error:  # Python would discard it, and report that the package lacks the name.
        raise ImportError(f"failed to import {package or ''}{name}: {error}") from error
