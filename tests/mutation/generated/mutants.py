"""Generate the mutants of a source file, and a version of the file that reports which tests reach them.

Every edit keeps the line numbers, because the simulator can preempt a thread at a line.
"""

import ast
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

_PROBE = '__import__("mutation_probe")'
_BOUNDARIES = {ast.Lt: ("<", "<="), ast.LtE: ("<=", "<"), ast.Gt: (">", ">="), ast.GtE: (">=", ">")}
_REPORTING = re.compile(r"[\w.]*(logger|_log|metrics)\.|[\w.]*\.(debug|info|warning|error|exception)\(")


class Splice(NamedTuple):
    """The text that replaces the source between two positions, which are pairs of a line and a byte."""

    start: tuple[int, int]
    end: tuple[int, int]
    text: str


class Mutant(NamedTuple):
    """A small change of the source.

    Attributes:
        lines: The lines of the changed expression or statement.
        description: The change, in a form for the report.
        edit: The splices that make the change.
        probe: The splices that report to ``probe.py`` instead. ``{}`` stands for the mutant's number.
    """

    lines: range
    description: str
    edit: tuple[Splice, ...]
    probe: tuple[Splice, ...]


def generate(source: str) -> list[Mutant]:
    """Return the mutants of ``source``, from top to bottom."""
    return list(_mutants_below(ast.parse(source), source))


def mutated(source: str, mutant: Mutant) -> str:
    return _spliced(source, mutant.edit)


def with_probes(source: str, mutants: list[Mutant]) -> str:
    """Return a source that behaves like the original, and reports each mutant by its index in the list."""
    splices = [
        splice._replace(text=splice.text.format(number))
        for number, mutant in enumerate(mutants)
        for splice in mutant.probe
    ]
    return _spliced(source, splices)


def _spliced(source: str, splices: Iterable[Splice]) -> str:
    data, starts = source.encode(), [0]
    for line in data.splitlines(keepends=True):
        starts.append(starts[-1] + len(line))
    # The sort is stable, and ``generate`` lists an outer expression first, so nested probes stay in order.
    for start, end, text in reversed(sorted(splices, key=lambda splice: splice.start)):
        data = data[: starts[start[0] - 1] + start[1]] + text.encode() + data[starts[end[0] - 1] + end[1] :]
    return data.decode()


def _mutants_below(node: ast.AST, source: str) -> Iterator[Mutant]:
    if isinstance(node, ast.Assert | ast.Raise | ast.JoinedStr | ast.TemplateStr) or _only_reports(node):
        return
    match node:
        case ast.If(ast.Name("TYPE_CHECKING")):
            return
        case ast.If(test) | ast.IfExp(test) | ast.Return(ast.Compare() | ast.UnaryOp(ast.Not()) as test):
            yield from (_fixed(test, True), _fixed(test, False))
        case ast.While(test):
            yield _fixed(test, False)
        case ast.comprehension(ifs=tests):
            yield from (_fixed(test, True) for test in tests)
        case ast.Return(ast.Constant(bool(value)) as result):
            yield _fixed(result, not value)
        case ast.BoolOp(operator, operands):
            variable = (each for each in operands if not isinstance(each, ast.Constant))
            yield from (_fixed(each, isinstance(operator, ast.And)) for each in variable)
        case ast.Compare(ops=[operator]) if type(operator) in _BOUNDARIES:
            yield _moved_boundary(node, source)
        case ast.Call(ast.Name("min" | "max") as name, [first, second], []):
            if ast.Starred not in (type(first), type(second)):
                yield from (_one_argument(node, name, 0), _one_argument(node, name, 1))
        case (
            ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign() | ast.Delete() | ast.Break() | ast.Continue()
        ):
            yield _removed(node)
        case ast.Assign([ast.Attribute() | ast.Subscript()]):
            yield _removed(node)
    for child in ast.iter_child_nodes(node):
        if not (isinstance(node, ast.ClassDef) and getattr(child, "name", "") in ("__repr__", "__str__")):
            yield from _mutants_below(child, source)


def _only_reports(node: ast.AST) -> bool:
    if isinstance(node, ast.If):
        return all(map(_only_reports, node.body + node.orelse))
    return isinstance(node, ast.Expr) and bool(_REPORTING.match(ast.unparse(node)))


def _fixed(node: ast.expr, value: bool) -> Mutant:
    # The expression is still evaluated, because later code may need the names that it binds.
    edit = _around(node, "(", f", {value})[1]")
    return _mutant(node, str(value), edit, _around(node, f"{_PROBE}.condition({{}}, {value}, ", ")"))


def _moved_boundary(node: ast.Compare, source: str) -> Mutant:
    old, new = _BOUNDARIES[type(node.ops[0])]
    number, column = _end(node.left)
    lines = source.encode().splitlines()
    while (found := lines[number - 1].find(old.encode(), column)) < 0 or b"#" in lines[number - 1][
        column:found
    ]:
        number, column = number + 1, 0
    edit = Splice((number, found), (number, found + len(old)), new)
    return _mutant(node, new, (edit,), _around(node.left, f"{_PROBE}.LeftSide({{}}, ", ")"))


def _one_argument(node: ast.Call, name: ast.Name, position: int) -> Mutant:
    edit = Splice(_start(name), _end(name), f"(lambda *both: both[{position}])")
    probe = _around(name, f"{_PROBE}.choice({{}}, {position}, ", ")")
    return _mutant(node, ast.unparse(node.args[position]), (edit,), probe)


def _removed(node: ast.stmt) -> Mutant:
    return _mutant(
        node, "removed", _around(node, "if False: ", ""), _around(node, f"{_PROBE}.hit({{}}); ", "")
    )


def _mutant(
    node: ast.expr | ast.stmt, result: str, edit: tuple[Splice, ...], probe: tuple[Splice, ...]
) -> Mutant:
    return Mutant(range(node.lineno, _end(node)[0] + 1), f"{ast.unparse(node)} -> {result}", edit, probe)


def _around(node: ast.expr | ast.stmt, before: str, after: str) -> tuple[Splice, Splice]:
    return Splice(_start(node), _start(node), before), Splice(_end(node), _end(node), after)


def _start(node: ast.expr | ast.stmt) -> tuple[int, int]:
    return node.lineno, node.col_offset


def _end(node: ast.expr | ast.stmt) -> tuple[int, int]:
    assert node.end_lineno is not None and node.end_col_offset is not None
    return node.end_lineno, node.end_col_offset
