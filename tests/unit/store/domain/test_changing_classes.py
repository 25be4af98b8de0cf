"""Another thread can add to the dictionary of a class or an object at any time, merely by reading.

Examples are ``__annotations__``, the ``__slotnames__`` of pickle, and a ``cached_property``.
"""

import ast
import re
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from io import BytesIO

from pyraft import Log
from pyraft.store import Replicated, command, encode_call
from tests.support.project import PROJECT

LIVE_VIEW = re.compile(r"(vars\(\w+(\.\w+)*\)|.*__dict__(', \{\}\))?)(\.(items|keys|values)\(\))?")


@contextmanager
def growing(*classes):
    """Add an attribute to a class at each line of pyraft that first has the class in a variable."""
    seen = set()

    def trace(frame, event, argument):
        if not frame.f_globals.get("__name__", "").startswith("pyraft."):
            return None
        held = {id(value) for value in frame.f_locals.values()}
        for kind in classes:
            if id(kind) in held and (place := (frame.f_code, frame.f_lineno, kind)) not in seen:
                seen.add(place)
                setattr(kind, f"__cache_{len(seen)}__", None)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(previous)
    assert seen


def test_commands_migrations_and_snapshots_succeed_while_the_classes_grow():
    @dataclass
    class Item:
        name: str

    class Old(Replicated, types=[Item]):
        def __init__(self):
            self.items = []

        @command
        def add(self, name: str) -> None:
            self.items.append(Item(name))

    class New(Old, version=2, previous=Old):
        def migrate(self, old):
            self.items.append(Item("migrated"))

    with growing(Item, Old, New):
        first, second = New(), New()
        first.apply(Log(1, data=encode_call(Old.add, "old")))
        first.apply(Log(2, data=encode_call(New.add, "new")))
        second.restore(BytesIO(first.snapshot()))
        assert first.digest()() == second.digest()()
    assert [item.name for item in second.items] == ["old", "migrated", "new"]


def test_loops_over_the_attributes_of_an_application_use_a_copy():
    live = [
        f"{path.relative_to(PROJECT)}:{node.iter.lineno}"
        for path in (PROJECT / "pyraft").rglob("*.py")
        if path.relative_to(PROJECT).parts[1] not in ("cli", "testing")
        and re.search(rb"vars\(|__dict__", source := path.read_bytes())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.For | ast.comprehension) and LIVE_VIEW.fullmatch(ast.unparse(node.iter))
    ]
    assert not live, live
