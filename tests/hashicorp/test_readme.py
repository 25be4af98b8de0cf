"""Check that README.md refers only to existing tests and covers every conformance row."""

import ast
import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parent.parent
README = (Path(__file__).parent / "README.md").read_text(encoding="utf-8")
ROWS = 205
MAX_UNTESTED_ROWS = 15
FIXES = "A5 A6 B11 B12 C18 D3 D5 D9 D10 D13 D16 E7 E8 E10 F1 F3 F4 G3 G4 H1 H8 H9 H10 H11 H13 I5 I6 J6 J9 J12"


def referenced_tests():
    return sorted(set(re.findall(r"`([\w/]+\.py::\w+)`", README)))


def functions_in(path, cache={}):  # noqa: B006  (each file is read once)
    if path not in cache:
        tree = ast.parse((TESTS / path).read_text(encoding="utf-8"))
        cache[path] = {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)}
    return cache[path]


def section(title):
    """Return the first cell of each row of the table under ``title``."""
    text = README.split(f"{title}\n", 1)[1].split("\n#", 1)[0]
    return re.findall(r"^\| ([^|]+?) \|", text, flags=re.MULTILINE)[1:]


def numbers(title):
    return [int(cell) for cell in section(title) if cell.isdigit()]


@pytest.mark.parametrize("name", referenced_tests())
def test_referenced_test_exists(name):
    path, function = name.split("::")
    assert (TESTS / path).is_file(), f"README.md names {path}: change the row, or bring the file back"
    assert function in functions_in(path), f"README.md names {name}: change the row, or bring the test back"


def test_every_row_is_listed_exactly_once():
    tested, excused = numbers("## The conformance list"), numbers("### Rows without a test, and why")

    assert sorted(tested + excused) == list(range(1, ROWS + 1))
    assert len(excused) <= MAX_UNTESTED_ROWS
    assert f"{len(tested)} of {ROWS} rows" in README


def test_every_defect_has_a_test_named_after_it():
    first_words = {cell.split()[0] for cell in section("## Known hashicorp/raft defects that pyraft avoids")}

    assert set(FIXES.split()) <= first_words
    for fix in FIXES.split():
        assert any(f"::test_fix_{fix}_" in name for name in referenced_tests()), (
            f"no test_fix_{fix}_… is named"
        )


def test_every_departure_has_a_reason():
    table = README.split("## Departures", 1)[1]
    rows = [line.strip("|").split("|") for line in table.splitlines() if line.startswith("| ")][1:]

    assert len(rows) > 20
    for row in rows:
        assert len(row) == 3, row
        assert all(len(cell.strip()) > 5 for cell in row), row


def test_references_are_found_and_unknown_names_are_not():
    assert len(referenced_tests()) > 150
    assert "test_nowhere" not in functions_in("hashicorp/test_readme.py")
