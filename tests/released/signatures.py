"""What a user's program can name and call, as plain data.   python tests/released/signatures.py FILE

Writes the API of the ``pyraft`` that Python finds; set PYTHONPATH to the checkout of a release.
``signatures.json`` pins 2e38a56 and ``signatures-COMMIT.json`` a later release. Never regenerate them from later code.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import dataclasses
import enum
import importlib
import inspect
import json
import re
import sys
import textwrap
from functools import cache
from pathlib import Path
from types import UnionType
from typing import Any
from unittest import mock

MODULES = [
    "pyraft",
    "pyraft.logstore",
    "pyraft.snapshots",
    "pyraft.transport",
    "pyraft.metrics",
    "pyraft.runtime",
    "pyraft.testing",
    "pyraft.testing.sim_kv",
    "pyraft.testing.scenario",
    "pyraft.testing.faults",
    "pyraft.testing.faults.recovering",
    "pyraft.cli",
    "pyraft.client",
    "pyraft.errors",
    "pyraft.messages",
    "pyraft.server",
    "pyraft.snapshots.backup_file",
    "pyraft.store",
    "pyraft.store.commands",
    "pyraft.store.extensions",
    "pyraft.transport.base",
]
COMMAND_LINES = {"python -m pyraft.testing": "pyraft.testing.__main__", "python -m pyraft": "pyraft.cli"}
RETURNED = "result of"
"""The section for classes that are not exported. Their names may change, so each is pinned by an access path."""
IMPORTED = "import * from"
"""The section for what a module without ``__all__`` imports from the rest of pyraft. Only the names are pinned."""
PROTOCOL = re.compile(r"__(a?enter|a?exit|await|a?iter|a?next|call|len|contains|(get|set|del)item)__")


def everything() -> dict[str, dict[str, Any]]:
    """Describe the whole public API, for pinning."""
    names = {module: sorted(public_names(importlib.import_module(module))) for module in MODULES}
    found = offered({**names, RETURNED: []})
    found[IMPORTED] = {module: imported for module in MODULES if (imported := imported_names(module))}
    exported = {
        f"{module}:{name}": getattr(sys.modules[module], name) for module in names for name in names[module]
    }
    seen = {value for value in exported.values() if inspect.isclass(value)}
    private = {base.__name__ for kind in seen for base in kind.__mro__ if is_ours(base) and base not in seen}
    for module in names:
        for described in found[module].values():
            if "is a" in described:
                described["is a"] = [base for base in described["is a"] if base not in private]

    pending = [path for path, value in exported.items() if inspect.isfunction(value)]
    for path, kind in exported.items():
        if inspect.isclass(kind):
            pending += [f"{path}.{name}" for name in sorted({*describe_members(kind), *fields(kind)})]
    for path in pending:  # grows while it is read, so the shortest path to a class comes first
        if kinds := [kind for kind in classes_at(path) if kind not in seen]:
            seen.update(kinds)
            found[RETURNED][path] = describe_result(kinds)
            pending += [f"{path}.{name}" for kind in kinds for name in fields(kind)]
    return found


def offered(released: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Describe what has become of the names in ``released``. Those that are gone are left out."""
    found = {line: commands(module) for line, module in COMMAND_LINES.items()}
    for section, names in released.items():
        if section == RETURNED:
            found[section] = {path: describe_result(kinds) for path in names if (kinds := classes_at(path))}
        elif section == IMPORTED:
            found[section] = {module: list(exports(module)) for module in names}
        elif section not in COMMAND_LINES:
            exported = exports(section)
            found[section] = {name: describe(exported[name]) for name in names if name in exported}
    return found


def exports(name: str) -> dict[str, Any]:
    """Return what ``from name import *`` provides, or nothing if there is no such module."""
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError:
        return {}
    return {public: getattr(module, public) for public in getattr(module, "__all__", dir(module))}


def is_ours(value: Any) -> bool:
    return inspect.isclass(value) and value.__module__.partition(".")[0] == "pyraft"


