"""Number the local variables in a method's syntax tree, so that renaming one does not count as an edit of a command.

``def f(self, n): return n`` becomes ``def f(#0, #1): return #1``, which ``sources.py`` then hashes. Manifests store
those hashes, so the numbering must never change.
"""

import ast
from collections.abc import Iterator
from copy import deepcopy
from itertools import count
from typing import Any

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_ANNOTATIONS = ("annotation", "returns", "type_params")
_VARIABLE_FIELDS = {
    ast.Name: "id",
    ast.arg: "arg",
    ast.ExceptHandler: "name",
    ast.MatchAs: "name",
    ast.MatchStar: "name",
    ast.MatchMapping: "rest",
    ast.FunctionDef: "name",
    ast.AsyncFunctionDef: "name",
}

_Scopes = list[dict[str, str]]
"""For each scope, innermost first, the replacement of each variable. It is "" until the first use assigns a number."""


def with_numbered_locals(function: ast.AST) -> ast.AST:
    """Return a copy of a function's tree in which numbers replace the names of variables and parameters."""
    if any(isinstance(node, ast.Name) and node.id in ("locals", "eval") for node in ast.walk(function)):
        return function  # The code can see the names, so they must stay.
    _Numbering().visit(function := deepcopy(function), [])
    return function


class _Numbering:
    def __init__(self) -> None:
        self._numbers = count()

    def visit(self, node: ast.AST, scopes: _Scopes) -> None:
        if field := _VARIABLE_FIELDS.get(type(node)):
            setattr(node, field, self._number(getattr(node, field), scopes))
        outer: list[Any] = []  # The children that are evaluated in the enclosing scope.
        scope: dict[str, str] = {}
        if isinstance(node, _FUNCTIONS):
            outer = [
                *getattr(node, "decorator_list", ()),
                *node.args.defaults,
                *filter(None, node.args.kw_defaults),
            ]
            scope = dict.fromkeys(_bound_in(node), "") | {each.arg: each.arg for each in node.args.kwonlyargs}
        elif isinstance(node, _COMPREHENSIONS):
            outer = [node.generators[0].iter]
            names = (each for part in node.generators for each in ast.walk(part.target))
            scope = {each.id: "" for each in names if isinstance(each, ast.Name)}
        elif isinstance(node, ast.ClassDef):
            scope = {name: name for name in _bound_in(node)}  # They become attributes.
        elif isinstance(node, ast.Nonlocal):
            node.names = [self._number(name, scopes) for name in node.names]
        for child in outer:
            self.visit(child, scopes)
        self._visit_children(node, [scope, *scopes] if scope else scopes, outer)

    def _visit_children(self, node: ast.AST, scopes: _Scopes, done: list[Any]) -> None:
        for child in _children(node):
            if isinstance(child, ast.arguments | ast.comprehension):
                self._visit_children(child, scopes, done)
            elif child not in done:
                self.visit(child, scopes)

    def _number(self, name: str, scopes: _Scopes) -> str:
        for scope in scopes:
            if name in scope:
                scope[name] = scope[name] or f"#{next(self._numbers)}"
                return scope[name]
        return name


def _children(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes that affect what ``node`` computes, in an order that no version of Python changes."""
    for name, value in sorted(ast.iter_fields(node), key=lambda field: field[0]):
        for child in value if isinstance(value, list) else [value]:
            is_declaration = isinstance(child, ast.AnnAssign) and child.value is None
            if isinstance(child, ast.AST) and name not in _ANNOTATIONS and not is_declaration:
                yield child


def _bound_in(scope: ast.AST) -> set[str]:
    """Return the variables of a function or class, without those of the scopes inside it."""
    bound, foreign, pending = set(), set(), [*_children(scope)]
    while pending:
        node = pending.pop()
        field = _VARIABLE_FIELDS.get(type(node))
        if field and not isinstance(getattr(node, "ctx", None), ast.Load) and getattr(node, field):
            bound.add(getattr(node, field))
        if isinstance(node, ast.Global | ast.Nonlocal):
            foreign.update(node.names)
        if isinstance(node, ast.comprehension):
            pending += [node.iter, *node.ifs]
        elif not isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
            pending += _children(node)
    return bound - foreign
