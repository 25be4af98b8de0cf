"""Readers copy the plain state machines of the examples and the manual, so each passes ``check_fsm`` in silence."""

import ast
import json
import re
import warnings

import pytest

from pyraft import FSM, dispatch
from pyraft.testing import check_fsm
from tests.support.doc_pages import PROGRAMS
from tests.support.project import PROJECT

WRONG_ON_PURPOSE = {"BuggyCounter"}
SOURCES = {block.place: program for block, program in PROGRAMS} | {
    path.relative_to(PROJECT).as_posix(): path.read_text(encoding="utf-8")
    for path in sorted((PROJECT / "examples").rglob("*.py"))
}
PLAIN = {
    place: code for place, code in SOURCES.items() if re.search(r"(?m)^class \w+\((Versioned)?FSM[,)]", code)
}


def as_json(*commands):
    return [json.dumps(command).encode() for command in commands]


def commands_for(name, module):
    if name == "Seats":
        seats = module["Seats"]
        calls = [("k1", seats.hold, "a1", "ann", 60), ("k2", seats.hold, "a2", "bob", 1)]
        return [
            dispatch.encode(*call) for call in [*calls, ("k3", seats.buy, "a1", "ann"), (None, seats.expire)]
        ]
    if name == "Fleet":
        fleet = module["Fleet"]
        return [
            *(dispatch.encode(None, fleet.join, name, 9) for name in "ba"),
            dispatch.encode(None, fleet.expire, "b"),
        ]
    if name == "Accounts":
        return [dispatch.encode(key, module[name].deposit, key[0], 5) for key in ("b1", "a1", "b2", "b1")]
    if name == "Locks":
        acquire, release = module["acquire"], module["release"]
        return [acquire("gate", "bob", lease=60), acquire("door", "ann", lease=1), release("gate", "bob")]
    return {
        "Counter": [b"1", b"2", b"-3"],
        "Guestbook": [b"bob", b"ann"],
        "KeyValueStore": as_json(["b", "1"], ["a", "2"], ["b", "3"]),
        "Ledger": as_json(["bob", "k1", 5], ["ann", "k1", 1], ["bob", "k1", 5]),
    }[name]


def definitions_of(code):
    """Run the imports, functions, classes and constants of a program, but not the program itself."""
    tree, module = ast.parse(code), {"__name__": "documented"}
    tree.body = [
        node
        for node in tree.body
        if isinstance(node, ast.Import | ast.ImportFrom | ast.FunctionDef | ast.ClassDef)
        or (isinstance(node, ast.Assign) and ast.unparse(node)[0].isupper())
    ]
    exec(compile(tree, "documented", "exec"), module)
    return module


@pytest.mark.parametrize("place", PLAIN)
def test_class_passes_without_a_warning(place):
    module = definitions_of(PLAIN[place])
    kinds = [each for each in module.values() if isinstance(each, type) and issubclass(each, FSM)]
    kinds = [
        each for each in kinds if each.__module__ == "documented" and each.__name__ not in WRONG_ON_PURPOSE
    ]
    assert kinds
    for kind in kinds:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            check_fsm(kind, commands_for(kind.__name__, module))
        assert [str(each.message) for each in caught if each.category is UserWarning] == []
