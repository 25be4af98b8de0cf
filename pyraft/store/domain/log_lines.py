"""Recognize the log lines in a function, which cannot affect the state."""

import ast
from collections.abc import Iterator
from typing import TypeGuard

_LOG_METHODS = frozenset({"debug", "info", "warning", "error", "exception", "critical"})
_FORMATTING = _LOG_METHODS | {"bind", "format", "str", "repr", "print"}


def logged_calls(function: ast.AST) -> set[ast.AST]:
    """Return the calls whose results go only into what looks like a log line, directly or through a variable."""
    values: list[ast.AST] = [node.value for node in ast.walk(function) if _has_form_of_log_line(node)]
    logged = {inner for line in values for inner in ast.walk(line)}
    names = [node for node in ast.walk(function) if isinstance(node, ast.Name) and node not in logged]
    read = {node.id for node in names if isinstance(node.ctx, ast.Load)}
    for node in ast.walk(function):
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                values += [] if name in read else [value]
    return {call for value in values for call in _outer_calls(value)}


def _has_form_of_log_line(node: ast.AST) -> TypeGuard[ast.Expr]:
    match node:
        case ast.Expr(ast.Call(ast.Attribute(_, method))):
            return method in _LOG_METHODS
        case ast.Expr(ast.Call(ast.Name("print"))):
            return True
    return False


def _outer_calls(node: ast.AST) -> Iterator[ast.Call]:
    """Yield the calls in an expression, except in the arguments of a function that might store them."""
    if isinstance(node, ast.Call):
        yield node
        if ast.unparse(node.func).rpartition(".")[2] not in _FORMATTING:
            return
    for child in ast.iter_child_nodes(node):
        yield from _outer_calls(child)
