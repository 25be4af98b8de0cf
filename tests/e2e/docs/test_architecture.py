"""ARCHITECTURE.md names functions that exist, and every folder of the package."""

import ast
import re
from pathlib import Path

PROJECT = Path(__file__).parents[3]
PAGE = (PROJECT / "ARCHITECTURE.md").read_text(encoding="utf-8")


def functions_in(file: str) -> set[str]:
    body = ast.parse((PROJECT / "pyraft" / file).read_text(encoding="utf-8")).body
    scopes = [("", body), *((f"{node.name}.", node.body) for node in body if isinstance(node, ast.ClassDef))]
    return {
        prefix + node.name for prefix, nodes in scopes for node in nodes if isinstance(node, ast.FunctionDef)
    }


def test_each_step_names_a_function_in_its_file():
    steps = re.findall(r"\| `(\S+\.py)` \| `(\S+)` \|", PAGE)

    assert len(steps) > 30
    assert [(file, name) for file, name in steps if name not in functions_in(file)] == []


def test_every_folder_is_explained():
    package = PROJECT / "pyraft"
    folders = [
        path.parent.name for path in (*package.glob("*/__init__.py"), *package.glob("core/*/__init__.py"))
    ]

    assert [name for name in folders if not re.search(rf"^\|[^|]*`{name}/`", PAGE, re.MULTILINE)] == []
