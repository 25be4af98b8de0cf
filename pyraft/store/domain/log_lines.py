"""Recognize the loggers and log lines in an application's class, because they do not affect the replicated state.

Snapshots omit an attribute that holds a logger (``is_logger``). Editing a log line does not count as editing a command
(``without_log_lines``). A command may advance a global counter if it only logs the value (``logged_calls``).
"""

import ast
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import Any, TypeGuard

_LOG_METHODS = frozenset({"debug", "info", "warning", "error", "exception", "critical"})
_FORMATTING = _LOG_METHODS | {"bind", "format", "str", "repr", "print"}  # They only format or log.


def is_logger(value: Any) -> bool:
    return any(
        "Logger" in base.__name__ and str(base.__module__).partition(".")[0] in ("logging", "structlog")
        for base in type(value).__mro__
    )


def without_log_lines(function: ast.AST, names_logger: Callable[[ast.expr], bool]) -> ast.AST:
    """Return a copy of a function's tree without its log lines, except those whose arguments may have a side effect."""
    for line in filter(_has_form_of_log_line, ast.walk(function := deepcopy(function))):
        match line.value:
            case ast.Call(ast.Attribute(receiver), arguments, keywords) if names_logger(receiver):
                inner = [node for argument in (*arguments, *keywords) for node in ast.walk(argument)]
                called = {ast.unparse(node.func) for node in inner if isinstance(node, ast.Call)}
                if called <= {"len", "str", "repr"} and ast.NamedExpr not in map(type, inner):
                    line.value = ast.Constant(None)  # Digests ignore such a statement, like a docstring.
    return function


def logged_calls(function: ast.AST) -> set[ast.AST]:
    """Return the calls whose results go only into what looks like a log line, directly or through a variable."""
    values: list[ast.AST] = [node.value for node in ast.walk(function) if _has_form_of_log_line(node)]
    logged = {inner for line in values for inner in ast.walk(line)}
    names = [node for node in ast.walk(function) if isinstance(node, ast.Name) and node not in logged]
    read = {node.id for node in names if isinstance(node.ctx, ast.Load)}
    for node in ast.walk(function):
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                values += [] if name in read else [value]  # No code but log lines reads the variable.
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
