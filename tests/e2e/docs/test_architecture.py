"""Check that the functions that ARCHITECTURE.md names in the life of a command exist."""

import ast
import re
from pathlib import Path

PROJECT = Path(__file__).parents[3]


def functions_in(file: str) -> set[str]:
    body = ast.parse((PROJECT / "pyraft" / file).read_text(encoding="utf-8")).body
    scopes = [("", body), *((f"{node.name}.", node.body) for node in body if isinstance(node, ast.ClassDef))]
    return {
        prefix + node.name for prefix, nodes in scopes for node in nodes if isinstance(node, ast.FunctionDef)
    }


def test_each_step_of_a_command_names_a_function_in_its_file():
    first_section = (PROJECT / "ARCHITECTURE.md").read_text(encoding="utf-8").split("\n## ")[1]
    steps = re.findall(r"`(\S+\.py)` \| `(\S+)`", first_section)

    assert len(steps) == first_section.count(".py`") > 0
    assert [(file, name) for file, name in steps if name not in functions_in(file)] == []