def names_of(kind: type) -> set[str]:
    """Return the name of a class and its public aliases, so that a rename which keeps the old name passes."""
    return {kind.__name__} | {name for name, value in exported_classes() if value is kind}


@cache
def exported_classes() -> list[tuple[str, type]]:
    return [(name, value) for module in MODULES for name, value in exports(module).items() if is_ours(value)]


def classes_at(path: str) -> list[type]:
    """Follow type annotations along ``module:name.member.member`` and return the classes at its end."""
    module, _, rest = path.partition(":")
    first, *members = rest.split(".")
    start = exports(module).get(first)
    kinds = [start] if inspect.isclass(start) else returned_by(start)
    for member in members:
        kinds = [found for kind in kinds for found in member_classes(kind, member)]
    return kinds


def member_classes(kind: type, name: str) -> list[type]:
    for base in filter(is_ours, kind.__mro__):
        if name in (annotations := inspect.get_annotations(base)):
            return annotated(annotations[name], base.__module__)
    member = getattr(kind, name, None)
    return returned_by(getattr(member, "fget", member))


def returned_by(call: Any) -> list[type]:
    annotation = getattr(call, "__annotations__", {}).get("return")
    return annotated(annotation, call.__module__) if annotation else []


def annotated(annotation: Any, module: str) -> list[type]:
    """Return the library's classes that an annotation names, as ``Hold`` in ``RaftFuture[Hold]``."""
    values = [namespace(module).get(word) for word in re.findall(r"\w+", str(annotation))]
    return [kind for value in values for kind in (value, *getattr(value, "__args__", ())) if is_ours(kind)]


@cache
def namespace(name: str) -> dict[str, Any]:
    """Return the globals of a module, including those that it imports only for type checkers."""
    module = sys.modules[name]
    found = dict(vars(module))
    if "TYPE_CHECKING" in found:
        for block in ast.parse(inspect.getsource(module)).body:
            for node in block.body if isinstance(block, ast.If) else ():
                if isinstance(node, ast.ImportFrom) and node.level:
                    source = importlib.import_module(
                        "." * node.level + (node.module or ""), module.__package__
                    )
                    found |= {one.asname or one.name: getattr(source, one.name, None) for one in node.names}
    return found


def public_names(module: Any) -> list[str]:
    """What it lists, or else what it defines itself."""
    if hasattr(module, "__all__"):
        return list(module.__all__)
    names: list[str] = []
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, ast.Assign):
            names += [target.id for target in node.targets if isinstance(target, ast.Name)]
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            names.append(node.target.id)
        elif isinstance(node, ast.ClassDef | ast.FunctionDef):
            names.append(node.name)
    return [name for name in names if not name.startswith("_")]


def imported_names(name: str) -> list[str]:
    """Return the names that ``from name import *`` provides only because the module imports them from pyraft."""
    module = sys.modules[name]
    nodes = ast.parse(inspect.getsource(module)).body
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom) and node.level]
    imported = {one.asname or one.name for node in imports for one in node.names}
    return [] if hasattr(module, "__all__") else sorted(one for one in imported if not one.startswith("_"))


def describe(value: Any) -> dict[str, Any]:
    """What may be done with a class, a function or a constant."""
    if inspect.isclass(value):
        return describe_class(value)
    if isinstance(value, UnionType):  # its class is named differently from Python 3.14 on
        return {"kind": "value", "type": "UnionType"}
    if callable(value):
        return {"kind": "function", "parameters": parameters(value)}
    return {"kind": "value", "type": type(value).__name__}


def describe_class(kind: type) -> dict[str, Any]:
    bases = [base for base in kind.__mro__[1:] if base is not object]
    return {
        **describe_result([kind]),
        # What `except` and isinstance() rely on.
        "is a": sorted({name for base in bases for name in names_of(base) if name[0] != "_"}),
        "parameters": None if is_enum(kind) else parameters(kind),
        # What a user's subclass has to have, and so what it may have left out.
        "abstract": sorted(getattr(kind, "__abstractmethods__", ())),
    }


