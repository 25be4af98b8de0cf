"""What a compiler would silently change does not stand in the modules that tools/compiled.txt lists.

mypyc compiles typed Python as it stands, refuses much that it cannot do, and takes some that then does something else.
Here is what it takes; what only the types say is refused by tools/build_compiled.py.
"""

from __future__ import annotations

import ast
import runpy
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[2]
MODULES = runpy.run_path(str(PROJECT / "tools" / "build_compiled.py"))["modules"]()

LOOKS_INSIDE = {"__dict__", "__slots__", "__code__", "__annotations__", "__defaults__", "__wrapped__"}


def traps(source: str) -> Iterator[str]:
    """What would run otherwise once compiled, each with its line."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                yield from _reused_names(node)
            case ast.For(iter=ast.GeneratorExp()):
                yield f"{node.lineno}: the loop takes all of the generator before it begins: write a loop in a loop"
            case ast.Attribute(attr=name) if name in LOOKS_INSIDE:
                yield f"{node.lineno}: compiled code has no {name}"
            case ast.Delete(targets=targets) if any(isinstance(one, ast.Attribute) for one in targets):
                yield f"{node.lineno}: an attribute cannot be deleted, so nobody can claim it by that"


def _reused_names(function: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[str]:
    """A name has one type in a function: that of the first clause."""
    caught = defaultdict(set)
    for node in _of_this_function(function):
        if isinstance(node, ast.ExceptHandler) and node.name and node.type:
            caught[node.name].add(ast.unparse(node.type))
            if len(caught[node.name]) == 2:
                yield f"{node.lineno}: {node.name} is the name of another error in {function.name}(): take two names"


def _of_this_function(function: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(function):
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            yield from _of_this_function(node)


def test_the_list_names_files():
    assert len(MODULES) > 20
    assert all((PROJECT / name).is_file() for name in MODULES)


@pytest.mark.parametrize("name", MODULES)
def test_nothing_in_it_would_run_otherwise_once_compiled(name):
    found = list(traps((PROJECT / name).read_text(encoding="utf-8")))

    assert not found, "\n".join(["", *(f"{name}:{trap}" for trap in found)])


PLANTED = {
    "a name for two errors": (
        "def f():\n try:\n  g()\n except KeyError as e:\n  h(e)\n except OSError as e:\n  h(e)",
        "6: e is the name of another error in f()",
    ),
    "a generator that a loop does not exhaust": (
        "for x in (g(y) for y in z):\n break",
        "1: the loop takes all",
    ),
    "what Python keeps of a class": ("a.__slots__", "1: compiled code has no __slots__"),
    "a claim": ("del a.b", "1: an attribute cannot be deleted"),
}


@pytest.mark.parametrize(("source", "objection"), PLANTED.values(), ids=PLANTED)
def test_a_trap_is_found(source, objection):
    (found,) = traps(source)

    assert found.startswith(objection)


def test_one_name_for_one_kind_of_error_is_fine():
    handler = "try:\n  g()\n except KeyError as e:\n  h(e)\n "

    assert not list(traps(f"def f():\n {handler}{handler}pass"))
