"""Digests of a class's commands and constants, which show that a release has edited one.

They are advice only: a refactoring changes a digest, and an edited function outside the class does not. Members
compare them, so they must not depend on the Python version, the hash seed, formatting, comments or annotations.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from typing import Any

from ..codec import pack
from .values import TypeTable

_HOOKS = ("execute", "session_ended", "set_limit")
_IGNORED = frozenset(
    {"annotation", "returns", "decorator_list", "type_params", "type_comment", "ctx", "kind"}
)


def source_digests(cls: type, commands: Iterable[str], types: TypeTable) -> dict[str, bytes]:
    """Return a digest of each command, of the methods that commands name, and of each constant, by name.

    Constants are the values in the class body, and the global names in capitals that those methods read. Whatever
    has no source or cannot be encoded is left out.
    """
    bodies = [
        vars(base) for base in cls.__mro__ if not base.__module__.startswith(("pyraft.store", "pyraft.fsm"))
    ]
    constants = {name: value for body in bodies[::-1] for name, value in body.items() if name[:2] != "__"}
    forms: dict[str, list[Any]] = {}
    pending = [*commands, *_HOOKS]
    while pending:
        if (name := pending.pop()) in forms:
            continue
        forms[name] = []
        with suppress(OSError, TypeError, SyntaxError, ValueError, RecursionError):
            members = [getattr(body.get(name), "fget", body.get(name)) for body in bodies]
            for function in dict.fromkeys(filter(inspect.isfunction, map(_unwrap, members))):
                tree = _parse(function)
                forms[name].append(_canonical(tree))
                names = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
                pending += [node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)]
                for used in filter(str.isupper, names & function.__globals__.keys()):
                    constants.setdefault(used, function.__globals__[used])
    encoded = {name: ascii(form).encode() for name, form in forms.items() if form}
    for name, value in constants.items():
        with suppress(Exception):  # Includes whatever a TypeCodec raises.
            encoded[name] = types.comparable(pack(types.encode(value)))
    return {name: sha256(data).digest()[:8] for name, data in encoded.items()}


def _unwrap(member: Any) -> Any:
    return inspect.unwrap(member.__func__ if isinstance(member, staticmethod | classmethod) else member)


def _parse(function: Any) -> ast.AST:
    # Removing the indentation would fail on a string whose lines start further left.
    source = inspect.getsource(function)
    return ast.parse(f"if 1:\n{source}" if source[0].isspace() else source)


def _canonical(node: Any) -> Any:
    """Return a syntax tree as lists. Empty fields are omitted, because new Python versions add some."""
    match node:
        case ast.Expr(ast.Constant()):  # A docstring.
            return None
        case ast.Constant(value):
            return ascii(value)
        case ast.JoinedStr(values):  # Some versions add empty parts.
            return [_canonical(part) for part in values if getattr(part, "value", None) != ""]
        case ast.AnnAssign(target, _, value):
            return value and _canonical(ast.Assign([target], value))
        case ast.AST():
            fields = {
                name: _canonical(value) for name, value in ast.iter_fields(node) if name not in _IGNORED
            }
            return [type(node).__name__, *((name, fields[name]) for name in sorted(fields) if fields[name])]
        case list():
            return [form for item in node if (form := _canonical(item)) or item is None]
    return node
