"""Check the modules in tools/compiled.txt for constructs whose behavior mypyc would silently change.

mypyc rejects most code that it cannot compile, but accepts a few constructs that then behave differently.
This file finds those that are visible in the syntax; tools/build_compiled.py finds those that need type
information.
"""

from __future__ import annotations

import ast
import runpy
from collections import defaultdict
from collections.abc import Iterator

import pytest

from tests.support.project import PROJECT

MODULES = runpy.run_path(str(PROJECT / "tools" / "build_compiled.py"))["modules"]()

INTROSPECTION_ATTRIBUTES = {
    "__dict__",
    "__slots__",
    "__code__",
    "__annotations__",
    "__defaults__",
    "__wrapped__",
}


def unsafe_constructs(source: str) -> Iterator[str]:
    """Yield a message, with the line number, for each construct that behaves differently when compiled."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                yield from _reused_names(node)
            case ast.For(iter=ast.GeneratorExp()):
                yield f"{node.lineno}: a compiled loop exhausts the generator first; use nested loops"
            case ast.Attribute(attr=name) if name in INTROSPECTION_ATTRIBUTES:
                yield f"{node.lineno}: compiled code has no {name}"
            case ast.Delete(targets=targets) if any(isinstance(one, ast.Attribute) for one in targets):
                yield f"{node.lineno}: an attribute cannot be deleted in compiled code"


def _reused_names(function: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[str]:
    """Report a name bound to two exception types. mypyc gives it the type of the first ``except`` clause."""
    caught = defaultdict(set)
    for node in _walk_own_scope(function):
        if isinstance(node, ast.ExceptHandler) and node.name and node.type:
            caught[node.name].add(ast.unparse(node.type))
            if len(caught[node.name]) == 2:
                yield f"{node.lineno}: {node.name} names two exception types in {function.name}(); rename one"


def _walk_own_scope(function: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(function):
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            yield from _walk_own_scope(node)


def test_listed_modules_exist():
    assert len(MODULES) > 20
    assert all((PROJECT / name).is_file() for name in MODULES)


@pytest.mark.parametrize("name", MODULES)
def test_module_has_no_construct_that_changes_when_compiled(name):
    found = list(unsafe_constructs((PROJECT / name).read_text(encoding="utf-8")))

    assert not found, "\n".join(["", *(f"{name}:{trap}" for trap in found)])


UNSAFE_EXAMPLES = {
    "a name for two errors": (
        "def f():\n try:\n  g()\n except KeyError as e:\n  h(e)\n except OSError as e:\n  h(e)",
        "6: e names two exception types in f()",
    ),
    "a generator that a loop does not exhaust": (
        "for x in (g(y) for y in z):\n break",
        "1: a compiled loop exhausts",
    ),
    "class introspection": ("a.__slots__", "1: compiled code has no __slots__"),
    "attribute deletion": ("del a.b", "1: an attribute cannot be deleted"),
}


@pytest.mark.parametrize(("source", "objection"), UNSAFE_EXAMPLES.values(), ids=UNSAFE_EXAMPLES)
def test_checker_reports_unsafe_construct(source, objection):
    (found,) = unsafe_constructs(source)

    assert found.startswith(objection)


def test_checker_allows_reusing_a_name_for_the_same_exception_type():
    handler = "try:\n  g()\n except KeyError as e:\n  h(e)\n "

    assert not list(unsafe_constructs(f"def f():\n {handler}{handler}pass"))
