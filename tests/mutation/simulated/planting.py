"""Apply a mutant to a copy of the library."""

from __future__ import annotations

import shutil
from hashlib import blake2b
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

from .mutant import Mutant

PROJECT = Path(__file__).parents[3]
_EXTENSION_MODULES = [f"*{suffix}" for suffix in EXTENSION_SUFFIXES]


class DoesNotFitError(Exception):
    """The text that an edit replaces does not occur exactly once in its file."""


def mutated_files(mutant: Mutant, package: Path = PROJECT / "pyraft") -> dict[str, str]:
    """Return the new text of each file that ``mutant`` changes, keyed by its path relative to ``package``.

    Raises:
        DoesNotFitError: If the text to replace does not occur exactly once.
    """
    texts: dict[str, str] = {}
    for edit in mutant.edits:
        text = texts.get(edit.file)
        if text is None:
            text = (package / edit.file).read_text(encoding="utf-8")
        count = text.count(edit.before)
        if count != 1:
            raise DoesNotFitError(
                f"{mutant.name}: {edit.file} contains the text to replace {count} times, expected once:\n{edit.before}"
            )
        texts[edit.file] = text.replace(edit.before, edit.after)
    return texts


def copy_library(target: Path, mutant: Mutant | None = None) -> None:
    """Copy the library to ``target / "pyraft"``, and apply ``mutant`` to the copy if it is given.

    Raises:
        DoesNotFitError: If the text to replace does not occur exactly once. Nothing is copied in that case.
    """
    changed = {} if mutant is None else mutated_files(mutant)
    # Copy the bytecode too, because recompiling takes longer than most tests need to catch a mutant. Skip
    # extension modules, which would be imported instead of the mutated source.
    shutil.copytree(PROJECT / "pyraft", target / "pyraft", ignore=shutil.ignore_patterns(*_EXTENSION_MODULES))
    for file, text in changed.items():
        path = target / "pyraft" / file
        path.write_text(text, encoding="utf-8")
        for stale in (path.parent / "__pycache__").glob(f"{path.stem}.*"):
            stale.unlink()


def library_digest() -> str:
    """Return a digest of all the library's source files."""
    digest = blake2b(digest_size=8)
    for path in sorted((PROJECT / "pyraft").rglob("*.py")):
        digest.update(path.relative_to(PROJECT).as_posix().encode() + b"\0" + path.read_bytes() + b"\0")
    return digest.hexdigest()
