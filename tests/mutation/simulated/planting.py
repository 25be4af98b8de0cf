"""Apply a mutant to a copy of the library, or to the modules that this process imports."""

import re
import shutil
import sys
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType

from .mutant import Mutant

PROJECT = Path(__file__).parents[3]
_EXTENSION_MODULES = [f"*{suffix}" for suffix in EXTENSION_SUFFIXES]
_COMMENT = re.compile(r"(?:^ *|  )#.*", re.MULTILINE)  # The formatter puts two spaces before a comment.
_LINE_END = r" *(?:#.*)?\n"


class DoesNotFitError(Exception):
    """The text that an edit replaces does not occur exactly once in its file."""


def code_lines(text: str) -> list[str]:
    """Return the lines of ``text`` without comments and blank lines."""
    return [line for line in _COMMENT.sub("", text).split("\n") if line.strip()]


def replace_code(text: str, before: str, after: str) -> str:
    """Replace ``before`` in ``text`` with ``after``, ignoring comments, blank lines and the depth of the block.

    ``after`` is indented by as much as the block has moved. Lines must keep their indentation relative to each
    other, because it is part of their meaning. ``before`` may start within a line unless it is indented.

    Raises:
        DoesNotFitError: If ``before`` does not occur exactly once.
    """
    lines = code_lines(before)
    if not lines:
        raise DoesNotFitError(f"cannot be matched by a text without code:\n{before}")
    head = [] if lines[0].startswith("    ") else [re.escape(lines.pop(0))]
    depths = [len(line) - len(line.lstrip()) for line in lines]
    pattern = f"(?:{_LINE_END})+".join(head + [f"^( *){re.escape(line.lstrip())}" for line in lines])
    if before.endswith("\n"):
        pattern += _LINE_END
    found = []
    for match in re.finditer(pattern, text, re.MULTILINE):
        shifts = {len(indent) - depth for indent, depth in zip(match.groups(), depths, strict=True)}
        is_comment = _COMMENT.search(text[: match.start()].rpartition("\n")[2])
        if len(shifts) <= 1 and not is_comment:
            found.append((match, max(shifts, default=0)))
    if len(found) != 1:
        raise DoesNotFitError(f"contains the text to replace {len(found)} times, expected once:\n{before}")
    match, shift = found[0]
    indents = re.compile(r"(?<=\n) *(?=\S)" if head else r"^ *(?=\S)", re.MULTILINE)
    after = indents.sub(lambda indent: " " * (len(indent[0]) + shift), after)
    return text[: match.start()] + after + text[match.end() :]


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
        try:
            texts[edit.file] = replace_code(text, edit.before, edit.after)
        except DoesNotFitError as error:
            raise DoesNotFitError(f"{mutant.name}: {edit.file} {error}") from None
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


def plant_in_imports(mutant: Mutant) -> None:
    """Make this process import the mutated files instead of the originals. It must not have imported them."""
    loaders = {}
    for file, text in mutated_files(mutant).items():
        name = f"pyraft/{file}".removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        assert name not in sys.modules, f"{name} is already imported"
        loaders[name] = _TextLoader(name, str(PROJECT / "pyraft" / file), text)
    sys.meta_path.insert(0, _Finder(loaders))


class _TextLoader(SourceFileLoader):
    """A loader that compiles the given text, and neither reads nor writes the file's cached bytecode."""

    def __init__(self, name: str, path: str, text: str) -> None:
        super().__init__(name, path)
        self._text = text

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._text, self.path, "exec")


class _Finder:
    def __init__(self, loaders: dict[str, _TextLoader]) -> None:
        self._loaders = loaders

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        loader = self._loaders.get(name)
        return loader and spec_from_file_location(name, loader.path, loader=loader)
