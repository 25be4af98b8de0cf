"""Detect mutants that refer to names the library no longer has.

Such a mutant fails as soon as it runs, so it looks caught although no invariant or assertion detected its bug.
``stale_references`` finds these mutants without running them, and ``reference_error`` recognizes the rest by
their failure.
"""

import ast
import builtins
import collections
import importlib
import io
import re
import symtable
import sys
import threading
from collections.abc import Iterator
from functools import cache
from pathlib import Path, PurePosixPath
from types import FrameType, ModuleType

from .mutant import Mutant
from .planting import PROJECT, code_lines, mutated_files

_LIBRARY = PROJECT / "pyraft"
_STANDARD_TYPES = (
    *(value for value in vars(builtins).values() if isinstance(value, type)),
    *(collections.Counter, collections.OrderedDict, collections.deque),
    *(io.BytesIO, Path, threading.Condition, threading.Event, threading.Thread, FrameType),
)
_ERRORS = "ImportError|ModuleNotFoundError|NameError|UnboundLocalError|AttributeError"
# The library often wraps an error and keeps only its repr or its message, so those are matched as well.
_REFERENCE_ERROR = re.compile(
    rf"(?:^|(?<=^E)) *(?:{_ERRORS})(?:: .*)?$"
    rf"|(?<!raise )\b(?:{_ERRORS})\([\"'].*"
    r"|'[\w.]+' (?:object )?has no attribute '\w+'|name '\w+' is not defined|No module named '\S+'"
    r"|cannot import name '\w+'",
    re.MULTILINE,
)


def reference_error(output: str) -> str:
    """Return the first ImportError, NameError or AttributeError that ``output`` reports, or "" if none."""
    found = _REFERENCE_ERROR.search(output)
    return found[0].strip()[:200] if found else ""


def stale_references(mutant: Mutant) -> list[str]:
    """Return a message for each import, name and attribute of ``mutant`` that cannot be resolved.

    A file whose code the mutant leaves unchanged is reported too.

    Raises:
        DoesNotFitError: If the text to replace does not occur exactly once.
        SyntaxError: If a mutated file does not compile.
    """
    problems = []
    used: set[tuple[str, type]] = set()
    defined: set[str] = set()
    for file, text in mutated_files(mutant).items():
        original, mutated = _original(file), _Source(file, text)
        compile(text, file, "exec")
        if mutated.lines == original.lines:
            problems.append(f"no change to the code of {file}")
        for module, name in mutated.imports - original.imports:
            problems += _import_problems(original.module, module, name)
        undefined = _undefined(mutated, original) - _undefined(original, original)
        problems += [f"undefined name {name}" for name in undefined]
        used |= mutated.attributes - original.attributes
        defined |= mutated.definitions | _standard_module_names(mutated)
    # An attribute that the mutant both writes and reads is state of its own.
    defined |= {name for name, context in used if context is ast.Store and (name, ast.Load) in used}
    known = _known_attributes(with_simulator=mutant.file.startswith("testing/"))
    problems += [f"unknown attribute {name}" for name, _ in used if name not in known and name not in defined]
    return sorted(set(problems))


class _Source:
    """The names that one version of a library file defines and uses."""

    def __init__(self, file: str, text: str) -> None:
        self.file = file
        self.lines = code_lines(text)
        self.imports: set[tuple[str, str]] = set()
        self.attributes: set[tuple[str, type]] = set()
        # The tree is not kept, because the trees of the whole library would slow every garbage collection.
        for node in ast.walk(ast.parse(text, file)):
            match node:
                case ast.Attribute(_, name, context):
                    self.attributes.add((name, type(context)))
                case ast.Call(ast.Name("getattr" | "hasattr"), [_, ast.Constant(name), *_]):
                    self.attributes.add((name, ast.Load))
                case ast.Import(aliases):
                    self.imports |= {(alias.name, "") for alias in aliases}
                case ast.ImportFrom(module, aliases, level):
                    self.imports |= {("." * level + (module or ""), alias.name) for alias in aliases}
        top = symtable.symtable(text, file, "exec")
        self.bound = _bound(top)
        self.definitions = set(self.bound)
        self.globals_read: set[str] = set()
        for scope in _scopes(top):
            if scope.get_type() == "class":
                self.definitions |= _bound(scope)
            self.globals_read |= {
                symbol.get_name()
                for symbol in scope.get_symbols()
                if symbol.is_referenced() and symbol.is_global()
            }

    @property
    def module(self) -> ModuleType:
        """The unmodified module."""
        parts = PurePosixPath("pyraft", self.file).with_suffix("").parts
        return importlib.import_module(".".join(parts).removesuffix(".__init__"))


@cache
def _original(file: str) -> _Source:
    return _Source(file, (_LIBRARY / file).read_text(encoding="utf-8"))


def _scopes(scope: symtable.SymbolTable) -> Iterator[symtable.SymbolTable]:
    yield scope
    for child in scope.get_children():
        yield from _scopes(child)


def _bound(scope: symtable.SymbolTable) -> set[str]:
    return {
        symbol.get_name() for symbol in scope.get_symbols() if symbol.is_assigned() or symbol.is_imported()
    }


def _undefined(source: _Source, original: _Source) -> set[str]:
    # A name that is imported under TYPE_CHECKING is bound in the source but absent at run time.
    absent = original.bound - vars(original.module).keys()
    return source.globals_read - (source.bound - absent) - vars(builtins).keys() - {"__file__"}


def _import_problems(importer: ModuleType, module: str, name: str) -> list[str]:
    try:
        imported = importlib.import_module(module, importer.__package__)
        if name and not hasattr(imported, name):
            importlib.import_module(f"{imported.__name__}.{name}")
    except ImportError:
        return [f"cannot import {name} from {module}" if name else f"cannot import {module}"]
    return []


def _standard_module_names(source: _Source) -> set[str]:
    modules = [module for module, name in source.imports if not name and module in sys.stdlib_module_names]
    return {name for module in modules for name in dir(sys.modules.get(module))}


@cache
def _known_attributes(*, with_simulator: bool) -> set[str]:
    """Return every attribute name of the library and of the standard types.

    The simulator is left out where possible, because it would vouch for names that the rest no longer has.
    """
    names = {name for kind in _STANDARD_TYPES for name in dir(kind)}
    for path in _LIBRARY.rglob("*.py"):
        file = path.relative_to(_LIBRARY).as_posix()
        if with_simulator or not file.startswith("testing/"):
            source = _original(file)
            names |= source.definitions | {name for name, _ in source.attributes}
    return names
