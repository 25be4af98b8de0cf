"""Check that each departure from Raft has a reason, its assumptions and tests that exist."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

TESTS = Path(__file__).parents[2]
PAGE = (TESTS.parent / "docs" / "design" / "departures.md").read_text(encoding="utf-8")
ROWS = [
    [cell.strip() for cell in line.removeprefix("|").removesuffix("|").split("|")]
    for line in PAGE.splitlines()
    if line.startswith("|") and not line.startswith(("| Departure |", "|---"))
]


def named_files(text: str) -> list[str]:
    return re.findall(r"`([^`]+\.py)`", text)


def has_tests(path: Path) -> bool:
    if not path.is_file() or not path.name.startswith("test_"):
        return False
    return re.search(r"^\s*(async )?def test_", path.read_text(encoding="utf-8"), re.MULTILINE) is not None


def test_every_row_has_a_departure_a_reason_an_assumption_and_a_test():
    assert ROWS
    assert [row for row in ROWS if len(row) != 4 or not all(row) or not named_files(row[3])] == []


def test_every_named_file_exists_and_contains_tests():
    names = named_files(PAGE)

    assert names
    assert [name for name in names if not has_tests(TESTS / name)] == []