def describe_result(kinds: list[type]) -> dict[str, Any]:
    """Describe objects that a program uses but neither constructs nor subclasses."""
    members = {name: words for kind in kinds for name, words in describe_members(kind).items()}
    attributes = {name for kind in kinds for name in (*fields(kind), *assigned(kind))}
    return {
        "kind": "class",
        "is a": [],
        "parameters": None,
        "abstract": [],
        "members": members,
        "attributes": sorted(attributes - members.keys()),
    }


def describe_members(kind: type) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for name in dir(kind):
        home = next((base for base in kind.__mro__ if name in vars(base)), None)
        if PROTOCOL.fullmatch(name) and (is_ours(home) or issubclass(kind, tuple)):
            members[name] = None  # Python passes the arguments by position, so their names may change
        elif not name.startswith("_") and is_ours(home):
            attribute = inspect.getattr_static(kind, name)
            members[name] = parameters(getattr(kind, name)) if is_method(attribute) else None
    return members


def fields(kind: type) -> list[str]:
    """Return the public attributes that the body of a class, or of one of its bases, declares."""
    declared = [name for base in filter(is_ours, kind.__mro__) for name in inspect.get_annotations(base)]
    declared += [field.name for field in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else []
    return sorted({name for name in declared if not name.startswith("_")})


def is_enum(kind: type) -> bool:
    return issubclass(kind, enum.Enum)


def is_method(attribute: Any) -> bool:
    return inspect.isfunction(attribute) or isinstance(attribute, classmethod | staticmethod)


def parameters(call: Any) -> list[str] | None:
    """As they stand between the brackets of a ``def``, without self; None where Python cannot tell.

    ``name=`` may be left out; what follows ``*`` goes by name only.
    """
    try:
        signature = inspect.signature(call)
    except (TypeError, ValueError):
        return None
    words = []
    for parameter in signature.parameters.values():
        if parameter.kind is parameter.VAR_POSITIONAL:
            words.append(f"*{parameter.name}")
        elif parameter.kind is parameter.VAR_KEYWORD:
            words.append(f"**{parameter.name}")
        else:
            if parameter.kind is parameter.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
                words.append("*")
            words.append(parameter.name + ("" if parameter.default is parameter.empty else "="))
    return [word for word in words if word != "self"]


@cache
def assigned(kind: type) -> set[str]:
    """The public attributes that the methods of ``kind``, and of the classes of ours below it, give to ``self``."""
    found = set()
    for base in kind.__mro__:
        if not base.__module__.startswith("pyraft"):
            continue
        try:
            tree = ast.parse(textwrap.dedent(inspect.getsource(base)))
        except (OSError, TypeError):
            continue
        for node in ast.walk(tree):
            match node:
                case ast.Attribute(ast.Name("self"), name, ast.Store()) if name[0] != "_":
                    found.add(name)
    return found


def commands(module: str) -> dict[str, list[str]]:
    """Return the flags, choices and positional arguments of every command that ``module.main`` parses."""
    patch = mock.patch.object(
        argparse.ArgumentParser, "parse_known_args", autospec=True, side_effect=SystemExit
    )
    with patch as parse, contextlib.suppress(SystemExit):
        importlib.import_module(module).main([])
    return commands_of(parse.call_args.args[0], "")


def commands_of(parser: argparse.ArgumentParser, command: str) -> dict[str, list[str]]:
    found, words, position = {}, [], 0
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                found |= commands_of(child, f"{command} {name}".strip())
            continue
        position += not action.option_strings
        for name in action.option_strings or [f"argument {position}"]:
            words += [name, *(f"{name}={choice}" for choice in action.choices or ())]
    return {command: sorted(words), **found}


def as_text(found: dict[str, Any]) -> str:
    """JSON with a line for each name, so that people can read what differs."""
    lines = [
        f" {json.dumps(module)}: {{\n"
        + ",\n".join(f"  {json.dumps(name)}: {json.dumps(what)}" for name, what in names.items())
        + "\n }"
        for module, names in found.items()
    ]
    return "{\n" + ",\n".join(lines) + "\n}\n"


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(as_text(everything()))
