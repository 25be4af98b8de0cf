"""Check that the messages by which the troubleshooting page is indexed occur in the source."""

import ast
import re
from functools import cache

import pytest

from tests.support.project import PROJECT

PAGE = (PROJECT / "docs" / "operations" / "troubleshooting.md").read_text(encoding="utf-8")
FIRST_CELLS = re.findall(r"^\| (.*?) \|", PAGE, flags=re.MULTILINE)
# A single word is a name, such as that of an exception class. "..." stands for the variable part of a message.
MESSAGES = sorted({text for cell in FIRST_CELLS for text in re.findall(r"`(.+?)`", cell) if " " in text})


@cache
def source_strings() -> list[str]:
    """Return the string literals of the library, without docstrings and the simulator."""
    found = []
    for path in (PROJECT / "pyraft").rglob("*.py"):
        if "testing" not in path.relative_to(PROJECT).parts:
            nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            found += [
                node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings
            ]
    return [value for value in found if isinstance(value, str)]


def missing_fragments(message: str) -> list[str]:
    fragments = re.split(r" \.\.\. |\. ", message)
    return [fragment for fragment in fragments if not any(fragment in text for text in source_strings())]


@pytest.mark.parametrize("message", MESSAGES)
def test_quoted_message_occurs_in_the_source(message):
    assert missing_fragments(message) == []


def test_reworded_message_is_detected():
    assert "is nearly full" in MESSAGES
    assert missing_fragments("the disk that holds ... is almost full") == ["is almost full"]
