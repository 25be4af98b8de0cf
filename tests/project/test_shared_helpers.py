"""Test files share code through helper modules, and never import each other."""

import re

import pytest

from tests.support.project import PROJECT

FILES = sorted((PROJECT / "tests").rglob("*.py"))

# The text is searched instead of the syntax tree, because subprocesses import modules that strings name.
IMPORT = re.compile(r"\btests(\.\w+)+|\bfrom [\w.]+(?= import )|\bimport (\([^)]*|[\w., ]+)")


def imported_tests(source):
    return {name for match in IMPORT.finditer(source) for name in re.findall(r"\btest_\w+", match[0])}


def test_no_file_imports_a_test_file():
    modules = {path.stem for path in FILES}
    found = set()
    for path in FILES:
        # A test file may run itself in a subprocess.
        itself = ".".join(path.relative_to(PROJECT).with_suffix("").parts)
        source = re.sub(rf"\b{re.escape(itself)}\b", "itself", path.read_text(encoding="utf-8"))
        found |= {(path.relative_to(PROJECT).as_posix(), name) for name in imported_tests(source) & modules}
    found.discard(("tests/e2e/examples/test_examples.py", "test_locks"))  # the file in examples/
    assert not found, "move what these files share to tests/support/"


@pytest.mark.parametrize(
    "source",
    [
        "from tests.unit.test_x import helper",
        "from tests.unit import (\n    helpers,\n    test_x,\n)",
        "from .test_x import helper",
        "import test_x",
        "['--fsm', 'tests.unit.test_x:Counter']",
    ],
)
def test_every_form_of_import_is_found(source):
    assert imported_tests(source) == {"test_x"}
